//! Looks for another leader of PD while a request waits for its connection or is overdue, and after
//! one was dropped. `dispatch::to_region::reroute` does the same for stores.
//!
//! Only an unsent request is rerouted. One that was sent ends within `pd.timeout`.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;

use super::PdClient;
use crate::backoff::budget;
use crate::base::{Instant, Why, boxed};
use crate::call::Call;
use crate::driver::perform::{DROPPED_LATE, OVERDUE_AFTER, OpenRequest, Reroute};
use crate::driver::{Io, TsoRequest};
use crate::task::sleep;
use crate::wire::Command;

/// The interval at which the request checks whether another leader is known.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

impl PdClient {
    /// The search for another leader, on behalf of a request that goes directly to `leader`.
    pub(super) fn leader_search<'a>(
        &'a self,
        leader: &'a Arc<str>,
        sent_at: Instant,
    ) -> impl Reroute + use<'a> {
        LeaderSearch {
            pd: self,
            leader,
            sent_at,
        }
    }

    /// Looks for another allocator in the background, since a request was dropped without its
    /// timestamp. If callers drop all requests before they fail, no failure would start that
    /// search.
    #[cold]
    pub(super) fn on_timestamp_dropped(
        self: &Arc<Self>,
        io: &Io<'_>,
        request: &TsoRequest,
        sent_at: Instant,
    ) {
        let now = io.now();
        if now.since(sent_at) < DROPPED_LATE || !self.discovery.claim_follower_query(now) {
            return;
        }
        if request.group.is_some() {
            // The lookup runs in a task, which continues after its future is dropped.
            drop(self.look_up_allocator(io));
            return;
        }
        let pd = self.clone();
        let leader = request.url.clone();
        io.spawn("pd_member_refresh", async move |io| {
            pd.ask_followers(&io, &leader).await
        });
    }

    async fn ask_followers(&self, io: &Io<'_>, leader: &Arc<str>) {
        let call = Call::new(io, &self.call_options, budget::UNLIMITED);
        // After a failure, the next request without a response tries again.
        let _ = self.query_followers(&call, leader).await;
    }
}

struct LeaderSearch<'a> {
    pd: &'a PdClient,
    /// The URL at which the request waits.
    leader: &'a Arc<str>,
    sent_at: Instant,
}

impl Reroute for LeaderSearch<'_> {
    fn overdue_at(&self) -> Instant {
        self.sent_at + OVERDUE_AFTER
    }

    fn search<'a>(
        &'a self,
        io: &'a Io<'_>,
        _: OpenRequest,
        _: Option<&Command>,
    ) -> BoxFuture<'a, Arc<str>> {
        let pd = self.pd;
        let leader = self.leader;
        boxed(async move {
            while pd.discovery.is_leader(leader) {
                if sleep(io, CHECK_INTERVAL, Why::MemberRefresh).await.is_err() {
                    // The driver is closed, and fails the request.
                    return std::future::pending().await;
                }
                if pd.discovery.is_leader(leader) && pd.discovery.claim_follower_query(io.now()) {
                    pd.ask_followers(io, leader).await;
                }
            }
            leader.clone()
        })
    }
}
