//! The route to PD's leader, and the schedule on which it is refreshed.
//!
//! This is the [`Members`] as concurrent calls share them. No I/O and no clock: `discovery` decides
//! to refresh, and `member_queries` sends the requests. No lock is held when a method returns.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tikv_proto::pdpb;

use super::forwarding::{LeaderRoute, UnreachableServer, leader_route};
use super::members::Members;
use crate::base::{Error, Instant, Result, RwLock, claim_interval};

/// The age at which a response of PD causes a refresh of the members. A client in use lists the
/// stores every 10 s by default, so it learns of a new member within 30 s.
const MEMBERS_MAX_AGE: Duration = Duration::from_secs(15);
/// Replaces [`MEMBERS_MAX_AGE`] while requests are forwarded: the leader may be reachable again.
const FORWARDING_MAX_AGE: Duration = Duration::from_secs(2);
/// Replaces [`MEMBERS_MAX_AGE`] while requests wait for a connection to the leader: another member
/// may lead by now.
const SILENT_MAX_AGE: Duration = Duration::from_millis(500);

/// The members and the leader of PD, as far as one client has discovered them.
pub(super) struct LeaderDiscovery {
    members: RwLock<Members>,
    /// A copy of the id in `members`, which every request reads without the lock.
    cluster_id: AtomicU64,
    /// The time of the last query of the members, in nanoseconds on the driver's clock.
    queried_at: AtomicU64,
    /// The same for a query of the followers. Its list is mostly discarded, so it must not delay
    /// the periodic refresh.
    followers_queried_at: AtomicU64,
}

/// A response to `GetMembers`, and the URL of its server.
pub(super) struct MemberList {
    pub(super) from: Arc<str>,
    pub(super) response: pdpb::GetMembersResponse,
}

/// The leader, and the member that forwards requests to it.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct NextHops {
    leader: Option<Arc<str>>,
    forwarder: Option<Arc<str>>,
}

impl LeaderDiscovery {
    pub(super) fn new(members: Members) -> Self {
        LeaderDiscovery {
            cluster_id: AtomicU64::new(members.cluster_id()),
            members: RwLock::new(members),
            queried_at: AtomicU64::new(0),
            followers_queried_at: AtomicU64::new(0),
        }
    }

    /// Zero until a refresh has succeeded.
    pub(super) fn cluster_id(&self) -> u64 {
        self.cluster_id.load(Ordering::Relaxed)
    }

    /// The leader as of the last refresh.
    #[inline]
    pub(super) fn leader(&self) -> Option<Arc<str>> {
        self.members.read().leader().cloned()
    }

    pub(super) fn is_leader(&self, url: &Arc<str>) -> bool {
        self.members.read().leader() == Some(url)
    }

    /// The member that forwards requests to the leader, if there is one.
    pub(super) fn forwarder(&self) -> Option<Arc<str>> {
        self.members.read().forwarder().cloned()
    }

    /// One of the followers, chosen by a random number.
    pub(super) fn follower(&self, random: u64) -> Option<Arc<str>> {
        self.members.read().follower(random)
    }

    /// The address to name in an error: the leader's or, before that is known, all endpoints.
    pub(super) fn address(&self) -> Arc<str> {
        let members = self.members.read();
        let all = || members.urls().join(", ").into();
        members.leader().cloned().unwrap_or_else(all)
    }

    /// The URL of a server with the scheme that this client uses.
    pub(super) fn with_scheme(&self, url: &str) -> Arc<str> {
        self.members.read().with_scheme(url)
    }

    /// Whether a URL was learned from PD, and no server has ever responded there.
    pub(super) fn was_never_reached(&self, url: &Arc<str>) -> bool {
        self.members.read().was_never_reached(url)
    }

    /// A copy of the members. It allocates, so it is for connecting and for refreshes.
    pub(super) fn snapshot(&self) -> Members {
        self.members.read().clone()
    }

    /// Claims the periodic refresh if it is due, so that later responses start no other. Returns
    /// the time of the previous query then.
    #[inline]
    pub(super) fn claim_refresh(&self, now: Instant, is_forwarding: bool) -> Option<Instant> {
        let queried_at = Instant::from_nanos(self.queried_at.load(Ordering::Relaxed));
        let max_age = if is_forwarding {
            FORWARDING_MAX_AGE
        } else {
            MEMBERS_MAX_AGE
        };
        if now < queried_at + max_age {
            return None;
        }
        self.queried_at.store(now.as_nanos(), Ordering::Relaxed);
        Some(queried_at)
    }

    /// Claims a query of the followers about a leader whose address is silent, unless the members
    /// have just been queried.
    pub(super) fn claim_follower_query(&self, now: Instant) -> bool {
        let queried_at = Instant::from_nanos(self.queried_at.load(Ordering::Relaxed));
        now >= queried_at + SILENT_MAX_AGE
            && claim_interval(&self.followers_queried_at, now, SILENT_MAX_AGE)
    }

    /// The servers that requests use now.
    pub(super) fn next_hops(&self) -> NextHops {
        NextHops::of(&self.members.read())
    }

    /// Records the start of a refresh, and returns the servers that requests use until it ends.
    pub(super) fn begin_refresh(&self, now: Instant) -> NextHops {
        self.queried_at.store(now.as_nanos(), Ordering::Relaxed);
        self.next_hops()
    }

