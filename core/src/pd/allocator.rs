//! The cached identity of the server that allocates timestamps. `timestamps` keeps it current.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use crate::base::{Instant, Result, RwLock};
use crate::driver::TsoGroup;
use crate::task::Flights;

/// The known allocator of timestamps.
#[derive(Default)]
pub(super) struct Timestamps {
    /// With the start time of the lookup that found it. `None` before the first lookup.
    pub(super) allocator: RwLock<Option<(Allocator, Instant)>>,
    pub(super) lookups: Arc<Flights<(), Result<Allocator>>>,
    /// The start time of the last lookup, in nanoseconds on the driver's clock.
    pub(super) queried_at: AtomicU64,
    /// The newest revision of the keyspace groups that a server has named. Servers that know only
    /// older ones could name a group that the keyspace has left. Zero while there is no
    /// microservice.
    pub(super) revision: AtomicU64,
    /// The newest timestamp of the default group, if the client is in another one.
    pub(super) of_default_group: AtomicU64,
    /// The earliest time for the next report of a rejected timestamp, as `queried_at`.
    pub(super) next_report: AtomicU64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Allocator {
    /// The current leader of PD, for a client without a keyspace.
    PdLeader,
    /// The member that has reported that it allocates timestamps itself, for a client in a
    /// keyspace. Another member may forward to the microservice.
    Member(Arc<str>),
    /// The primary of a keyspace group.
    Primary(Arc<str>, TsoGroup),
}

impl Timestamps {
    pub(super) fn has_primary(&self) -> bool {
        matches!(*self.allocator.read(), Some((Allocator::Primary(..), _)))
    }
}
