//! Queries PD's members for their leader, and chooses the error if none knows it.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use tikv_proto::pdpb;

use super::client::{MEMBER_TIMEOUT, PdClient, read};
use super::errors::is_not_pd;
use super::forwarding::{LeaderRoute, UnreachableServer, is_unreachable};
use super::leader::{MemberList, NextHops};
use crate::backoff::Service;
use crate::base::{Error, Instant, Result, Why};
use crate::call::Call;
use crate::task::{Unordered, until};
use crate::wire::Command;

/// The time without a response after which a new client also queries its next endpoint.
const NEXT_ENDPOINT_DELAY: Duration = Duration::from_millis(100);

impl PdClient {
    /// Learns the members and the route to their leader. If the leader is unreachable, the member
    /// that has responded forwards the requests, or else PD counts as lost.
    pub(super) async fn query_members(&self, call: &Call<'_>) -> Result<()> {
        let began = call.now();
        let before = self.discovery.begin_refresh(began);
        let mut failures = QueryFailures::default();
        let first = self.first_member_list(call, None, &mut failures).await?;
        self.adopt_member_list(call, first, failures, began, before)
            .await
    }

    /// Queries the members other than a leader whose address is silent, and adopts their list if
    /// it names another leader. A failure changes nothing: the leader may only be slow to connect.
    pub(super) async fn query_followers(&self, call: &Call<'_>, leader: &Arc<str>) -> Result<()> {
        let began = call.now();
        let before = self.discovery.next_hops();
        let mut failures = QueryFailures::default();
        let first = self
            .first_member_list(call, Some(leader), &mut failures)
            .await?;
        let mut members = self.discovery.snapshot();
        members.learn(&first.from, &first.response)?;
        if members.leader() == Some(leader) {
            return Ok(());
        }
        self.adopt_member_list(call, first, failures, began, before)
            .await
    }

    /// Applies the first usable list of a refresh that `began` with the route `before`. If the
    /// route changes, clears the record of the methods that PD lacks. If no route reaches the
    /// leader, reports an outage.
    async fn adopt_member_list(
        &self,
        call: &Call<'_>,
        first: MemberList,
        mut failures: QueryFailures,
        began: Instant,
        before: NextHops,
    ) -> Result<()> {
        // The leader may be as slow as the member that has responded.
        let timeout = MEMBER_TIMEOUT.max(call.now().since(began) * 3 / 2);
        let leader_list = self
            .find_leader_url(call, &first, timeout, &mut failures)
            .await;

        let (route, after) = self.discovery.finish_refresh(
            &first,
            leader_list.as_ref(),
            &failures.unreachable,
            call.config().forwarding,
        )?;
        let responder = leader_list.unwrap_or(first).from;
        self.confirmation.record(responder, began);
        if after != before {
            self.support.reset();
            if before.has_leader() {
                let recoveries = self.call_options.recoveries();
                recoveries.on_moved(Service::Pd, call.now());
            }
        }
        if let LeaderRoute::Lost(cause) = route {
            self.on_lost(call.io(), cause);
        }
        Ok(())
    }

    /// Queries one member after the other, and then the other URLs that may lead to one. Leaves
    /// out the URL `skipped`.
    async fn first_member_list(
        &self,
        call: &Call<'_>,
        skipped: Option<&Arc<str>>,
        failures: &mut QueryFailures,
    ) -> Result<MemberList> {
        let QueryOrder { urls, member_count } = self.query_order(skipped);
        // Only a new client overlaps its queries, and only without forwarding: the decision to
        // forward needs the result of the leader's query.
        let overlaps = self.cluster_id() == 0 && !call.config().forwarding;
        let query = |url: Arc<str>, is_member: bool, timeout: Duration| async move {
            let list = self.usable_member_list(call, &url, timeout).await;
            QueryResult {
                url,
                is_member,
                list,
            }
        };

        let mut unqueried = urls.iter().enumerate();
        let mut queries = Unordered::new();
        let mut may_repeat = false;
        loop {
            if let Some((index, url)) = unqueried.next() {
                // PD may be slower than the short timeout, and no other member is left to try.
                let has_full_timeout = self.availability.may_be_slow() && index + 1 == member_count;
                let timeout = if has_full_timeout {
                    call.config().pd.timeout
                } else {
                    MEMBER_TIMEOUT
                };
                queries.push(query(url.clone(), index < member_count, timeout));
                may_repeat |= has_full_timeout;
            }

            // The last member may be down, and all others slow. Once all of those have failed, the
            // ones that timed out are queried again with the full timeout.
            let others = &urls[..member_count.saturating_sub(1)];
            if may_repeat && others.iter().all(|url| failures.error_at(url).is_some()) {
                may_repeat = false;
                for url in others.iter().filter(|url| failures.has_timed_out(url)) {
                    queries.push(query(url.clone(), true, call.config().pd.timeout));
                }
            }

            let next_at =
                (overlaps && unqueried.len() > 0).then(|| call.now() + NEXT_ENDPOINT_DELAY);
            let ended = match until(call.io(), next_at, Why::MemberRefresh, queries.next()).await {
                Ok(Some(ended)) => ended,
                Ok(None) => return Err(failures.most_useful_error()),
                Err(Error::DeadlineExceeded(_)) => continue,
                Err(_) => return Err(Error::Closed),
            };
            match ended.list {
                Ok(response) => {
                    let from = ended.url;
                    failures.unreachable.retain(|server| server.url != from);
                    return Ok(MemberList { from, response });
                }
                Err(Error::Closed) => return Err(Error::Closed),
                Err(error) => failures.add(&ended.url, error, ended.is_member),
            }
        }
    }

