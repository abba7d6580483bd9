//! The members of PD and their leader, as a state machine that is fed with their responses.
//!
//! No I/O and no clock: `discovery` sends the requests. (PD Go client: `pdServiceDiscovery`)

use std::collections::BTreeSet;
use std::sync::Arc;

use tikv_proto::pdpb;

use crate::base::{Error, Result};

/// The known members of PD.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Members {
    /// Zero until a member has responded.
    cluster_id: u64,
    /// One URL of each member, the leader's first. The followers are sorted by their URLs, and then
    /// rotated so that the follower that forwards comes first.
    urls: Vec<Arc<str>>,
    /// All URLs of each member, the leader's first.
    urls_by_member: Vec<Vec<Arc<str>>>,
    /// The URLs at which a member of this cluster has listed the members, and not failed since.
    confirmed: BTreeSet<Arc<str>>,
    /// The endpoints that the user gave. They may lead to PD after all known members have moved.
    given_endpoints: Vec<Arc<str>>,
    /// The learned URLs at which a server has responded, also those of the timestamp microservice.
    reached: BTreeSet<Arc<str>>,
    leader: Option<Arc<str>>,
    /// The server that forwards requests to the leader, which this client can't reach.
    forwarder: Option<Arc<str>>,
    /// The followers that have not failed since the members were last listed.
    followers: Vec<Arc<str>>,
    /// The scheme of the endpoints that the user gave.
    scheme: &'static str,
}

impl Members {
    /// Begins with the endpoints that the user gave, with or without a scheme. `Endpoints` has
    /// checked their syntax.
    pub(crate) fn new(endpoints: impl IntoIterator<Item = String>, tls: bool) -> Result<Self> {
        let scheme = if tls { "https" } else { "http" };
        let mut urls: Vec<Arc<str>> = Vec::new();
        for endpoint in endpoints {
            let url = with_scheme(scheme, &endpoint);
            if !urls.contains(&url) {
                urls.push(url);
            }
        }
        if urls.is_empty() {
            return Err(Error::invalid_argument(
                "no PD endpoint was given; pass host:port, as in 127.0.0.1:2379",
            ));
        }
        Ok(Members {
            cluster_id: 0,
            given_endpoints: urls.clone(),
            urls,
            urls_by_member: Vec::new(),
            confirmed: BTreeSet::new(),
            reached: BTreeSet::new(),
            leader: None,
            forwarder: None,
            followers: Vec::new(),
            scheme,
        })
    }

    /// The cluster's id, zero if it is not known yet.
    pub(crate) fn cluster_id(&self) -> u64 {
        self.cluster_id
    }

    /// The member to send to, if one is known to lead.
    pub(crate) fn leader(&self) -> Option<&Arc<str>> {
        self.leader.as_ref()
    }

    /// One of the followers, chosen by a random number.
    pub(crate) fn follower(&self, random: u64) -> Option<Arc<str>> {
        let index = random.checked_rem(self.followers.len() as u64)?;
        self.followers.get(index as usize).cloned()
    }

    /// Excludes a follower that has failed, until the members are listed again.
    pub(crate) fn skip_follower(&mut self, url: &Arc<str>) {
        self.followers.retain(|follower| follower != url);
    }

    /// The members, the last known leader first. Until one has responded, the endpoints that the
    /// user gave.
    pub(crate) fn urls(&self) -> &[Arc<str>] {
        &self.urls
    }

    /// The URLs to try after the [`urls`](Self::urls): the other ones of the members, and then the
    /// endpoints that the user gave.
    pub(crate) fn fallbacks(&self) -> impl Iterator<Item = &Arc<str>> {
        let all = self.listed().chain(self.unlisted());
        all.filter(|url| !self.urls.contains(url))
    }

    /// All URLs of all members.
    pub(crate) fn listed(&self) -> impl Iterator<Item = &Arc<str>> {
        self.urls_by_member.iter().flatten()
    }

    /// The endpoints that the user gave and that no member advertises.
    fn unlisted(&self) -> impl Iterator<Item = &Arc<str>> {
        let is_listed = |url| self.listed().any(|listed| listed == url);
        self.given_endpoints
            .iter()
            .filter(move |url| !is_listed(*url))
    }

