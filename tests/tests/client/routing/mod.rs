//! Regions and stores: how requests find them.

mod cache_access;
mod concurrency;
mod look_ups;
mod range_tasks;
mod raw_bounds;
mod readiness;
mod recorded_responses;
mod recovery;
mod refresh;
mod regions;
mod splits;
pub(crate) mod stores;
