//! Looks for another leader while an unsent request waits for its connection to PD's leader.
//! `dispatch::reroute` does the same for stores.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;

use super::PdClient;
use crate::backoff::budget;
use crate::base::{TransportError, Why, boxed};
use crate::call::Call;
use crate::driver::Io;
use crate::driver::perform::{Reroute, rerouted_from};
use crate::task::sleep;

/// The interval at which the request checks whether another leader is known.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

impl PdClient {
    /// The search for a request that goes directly to `leader`.
    pub(super) fn leader_search<'a>(&'a self, leader: &'a Arc<str>) -> impl Reroute + use<'a> {
        LeaderSearch { pd: self, leader }
    }
}

struct LeaderSearch<'a> {
    pd: &'a PdClient,
    /// The URL at which the request waits.
    leader: &'a Arc<str>,
}

impl Reroute for LeaderSearch<'_> {
    fn search<'a>(&'a self, io: &'a Io<'_>) -> BoxFuture<'a, TransportError> {
        let pd = self.pd;
        let leader = self.leader;
        boxed(async move {
            while pd.discovery.is_leader(leader) {
                if sleep(io, CHECK_INTERVAL, Why::MemberRefresh).await.is_err() {
                    return TransportError::Closed { sent: false };
                }
                if pd.discovery.is_leader(leader) && pd.discovery.claim_follower_query(io.now()) {
                    let call = Call::new(io, &pd.call_options, budget::UNLIMITED);
                    // After a failure, the next round tries again.
                    let _ = pd.query_followers(&call, leader).await;
                }
            }
            rerouted_from(leader)
        })
    }
}
