//! Stores that are unreachable or slow.

mod readiness;
mod slow_stores;
