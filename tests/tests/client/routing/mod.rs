//! The region cache and region errors.

mod cache_access;
mod raw_bounds;
mod recorded_responses;
mod regions;
