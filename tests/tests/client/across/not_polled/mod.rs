//! A future that is kept, but not polled, blocks no other call for long.

mod busy_keys;
mod closed_driver;
mod deadlines;
mod late_polls;
mod limits;
mod transactions;

use std::pin::{Pin, pin};
use std::time::Duration;

use futures_util::future::poll_immediate;
use futures_util::{StreamExt, stream};
use tikv_core::{Error, Result, Transaction, TransactionOptions};
use tikv_mock::Failure;
use tikv_mock::sim::Sim;
use tikv_tests::kit::{clear_rules, fail, fail_for_key};
use tikv_tests::searches::calm::{SECOND, calm, client_with};
use tikv_tests::searches::contention::ms;

use crate::lock_on;

/// Polls a call once, and returns its future.
async fn begin<F: IntoFuture>(call: F) -> Pin<Box<F::IntoFuture>> {
    let mut call = Box::pin(call.into_future());
    assert!(poll_immediate(&mut call).await.is_none(), "it waits");
    call
}

/// Polls a call for `time`, and returns its future.
async fn run_for<F: IntoFuture>(sim: &Sim, time: Duration, call: F) -> Pin<Box<F::IntoFuture>> {
    let mut call = Box::pin(call.into_future());
    assert!(sim.within(time, &mut call).await.is_none(), "it waits");
    call
}

/// Polls a call only at this interval, as `select!` does beside a slow branch. Returns `None` if
/// the call has not ended after five seconds.
async fn poll_slowly<F: Future>(sim: &Sim, interval: Duration, call: F) -> Option<F::Output> {
    let mut call = pin!(call);
    let end = sim.now() + 5 * SECOND;
    while sim.now() < end {
        if let Some(output) = poll_immediate(&mut call).await {
            return Some(output);
        }
        sim.sleep(interval).await;
    }
    None
}

/// Awaits a call that must end within a second.
async fn promptly<F: IntoFuture>(sim: &Sim, call: F) -> F::Output {
    let ended = sim.within(SECOND, call.into_future()).await;
    ended.expect("the call ends within a second")
}