    /// Applies the lists of a refresh: the `first` usable one, and the leader's own if it was
    /// queried too. Returns the route to the leader, and the servers that requests use from now on.
    ///
    /// The whole update happens under one lock, so that no request goes directly to a leader that
    /// is among the `unreachable` servers while a member can forward it.
    ///
    /// # Errors
    ///
    /// As [`Members::learn`].
    pub(super) fn finish_refresh<'a>(
        &self,
        first: &MemberList,
        leader_list: Option<&MemberList>,
        unreachable: &'a [UnreachableServer],
        may_forward: bool,
    ) -> Result<(LeaderRoute<'a>, NextHops)> {
        let mut members = self.members.write();
        members.learn(&first.from, &first.response)?;
        if let Some(list) = leader_list {
            members.learn(&list.from, &list.response)?;
        }
        self.cluster_id
            .store(members.cluster_id(), Ordering::Relaxed);

        let route = leader_route(members.leader(), unreachable, may_forward);
        if let LeaderRoute::Forwarded = route {
            members.forward_through(&first.from);
        }
        Ok((route, NextHops::of(&members)))
    }

    /// Records that a refresh has failed.
    pub(super) fn on_refresh_failed(&self, cause: &Error) {
        if matches!(cause, Error::ClusterIdMismatch { .. }) {
            // The other cluster would serve the requests that have no cluster id.
            self.members.write().forget_leader();
        }
    }

    /// Records that a query of the members has failed at this URL.
    pub(super) fn on_query_failed(&self, url: &Arc<str>) {
        self.members.write().on_failed(url);
    }

    /// Records that a request through this member has failed, so that another one takes over.
    pub(super) fn on_forwarder_failed(&self, url: &Arc<str>) {
        self.members.write().skip_forwarder(url);
    }

    /// Excludes a follower from region lookups until the next refresh.
    pub(super) fn on_follower_failed(&self, url: &Arc<str>) {
        self.members.write().skip_follower(url);
    }

    /// Records that a server has responded at this URL.
    pub(super) fn on_reached(&self, url: &Arc<str>) {
        // Only the first response needs the exclusive lock.
        if self.was_never_reached(url) {
            self.members.write().on_reached(url);
        }
    }
}

impl NextHops {
    pub(super) fn has_leader(&self) -> bool {
        self.leader.is_some()
    }

    fn of(members: &Members) -> Self {
        NextHops {
            leader: members.leader().cloned(),
            forwarder: members.forwarder().cloned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEADER: &str = "http://a:1";
    const FOLLOWER: &str = "http://b:1";

    fn discovery() -> LeaderDiscovery {
        LeaderDiscovery::new(Members::new([FOLLOWER.to_owned()], false).unwrap())
    }

    /// The follower's list of a cluster with two members.
    fn list(cluster_id: u64) -> MemberList {
        let member = |url: &str| pdpb::Member {
            client_urls: vec![url.into()],
            ..Default::default()
        };
        let response = pdpb::GetMembersResponse {
            header: Some(pdpb::ResponseHeader {
                cluster_id,
                error: None,
            }),
            leader: Some(member(LEADER).into()),
            members: vec![member(LEADER), member(FOLLOWER)],
            ..Default::default()
        };
        MemberList {
            from: FOLLOWER.into(),
            response,
        }
    }

    #[test]
    fn one_response_claims_each_periodic_refresh() {
        for (is_forwarding, max_age) in [(false, MEMBERS_MAX_AGE), (true, FORWARDING_MAX_AGE)] {
            let discovery = discovery();
            let began = Instant::from_millis(5);
            discovery.begin_refresh(began);
            let claim = |age| discovery.claim_refresh(began + age, is_forwarding);
            assert_eq!(claim(max_age - Duration::from_nanos(1)), None);
            assert_eq!(claim(max_age), Some(began));
            assert_eq!(claim(max_age), None);
            assert_eq!(claim(2 * max_age), Some(began + max_age));
        }
    }

    #[test]
    fn a_member_forwards_only_while_the_leader_is_unreachable() {
        let discovery = discovery();
        let down = [UnreachableServer {
            url: LEADER.into(),
            error: Error::Closed,
        }];
        for (unreachable, may_forward, forwarder, is_lost, has_changed) in [
            (&[][..], true, None, false, true),
            (&[][..], true, None, false, false),
            (&down[..], false, None, true, false),
            (&down[..], true, Some(FOLLOWER), false, true),
            (&[][..], true, None, false, true),
        ] {
            let before = discovery.begin_refresh(Instant::ZERO);
            let finished = discovery.finish_refresh(&list(7), None, unreachable, may_forward);
            let (route, after) = finished.unwrap();
            assert_eq!(discovery.leader().as_deref(), Some(LEADER));
            assert_eq!(discovery.forwarder().as_deref(), forwarder);
            assert_eq!(matches!(route, LeaderRoute::Lost(_)), is_lost);
            assert_eq!(after != before, has_changed);
        }
    }

    #[test]
    fn only_another_cluster_makes_a_failed_refresh_drop_the_leader() {
        let discovery = discovery();
        let finish = |id| discovery.finish_refresh(&list(id), None, &[], false);
        assert_eq!(discovery.cluster_id(), 0);
        finish(7).unwrap();

        discovery.on_refresh_failed(&Error::pd("GetMembers", "no leader"));
        assert!(discovery.is_leader(&LEADER.into()));

        discovery.on_refresh_failed(&finish(8).err().unwrap());
        assert_eq!((discovery.leader(), discovery.cluster_id()), (None, 7));
    }
}
