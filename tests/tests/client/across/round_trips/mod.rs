//! The sequential round trips of everyday calls, and the growth of their cost, in virtual time.

mod batching;
mod connecting;
mod deletions;
mod empty_regions;
mod locks;
mod look_ahead;
mod memory;
mod one_call;
mod scans;
mod serializable;

use tikv_mock::sim::Sim;

use crate::WAY;

/// Runs `work`, and returns its output with the round trips that it took, rounded up.
async fn round_trips<T>(sim: &Sim, work: impl Future<Output = T>) -> (T, u128) {
    let began = sim.now();
    let output = work.await;
    let elapsed = sim.now() - began;
    (output, elapsed.as_nanos().div_ceil(2 * WAY.as_nanos()))
}
