//! Replica selection: the replica of a region to which each attempt of a request goes.
//!
//! Nothing here sends, sleeps or reads a clock: `dispatch::to_region` does.
//!
//! | file | contents |
//! |---|---|
//! | `read_options` | the options of reads, and their valid combinations |
//! | `preference` | whether a region has the replicas that a read prefers |
//! | `score` | the score of a replica for a request |
//! | `selector` | the attempts of one request: leader, replica and stale reads; fallbacks |
//! | `target` | the replica and the route that the selector returns for an attempt |
//! | `forward` | reaching an unreachable leader through another store |
//!
//! A new read option needs a field and a check in `read_options`, and a setter in
//! `api/read/options.rs`. If it affects the choice of replica, it also goes into
//! `SelectorOptions`; if TiKV must see it, into `wire/context.rs`.
//!
//! Tests: `cargo test --workspace --lib --test client replica::`

mod forward;
mod preference;
mod read_options;
mod score;
mod selector;
mod target;
#[cfg(test)]
mod tests;

pub use read_options::{Isolation, ReplicaRead};
pub(crate) use read_options::{ReadOptions, ReplicaChoice, SelectorOptions};
pub(crate) use selector::Selector;
pub(crate) use target::{AttemptRoute, SelectedReplica};
