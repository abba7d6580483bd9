//! Region routing: the cached regions and stores, and the handling of region errors.
//!
//! Every request looks up its region in the [`RegionCache`]. The cache is only a hint: TiKV checks
//! the epoch. Nothing here queries PD (`cluster` does), sends or waits; the time is passed in.
//! (client-go: `internal/locate`)
//!
//! | file | contents |
//! |---|---|
//! | `region_error` | region and transport errors, and the decision for each |
//! | `region` | one cached region: its peers, leader, TTL and buckets |
//! | `store` | the address, labels and liveness of each store |
//! | `cache` | lookups, insertion and eviction, behind a lock |
//! | `index` | the rules by which one region replaces another |
//! | `tree` | the ordered map of the index |
//! | `ranges` | range arithmetic for loading many regions |
//! | `bench` | the cache for benchmarks |
//!
//! A new region error goes into `region_error`. If it needs a new `Effect`, `replica/selector.rs`
//! or `dispatch::to_region` applies that; for a new kind of backoff, see `backoff`.
//!
//! Tests: `cargo test --workspace --lib --test client routing::`

mod bench;
mod cache;
mod index;
mod ranges;
mod region;
mod region_error;
pub(crate) mod store;
#[cfg(test)]
mod tests;
mod tree;

pub(crate) use crate::health::Liveness;
pub use bench::RegionTable;
#[cfg(test)]
pub(crate) use cache::MissReason;
pub(crate) use cache::{GC_REGIONS, Lookup, RegionCache};
pub(crate) use index::{InsertMode, Inserted};
pub(crate) use ranges::{adjoin, covers, in_order, merge, remaining};
pub(crate) use region::Buckets;
pub(crate) use region::{BuildError, RegionData};
pub(crate) use region::{CachedRegion, Flag, InvalidReason, RegionPeer, RegionTtl, RegionVerId};
pub(crate) use region_error::{
    Effect, Hint, RegionError, RegionVerdict, ReplicaFlag, RetryDecision, Route, has_store_failed,
    judge, rerouted_verdict, transport_verdict,
};
pub(crate) use store::{Engine, Label, ResolveState, StoreEntry, StoreMeta, StoreTable};
