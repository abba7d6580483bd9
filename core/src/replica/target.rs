//! The selector's result for one attempt: its replica, its route and its backoff. Plain data.

use std::borrow::Cow;
use std::sync::Arc;

use tikv_proto::metapb;

use crate::base::{BackoffKind, Error};
use crate::driver::Endpoint;
use crate::routing::StoreEntry;

/// The target of one attempt, and its flags.
#[derive(Clone, Debug)]
pub(crate) struct SelectedReplica<'a> {
    pub(crate) peer: metapb::Peer,
    pub(crate) store: &'a Arc<StoreEntry>,
    pub(crate) endpoint: Cow<'a, Arc<Endpoint>>,
    /// The store that forwards the request, if the peer's store can't be reached.
    pub(crate) via: Option<Via>,
    /// Whether the peer is the cached leader.
    pub(crate) is_leader: bool,
    /// Whether the request's context marks it as a replica read.
    pub(crate) replica_read: bool,
    /// Whether the request's context marks it as a stale read.
    pub(crate) stale_read: bool,
    /// The busy threshold in the request's context; zero for none.
    pub(crate) busy_threshold_ms: u32,
    /// The backoff before this attempt, if the store was busy at the request's last attempt there.
    pub(crate) backoff: Option<Box<DeferredBackoff>>,
}

/// The peers of an attempt, as indexes into those of its region.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AttemptRoute {
    pub(crate) index: usize,
    /// The peer whose store receives the request, and may forward it.
    pub(crate) contacted: usize,
    /// The cached leader when the attempt was selected.
    pub(crate) known_leader: usize,
    pub(crate) replica_read: bool,
    pub(crate) stale_read: bool,
    /// Whether the request is a read that could have gone to another replica.
    pub(crate) has_alternatives: bool,
}

impl AttemptRoute {
    /// The direct route to the cached leader, which has this index.
    pub(crate) fn to_leader(index: usize) -> Self {
        AttemptRoute {
            index,
            contacted: index,
            known_leader: index,
            replica_read: false,
            stale_read: false,
            has_alternatives: false,
        }
    }

    /// Whether the peer serves the request only as the leader.
    pub(crate) fn needs_leader(self) -> bool {
        !self.replica_read && !self.stale_read
    }
}

/// A store that forwards requests.
#[derive(Clone, Debug)]
pub(crate) struct Via {
    pub(crate) store: Arc<StoreEntry>,
    pub(crate) endpoint: Arc<Endpoint>,
}

impl SelectedReplica<'_> {
    /// The store that receives the request: the forwarding store, or else the replica's.
    pub(crate) fn contacted(&self) -> &Arc<StoreEntry> {
        self.via.as_ref().map_or(self.store, |via| &via.store)
    }
}

/// A backoff that is due before the next request to a store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DeferredBackoff {
    pub(crate) kind: BackoffKind,
    pub(crate) cause: Error,
}
