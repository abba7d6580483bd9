//! Backoff: how long to wait before a retry, and when to give up.
//!
//! A [`Backoffer`] belongs to one call. For each failure, [`Backoffer::next`] returns a delay or,
//! once the budget is used up or the caller's deadline has passed, the error for the caller.
//! The delay is the longest wait: [`Recoveries`] ends it when its cause has gone. Nothing here
//! sleeps: `Call::back_off` does. (client-go: `retry.Backoffer`)
//!
//! | file | contents |
//! |---|---|
//! | `delays` | the table of delays for each `BackoffKind` |
//! | `jitter` | the delays of an application's own retry loops |
//! | `budget` | the total backoff time of each operation |
//! | `backoffer` | the state of one call, and its error when it gives up |
//! | `timeout_cause` | the failure that a timeout reports |
//! | `service` | the server or leader whose recovery ends a backoff |
//! | `recoveries` | the calls that wait for a recovery, and the rate at which they retry |
//!
//! A new kind of backoff needs a variant of `BackoffKind` in `base/wait_reason.rs` and a row in
//! `delays`. `routing/region_error.rs` chooses the kind for each region error.
//!
//! Tests: `cargo test --workspace --lib --test client backoff::`

mod backoffer;
pub(crate) mod budget;
mod delays;
mod jitter;
mod recoveries;
mod service;
#[cfg(test)]
mod tests;
mod timeout_cause;

pub(crate) use backoffer::Backoffer;
pub(crate) use delays::{base_ms, draw_ms, is_requested_wait};
pub(crate) use jitter::Delays;
pub use jitter::Jitter;
pub(crate) use recoveries::Recoveries;
pub(crate) use service::{Awaited, Service, awaited_services};
pub(crate) use timeout_cause::LONG_WAIT;