    /// The endpoints that the user gave and that are not known to belong to this cluster.
    pub(crate) fn unconfirmed(&self) -> impl Iterator<Item = &Arc<str>> {
        self.unlisted().filter(|url| !self.confirmed.contains(*url))
    }

    /// Whether an unconfirmed endpoint comes before all endpoints that belong to this cluster.
    pub(crate) fn has_skipped_endpoint(&self) -> bool {
        self.unconfirmed().next() == self.given_endpoints.first()
    }

    /// An endpoint that the user gave and that belongs to this cluster.
    pub(crate) fn confirmed_endpoint(&self) -> &Arc<str> {
        let confirmed = self
            .given_endpoints
            .iter()
            .find(|url| self.confirmed.contains(*url));
        confirmed.unwrap_or(&self.urls[0])
    }

    /// The URLs of the leader, if it has several and none is known to work.
    pub(crate) fn leader_candidates(&self) -> &[Arc<str>] {
        let is_undecided = |urls: &&Vec<Arc<str>>| {
            urls.len() > 1 && !urls.iter().any(|url| self.confirmed.contains(url))
        };
        self.urls_by_member
            .first()
            .filter(is_undecided)
            .map_or(&[], |urls| urls)
    }

    /// Records that a query of the members has failed at this URL.
    pub(crate) fn on_failed(&mut self, url: &Arc<str>) {
        self.confirmed.remove(url);
    }

    /// Makes the next request look for the leader first.
    pub(crate) fn forget_leader(&mut self) {
        self.leader = None;
        self.forwarder = None;
    }

    /// Whether connections to the members are encrypted.
    pub(crate) fn has_tls(&self) -> bool {
        self.scheme == "https"
    }

    /// Whether a URL was learned from PD, and no server has ever responded there.
    pub(crate) fn was_never_reached(&self, url: &Arc<str>) -> bool {
        !self.reached.contains(url) && !self.given_endpoints.contains(url)
    }

    /// Records that a server has responded at this URL.
    pub(crate) fn on_reached(&mut self, url: &Arc<str>) {
        self.reached.insert(url.clone());
    }

    /// The server that forwards requests to the leader, if there is one.
    pub(crate) fn forwarder(&self) -> Option<&Arc<str>> {
        self.forwarder.as_ref()
    }

    /// Sends requests through `url` until the members are listed again. It is queried first after
    /// the leader.
    pub(crate) fn forward_through(&mut self, url: &Arc<str>) {
        self.forwarder = Some(url.clone());
        let followers = &mut self.urls[1..];
        if let Some(index) = followers.iter().position(|follower| follower == url) {
            followers.rotate_left(index);
        }
    }

    /// Moves `url` to the end after a request through it has failed, so that another follower takes
    /// over.
    pub(crate) fn skip_forwarder(&mut self, url: &Arc<str>) {
        if self.urls.get(1) == Some(url) {
            self.urls[1..].rotate_left(1);
        }
    }

    /// Applies the member list that the server at `from` returned.
    ///
    /// # Errors
    ///
    /// The member belongs to another cluster ([`Error::ClusterIdMismatch`], which is final). Or the
    /// response has an error, no cluster id or no leader; another member can be tried then.
    pub(crate) fn learn(
        &mut self,
        from: &Arc<str>,
        reply: &pdpb::GetMembersResponse,
    ) -> Result<()> {
        let cluster_id = self.check_header(from, reply)?;
        let leader = reply.leader.as_ref().map(|leader| self.urls_of(leader));
        let Some(leader) = leader.filter(|urls| !urls.is_empty()) else {
            return Err(Error::pd("GetMembers", "no leader"));
        };
        let others = reply.members.iter().map(|member| self.urls_of(member));
        let mut others: Vec<_> = others
            .filter(|urls| urls.first().is_some_and(|url| !leader.contains(url)))
            .collect();
        others.sort();
        others.dedup();
        self.urls_by_member = std::iter::once(leader).chain(others).collect();

        // A URL stays confirmed only while a member advertises it, or if the user gave it.
        let mut confirmed = std::mem::take(&mut self.confirmed);
        confirmed.retain(|url| {
            self.listed()
                .chain(&self.given_endpoints)
                .any(|known| known == url)
        });
        confirmed.insert(from.clone());
        self.confirmed = confirmed;

        let usable: Vec<_> = self
            .urls_by_member
            .iter()
            .map(|urls| self.usable(urls))
            .collect();
        let urls: Vec<_> = usable.iter().map(|urls| urls[0].clone()).collect();
        self.followers = usable[1..].concat();
        self.leader = urls.first().cloned();
        self.forwarder = None;
        self.cluster_id = cluster_id;
        self.urls = urls;
        Ok(())
    }