    /// The URLs to query for the members, without the member at `skipped`.
    fn query_order(&self, skipped: Option<&Arc<str>>) -> QueryOrder {
        let members = self.discovery.snapshot();
        let member_urls = members.urls().iter().filter(|url| Some(*url) != skipped);
        let member_count = member_urls.clone().count();
        let urls = member_urls.chain(members.fallbacks()).cloned().collect();
        QueryOrder { urls, member_count }
    }

    /// Queries all URLs of the leader in `list` at once, if it has several and none is known to
    /// work. Returns the first response.
    async fn find_leader_url(
        &self,
        call: &Call<'_>,
        list: &MemberList,
        timeout: Duration,
        failures: &mut QueryFailures,
    ) -> Option<MemberList> {
        // Requests keep their route until the new one is complete.
        let mut members = self.discovery.snapshot();
        members.learn(&list.from, &list.response).ok()?;
        let urls = members.leader_candidates().iter();
        let urls = urls.filter(|url| failures.error_at(url).is_none());
        let query = async |url| (url, self.member_list(call, url, timeout).await);
        let mut queries = Unordered::new();
        for url in urls {
            queries.push(query(url));
        }

        while let Some((url, reply)) = queries.next().await {
            // A private URL may lead to another cluster from here.
            match reply.and_then(|reply| members.clone().learn(url, &reply).map(|()| reply)) {
                Ok(response) => {
                    return Some(MemberList {
                        from: url.clone(),
                        response,
                    });
                }
                Err(error) => failures.add(url, error, false),
            }
        }
        None
    }

    /// The member list of a server, if it belongs to this cluster and knows a leader.
    async fn usable_member_list(
        &self,
        call: &Call<'_>,
        url: &Arc<str>,
        timeout: Duration,
    ) -> Result<pdpb::GetMembersResponse> {
        let reply = self.member_list(call, url, timeout).await;
        let checked = reply.and_then(|reply| {
            // The check uses a copy: requests keep their route until the refresh ends.
            self.discovery.snapshot().learn(url, &reply)?;
            Ok(reply)
        });
        if checked.is_err() {
            self.discovery.on_query_failed(url);
        }
        checked
    }

    /// Sends `GetMembers` to a server, once.
    pub(super) async fn member_list(
        &self,
        call: &Call<'_>,
        url: &Arc<str>,
        timeout: Duration,
    ) -> Result<pdpb::GetMembersResponse> {
        let request = Command::from(pdpb::GetMembersRequest {
            header: Some(self.header(self.cluster_id())),
        });
        let deadline = call.now() + timeout.min(call.config().pd.timeout);
        let sent = self
            .send(&mut call.split(), url, None, request, deadline)
            .await;
        read::<pdpb::GetMembersRequest>(sent?)
    }
}

/// The URLs that a refresh queries, in order.
struct QueryOrder {
    /// One URL of each member, and then the fallbacks.
    urls: Vec<Arc<str>>,
    /// The number of URLs before the fallbacks.
    member_count: usize,
}

/// The result of a query of the members at one URL.
struct QueryResult {
    url: Arc<str>,
    /// `false` for a fallback.
    is_member: bool,
    list: Result<pdpb::GetMembersResponse>,
}

/// The failed queries of one refresh.
#[derive(Default)]
struct QueryFailures {
    unreachable: Vec<UnreachableServer>,
    /// The last error of a server that may be a member of this cluster.
    member_error: Option<Error>,
    mismatch: Option<Error>,
    not_pd: Option<Error>,
}

impl QueryFailures {
    fn add(&mut self, url: &Arc<str>, error: Error, is_member: bool) {
        if is_unreachable(&error) {
            self.unreachable.push(UnreachableServer {
                url: url.clone(),
                error: error.clone(),
            });
        }
        if matches!(error, Error::ClusterIdMismatch { .. }) {
            self.mismatch = Some(error);
            return;
        }
        // The errors of the members are more useful than those of a URL that may be outdated.
        if !is_member {
            return;
        }
        if is_not_pd(&error) {
            self.not_pd = Some(error);
        } else {
            self.member_error = Some(error);
        }
    }

    /// The error of a server that was unreachable.
    fn error_at(&self, url: &Arc<str>) -> Option<&Error> {
        let server = self.unreachable.iter().find(|server| server.url == *url)?;
        Some(&server.error)
    }

    fn has_timed_out(&self, url: &Arc<str>) -> bool {
        self.error_at(url).is_some_and(Error::is_response_timeout)
    }

    /// The most useful error. Another cluster may have got the address of a former member. A
    /// mismatch of the cluster id is final, so it is returned only if no other failed server could
    /// be a member of this cluster.
    fn most_useful_error(&self) -> Error {
        let mut by_priority = [&self.member_error, &self.mismatch, &self.not_pd].into_iter();
        by_priority.find_map(Option::clone).unwrap_or(Error::Closed)
    }
}
