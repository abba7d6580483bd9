//! Calls on a key that many callers write, with the timing of a data centre: round trips of 0.4 ms,
//! and slower writes.

mod bystanders;
mod changed_keys;
mod crowds;
mod fairness;
mod locked_attempts;
mod overload;
mod stuck_calls;
mod transact;

use std::cell::Cell;
use std::time::Duration;

use futures_util::future::{join, join_all, try_join_all};
use tikv_core::{Result, Transaction, TransactionClient, TransactionOptions, Update};
use tikv_mock::Failure;
use tikv_mock::sim::Sim;
use tikv_tests::searches::contention::{
    Write, among, clients, data_centre, ms, number, plus_one, slow_writes,
};

use crate::{calm, client_with};

/// Begins a transaction whose locks look like those that `transact` takes on a busy key.
async fn brief_holder(sim: &Sim) -> Result<Transaction> {
    let client = client_with(sim, |config| config.txn.lock_ttl = ms(3_000)).await?;
    client.begin_pessimistic().await
}
