//! Timers and tasks that work with every driver, also in simulations. Start with `runtime()` of a
//! client.

// The private modules are the time, locks and tasks of this crate, on tokio.
//
// Tests: `cargo test --workspace --lib --test over_grpc -- runtime:: life_cycle::`
pub(crate) mod clock;
pub(crate) mod deadlines;
pub(crate) mod drop_guarded;
pub(crate) mod sync;
pub(crate) mod tasks;
pub(crate) mod thread_end;
pub(crate) mod timers;
pub(crate) mod writer;

pub use tikv_core::{JoinHandle, Runtime};