    /// Checks that a member list is from this cluster, if that is known. Returns its cluster id.
    fn check_header(&self, from: &Arc<str>, reply: &pdpb::GetMembersResponse) -> Result<u64> {
        let header = reply.header.clone().unwrap_or_default();
        if let Some(error) = header.error.filter(|error| error.r#type != 0) {
            return Err(Error::pd("GetMembers", error.message));
        }
        if header.cluster_id == 0 {
            return Err(Error::protocol(format!(
                "PD at {from} answered without a cluster id"
            )));
        }
        if self.cluster_id != 0 && self.cluster_id != header.cluster_id {
            return Err(Error::ClusterIdMismatch {
                expected: self.cluster_id,
                got: header.cluster_id,
                from: from.clone(),
            });
        }
        Ok(header.cluster_id)
    }

    /// The one of a member's URLs that is known to work, or else all of them.
    fn usable<'a>(&self, urls: &'a [Arc<str>]) -> &'a [Arc<str>] {
        let confirmed = urls.iter().find(|url| self.confirmed.contains(*url));
        confirmed.map_or(urls, std::slice::from_ref)
    }

    /// A member's URLs: those with the client's scheme, or else all with their scheme replaced.
    fn urls_of(&self, member: &pdpb::Member) -> Vec<Arc<str>> {
        let prefix = format!("{}://", self.scheme);
        let matches = |url: &String| url.starts_with(&prefix);
        let has_match = member.client_urls.iter().any(matches);
        let urls = member.client_urls.iter();
        let urls = urls.filter(|url| !has_match || matches(url));
        urls.map(|url| self.with_scheme(url)).collect()
    }

    /// The URL of a server with the scheme that this client uses.
    pub(crate) fn with_scheme(&self, url: &str) -> Arc<str> {
        with_scheme(self.scheme, url)
    }
}

