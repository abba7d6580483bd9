//! Regions: what is known of who serves which keys, and what a region's refusal means.
//!
//! [`RegionCache`] holds [`CachedRegion`]s and is asked for every request. It is a hint: the server's
//! check of the epoch is the truth. Nothing here asks PD (the loader does, and inserts), sends, or
//! waits; the time is passed in.
//!
//! | file | holds |
//! |---|---|
//! | `mod` | one region: what is fixed about it, and what changes under its readers |
//! | `build` | a region from what PD says |
//! | `buckets` | finer cuts inside a region |
//! | `tree` | the ordered index, made for few cache misses |
//! | `index` | which region replaces which |
//! | `cache` | the index behind its lock: look-ups, insertion, garbage collection |
//! | `ranges` | arithmetic of ranges for loading many regions |
//! | `verdict` | region and transport errors, and what to do about each |
//!
//! (client-go: `internal/locate`)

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
    judge, transport_verdict,
};