fn with_scheme(scheme: &str, endpoint: &str) -> Arc<str> {
    let bare = endpoint.trim().trim_end_matches('/');
    let bare = bare.split_once("://").map_or(bare, |(_, rest)| rest);
    format!("{scheme}://{bare}").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(name: &str, urls: &[&str]) -> pdpb::Member {
        pdpb::Member {
            name: name.into(),
            client_urls: urls.iter().map(|url| url.to_string()).collect(),
            ..Default::default()
        }
    }

    fn reply(cluster_id: u64, leader: Option<usize>) -> pdpb::GetMembersResponse {
        let members = vec![
            member("a", &["http://a:1"]),
            member("b", &["https://b:1", "http://b:2"]),
        ];
        pdpb::GetMembersResponse {
            header: Some(pdpb::ResponseHeader {
                cluster_id,
                error: None,
            }),
            leader: leader.map(|n| members[n].clone().into()),
            members,
            ..Default::default()
        }
    }

    fn urls(members: &Members) -> Vec<&str> {
        members.urls().iter().map(|url| &**url).collect()
    }

    #[test]
    fn endpoints_get_the_scheme_that_matches_the_tls_setting() {
        let given_endpoints = ["a:1", "http://b:2/", "https://c:3", "a:1"].map(String::from);
        let members = Members::new(given_endpoints[..2].to_vec(), false).unwrap();
        assert_eq!(urls(&members), ["http://a:1", "http://b:2"]);
        let members = Members::new(given_endpoints, true).unwrap();
        assert_eq!(
            urls(&members),
            ["https://a:1", "https://b:2", "https://c:3"]
        );
        assert!(Members::new(["[::1]:2379".to_string()], false).is_ok());
    }

    #[test]
    fn an_empty_list_is_refused() {
        let error = Members::new([], false).unwrap_err().to_string();
        assert!(error.contains("no PD endpoint"), "{error}");
    }

    #[test]
    fn the_leader_is_learned_and_followed() {
        let mut members = Members::new(["x:1".to_string()], false).unwrap();
        let x: Arc<str> = "http://x:1".into();
        assert_eq!(members.learn(&x, &reply(7, Some(0))), Ok(()));
        assert_eq!(members.learn(&x, &reply(7, Some(0))), Ok(()));
        assert_eq!(members.leader().map(|url| &**url), Some("http://a:1"));
        assert_eq!(members.learn(&x, &reply(7, Some(1))), Ok(()));
        assert_eq!(urls(&members), ["http://b:2", "http://a:1"]);
        assert_eq!(members.cluster_id(), 7);
    }

    #[test]
    fn the_given_endpoints_stay_and_count_as_reachable() {
        let mut members = Members::new(["x:1", "a:1"].map(String::from), false).unwrap();
        let [x, a, b] = ["http://x:1", "http://a:1", "http://b:2"].map(Arc::<str>::from);
        assert_eq!(members.fallbacks().count(), 0);
        members.learn(&x, &reply(7, Some(1))).unwrap();
        assert_eq!(members.fallbacks().collect::<Vec<_>>(), [&x]);
        let unproven = [&x, &a, &b].map(|url| members.was_never_reached(url));
        assert_eq!(unproven, [false, false, true]);
        members.on_reached(&b);
        assert!(!members.was_never_reached(&b));
    }

    #[test]
    fn the_url_of_a_member_that_has_responded_is_used() {
        let mut members = Members::new(["x:1".to_string()], false).unwrap();
        let [x, a1, a2] = ["http://x:1", "http://a:1", "http://a:2"].map(Arc::<str>::from);
        let mut listed = reply(7, Some(0));
        listed.members[0] = member("a", &[&a1, "https://a:3", &a2]);
        listed.leader = Some(listed.members[0].clone().into());
        members.learn(&x, &listed).unwrap();
        assert_eq!(members.leader_candidates(), [a1.clone(), a2.clone()]);
        assert_eq!(members.fallbacks().collect::<Vec<_>>(), [&a2, &x]);
        for from in [&a2, &x] {
            members.learn(from, &listed).unwrap();
            assert_eq!(urls(&members), [&a2, "http://b:2"]);
            assert!(members.leader_candidates().is_empty());
        }
        members.on_failed(&a2);
        assert_eq!(members.leader_candidates().len(), 2);
        members.learn(&a1, &listed).unwrap();
        assert_eq!(members.leader(), Some(&a1));
    }

    #[test]
    fn the_next_follower_forwards_after_a_forwarder_fails() {
        let mut members = Members::new(["x:1".to_string()], false).unwrap();
        let mut listed = reply(7, Some(0));
        listed.members.push(member("c", &["http://c:1"]));
        listed.members.push(member("d", &["http://d:1"]));
        let mut via: Arc<str> = "http://b:2".into();
        for next in ["http://c:1", "http://d:1", "http://b:2"] {
            members.learn(&via, &listed).unwrap();
            assert_eq!(members.forwarder(), None);
            members.forward_through(&via);
            assert_eq!(urls(&members)[..2], ["http://a:1", &via]);
            // Several requests fail at the same time.
            (0..2).for_each(|_| members.skip_forwarder(&via));
            assert_eq!(urls(&members)[..2], ["http://a:1", next]);
            via = next.into();
        }
    }

    #[test]
    fn an_invalid_member_list_changes_nothing() {
        let mut members = Members::new(["x:1".to_string()], false).unwrap();
        let x: Arc<str> = "http://x:1".into();
        members.learn(&x, &reply(7, Some(0))).unwrap();
        let before = members.clone();
        assert!(matches!(
            members.learn(&x, &reply(8, Some(1))),
            Err(Error::ClusterIdMismatch {
                expected: 7,
                got: 8,
                ..
            })
        ));
        assert!(matches!(
            members.learn(&x, &reply(7, None)),
            Err(Error::Pd { .. })
        ));
        assert!(matches!(
            members.learn(&x, &reply(0, Some(1))),
            Err(Error::Protocol { .. })
        ));
        assert_eq!(members, before);
    }
}
