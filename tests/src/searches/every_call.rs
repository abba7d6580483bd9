//! Each public call keeps trying until its timeout and no longer, and names what it waited for.
//! `api_coverage.rs` checks that the table is complete.

use std::cell::Cell;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, LocalBoxFuture, select};
use tikv_core::{
    CommitToken, Error, FairLocking, HttpRequest, Lock, ProtocolConfig, RawClient, ResourceGroup,
    Result, Snapshot, Timestamp, Transaction, TransactionClient, TransactionOptions, Ttl, Update,
};
use tikv_mock::sim::Sim;
use tikv_proto::{kvrpcpb, pdpb};

use super::calm::{SECOND, WAY, client_with};
use super::outages::{Fault, Network, connect_with, long_run, timed};
use crate::kit::two_phase;

const SHORT: Duration = Duration::from_millis(1500);
const LONG: Duration = Duration::from_secs(400);
const KEYS: [&str; 2] = ["k", "z"];
const PAIRS: [(&str, &str); 2] = [("k", "1"), ("z", "1")];

type Row = (&'static str, fn(&Handles) -> LocalBoxFuture<'_, Result<()>>);

macro_rules! table {
    ($it:ident; $($name:literal => $call:expr,)*) => {
        &[$(($name, |$it| Box::pin(async move { $call.await.map(drop) }))),*]
    };
}

const CALLS: &[Row] = table! { it;
    "TransactionClient::begin" => it.client.begin(),
    "TransactionClient::begin_pessimistic" => it.client.begin_pessimistic(),
    "TransactionClient::begin_with" => it.client.begin_with(two_phase()),
    "TransactionClient::current_timestamp" => it.client.current_timestamp(),
    "TransactionClient::snapshot" => it.client.snapshot(),
    "TransactionClient::stale_snapshot" => it.client.stale_snapshot(SECOND),
    "TransactionClient::get" => it.client.get("k"),
    "TransactionClient::key_exists" => it.client.key_exists("k"),
    "TransactionClient::put" => it.client.put("k", "1"),
    "TransactionClient::insert" => it.client.insert("k", "1"),
    "TransactionClient::delete" => it.client.delete("k"),
    "TransactionClient::batch_put" => it.client.batch_put(PAIRS),
    "TransactionClient::update" => it.client.update("k", |_| Update::put("1")),
    "TransactionClient::try_update" => it.client.try_update("k", |_| Ok(Update::put("1"))),
    "TransactionClient::transact" => it.client.transact(write),
    "TransactionClient::transact_with" => it.client.transact_with(two_phase(), write),
    "TransactionClient::settle" => it.client.settle(&it.token),
    "TransactionClient::delete_range_in_batches" =>
        it.client.delete_range_in_batches("c".."z", |_, _| ()),
    "TransactionClient::send" => it.client.send(mvcc()).to_key("k"),
    "TransactionClient::ready" => it.client.ready(it.timeout),
    "TransactionClient::watch" => it.client.watch("a".."p"),
    "Snapshot::get" => it.snapshot.get("k"),
    "Snapshot::key_exists" => it.snapshot.key_exists("k"),
    "Snapshot::get_with_commit_ts" => it.snapshot.get_with_commit_ts("k"),
    "Snapshot::batch_get" => it.snapshot.batch_get(KEYS),
    "Snapshot::batch_get_with_commit_ts" => it.snapshot.batch_get_with_commit_ts(KEYS),
    "Snapshot::scan" => it.snapshot.scan(..).into_vec(),
    "Scan::try_next" => it.snapshot.scan(..).try_next(),
    "Scan::next_page" => it.snapshot.scan(..).next_page(),
    "Scan::into_vec" => it.snapshot.scan(..).into_vec(),
    "Scan::count" => it.snapshot.scan(..).count(),
    "Transaction::get" => it.txn.get("k"),
    "Transaction::key_exists" => it.txn.key_exists("k"),
    "Transaction::get_with_commit_ts" => it.txn.get_with_commit_ts("k"),
    "Transaction::batch_get" => it.txn.batch_get(KEYS),
    "Transaction::batch_get_with_commit_ts" => it.txn.batch_get_with_commit_ts(KEYS),
    "Transaction::scan" => it.txn.scan(..).into_vec(),
    "Transaction::put" => it.txn.put("k", "1"),
    "Transaction::insert" => it.txn.insert("k", "1"),
    "Transaction::delete" => it.txn.delete("k"),
    "Transaction::batch_put" => it.txn.batch_put(PAIRS),
    "Transaction::batch_delete" => it.txn.batch_delete(KEYS),
    "Transaction::delete_range" => it.txn.delete_range("c".."z"),
    "Transaction::get_for_update" => it.txn.get_for_update("k"),
    "Transaction::batch_get_for_update" => it.txn.batch_get_for_update(KEYS),
    "Transaction::lock_keys" => it.txn.lock_keys(KEYS),
    "Transaction::scan_for_update" => it.txn.scan_for_update(..).skip_locked().into_vec(),
    "Transaction::send_heartbeat" => it.txn.send_heartbeat(),
    "Transaction::rollback_checked" => it.txn.rollback_checked(),
    "Transaction::commit" => it.txn.clone().commit(),
    "Transaction::commit" => it.optimistic.clone().commit(),
    "Transaction::commit" => it.two_phase.clone().commit(),
    "Transaction::commit" => it.pipelined.clone().commit(),
    "Transaction::commit" => it.serializable.clone().commit(),
    "Transaction::flush" => it.pipelined.flush(),
    "Transaction::wait_for_release" => it.without_statement().wait_for_release(it.timeout),
    "FairLocking::retry" => it.statement.take().unwrap().retry(),
    "ScanForUpdate::try_next" => it.txn.scan_for_update(..).try_next(),
    "ScanForUpdate::into_vec" => it.txn.scan_for_update(..).into_vec(),
    "RawClient::get" => it.raw.get("k"),
    "RawClient::batch_get" => it.raw.batch_get(KEYS),
    "RawClient::ttl" => it.raw.ttl("k"),
    "RawClient::put" => it.raw.put("k", "1"),
    "RawClient::put_with_ttl" => it.raw.put_with_ttl("k", "1", LONG),
    "RawClient::batch_put" => it.raw.batch_put(PAIRS),
    "RawClient::batch_put_with_ttl" => it.raw.batch_put_with_ttl([("k", "1", LONG)]),
    "RawClient::batch_put_with_expiry" => it.raw.batch_put_with_expiry([("k", "1", Ttl::Never)]),
    "RawClient::delete" => it.raw.delete("k"),
    "RawClient::batch_delete" => it.raw.batch_delete(KEYS),
    "RawClient::delete_range" => it.raw.delete_range("a".."z"),
    "RawClient::checksum" => it.raw.checksum(..),
    "RawClient::scan" => it.raw.scan(..).into_vec(),
    "RawClient::batch_scan" => it.raw.batch_scan(["a".."z"], 1),
    "RawClient::batch_scan_keys" => it.raw.batch_scan_keys(["a".."z"], 1),
    "RawClient::send" => it.raw.send(raw_get()).to_key("k"),
    "RawClient::ready" => it.raw.ready(it.timeout),
    "RawClient::compare_and_swap" => it.atomic.compare_and_swap("k", None, "1"),
    "RawClient::compare_and_swap_with_ttl" =>
        it.atomic.compare_and_swap_with_ttl("k", None, "1", LONG),
    "RawClient::compare_and_delete" => it.atomic.compare_and_delete("k", "1"),
    "Request::stream" => it.client.send(mvcc()).to_key("k").stream().try_next(),
    "Replies::try_next" => it.raw.send(raw_get()).to_key("k").stream().try_next(),
    "Regions::locate" => it.client.regions().locate("z"),
    "Regions::locate_end" => it.client.regions().locate_end(..),
    "Regions::locate_id" => it.client.regions().locate_id(999),
    "Regions::reload_id" => it.client.regions().reload_id(999),
    "Regions::locate_range" => it.client.regions().locate_range(..),
    "Regions::locate_ranges" => it.client.regions().locate_ranges(["a".."z"]),
    "Regions::group_keys" => it.client.regions().group_keys(KEYS),
    "Regions::warm_up" => it.client.regions().warm_up(..),
    "Regions::reload" => it.client.regions().reload(..),
    "Regions::stores" => it.client.regions().stores(),
    "Regions::check_stores" => it.client.regions().check_stores(),
    "Regions::check_range" => it.client.regions().check_range(..),
    "Regions::is_scattering" => it.client.regions().is_scattering(999),
    "Regions::split_at" => it.client.regions().split_at(["x"]),
    "Regions::for_each" => it.client.regions().for_each(.., async |_| Ok(())),
    "Locks::scan" => it.client.locks().scan("a".."z").into_vec(),
    "Locks::resolve" => it.client.locks().resolve(..),
    "Locks::status" => it.client.locks().status(&it.lock),
    "Locks::status_with_ttl" => it.client.locks().status_with_ttl(&it.lock),
    "Locks::try_resolve" => it.client.locks().try_resolve([it.lock.clone()]),
    "Locks::resolve_for_read" => it.client.locks().resolve_for_read(it.at, [it.lock.clone()]),
    "Locks::resolve_for_write" => it.client.locks().resolve_for_write(it.at, [it.lock.clone()]),
    "LockScan::try_next" => it.client.locks().scan(..).try_next(),
    "LockScan::into_vec" => it.client.locks().scan(..).into_vec(),
    "Oracle::low_resolution" => it.client.oracle().low_resolution(),
    "Oracle::safe_timestamp" => it.client.oracle().safe_timestamp(None),
    "Oracle::external" => it.client.oracle().external(),
    "Oracle::set_external" => it.client.oracle().set_external(it.at),
    "Oracle::min_of_keyspace_groups" => it.client.oracle().min_of_keyspace_groups(),
    "Pd::send" => it.client.pd().send(pdpb::GetAllStoresRequest::default()),
    "Pd::keyspaces" => it.client.pd().keyspaces(),
    "Pd::resource_groups" => it.client.pd().resource_groups(),
    "Pd::put_resource_group" => it.client.pd().put_resource_group(ResourceGroup::new("g", 1)),
    "Pd::delete_resource_group" => it.client.pd().delete_resource_group("g"),
    "Pd::http" => it.client.pd().http(HttpRequest::get("/pd/api/v1/stores")),
    "Pd::min_resolved_timestamp" => it.client.pd().min_resolved_timestamp(&[]),
    "Pd::watch_metadata" => it.client.pd().watch_metadata("a".."b", None),
    "Pd::watch_global_config" => it.client.pd().watch_global_config("", None),
    "Pd::watch_gc_safe_points" => it.client.pd().watch_gc_safe_points(None),
    "Gc::safe_point" => it.client.gc().safe_point(),
    "Gc::collected_safe_point" => it.client.gc().collected_safe_point(),
    "Gc::status" => it.client.gc().status(),
    "Gc::barrier" => it.client.gc().barrier("b", it.at, LONG),
    "Gc::run" => it.client.gc().run(LONG),
    "Gc::run_to" => it.client.gc().run_to(it.at),
    "Gc::delete_range" => it.client.gc().delete_range("x".."y"),
    "Gc::unsafe_destroy_range" => it.client.gc().unsafe_destroy_range("x".."y"),
};

async fn write(txn: Transaction) -> Result<()> {
    txn.put("k", "1").await
}

fn mvcc() -> kvrpcpb::MvccGetByKeyRequest {
    kvrpcpb::MvccGetByKeyRequest {
        key: "k".into(),
        ..Default::default()
    }
}

fn raw_get() -> kvrpcpb::RawGetRequest {
    kvrpcpb::RawGetRequest {
        key: "k".into(),
        ..Default::default()
    }
}

/// The objects of the calls, all with one timeout.
struct Handles {
    timeout: Duration,
    network: Network,
    client: TransactionClient,
    raw: RawClient,
    atomic: RawClient,
    snapshot: Snapshot,
    at: Timestamp,
    /// Pessimistic, and the holder of `lock`.
    txn: Transaction,
    lock: Lock,
    /// These four have a write of `k` in their buffers.
    optimistic: Transaction,
    two_phase: Transaction,
    pipelined: Transaction,
    /// It has also read another key, and `token` is that of its commit.
    serializable: Transaction,
    token: CommitToken,
    /// A transaction whose `statement` has locked a key.
    fair: Transaction,
    statement: Cell<Option<FairLocking>>,
}

impl Handles {
    async fn new(sim: &Sim, timeout: Duration, shared: ProtocolConfig) -> Result<Self> {
        let (client, network) = connect_with(sim, |config| *config = shared.clone()).await?;
        let raw = RawClient::connect_on(network.driver.clone(), sim.pd_endpoints(), shared).await?;
        let (client, raw) = (client.with_timeout(timeout), raw.with_timeout(timeout));
        client
            .pd()
            .put_resource_group(ResourceGroup::new("g", 1))
            .await?;
        let (txn, fair) = (
            client.begin_pessimistic().await?,
            client.begin_pessimistic().await?,
        );
        txn.put("a", "1").await?;
        let statement = Some(fair.fair_locking()?).into();
        fair.lock_keys(["b"]).await?;
        let writing = async |options| {
            let txn = client.begin_with(options).await?;
            write(txn.clone()).await.map(|()| txn)
        };
        let serializable = writing(TransactionOptions::serializable()).await?;
        serializable.get("a0").await?;
        Ok(Handles {
            token: serializable.commit_token()?.unwrap(),
            serializable,
            lock: client.locks().scan("a".."b").into_vec().await?.remove(0),
            snapshot: client.snapshot().await?,
            at: client.current_timestamp().await?,
            optimistic: writing(TransactionOptions::optimistic()).await?,
            two_phase: writing(two_phase()).await?,
            pipelined: writing(TransactionOptions::pipelined()).await?,
            atomic: raw.with_atomic(),
            timeout,
            network,
            client,
            raw,
            txn,
            fair,
            statement,
        })
    }

    fn without_statement(&self) -> &Transaction {
        drop(self.statement.take());
        &self.fair
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Cause {
    Pd,
    Stores,
    /// Another transaction holds `k`.
    Lock,
}

impl Cause {
    fn is_named_by(self, error: &Error) -> bool {
        let text = error.to_string();
        match self {
            Cause::Pd => text.contains("PD"),
            Cause::Stores => (1..=3).any(|id| text.contains(&format!("store {id}"))),
            Cause::Lock => text.contains("locked"),
        }
    }
}

/// A time that is longer than every default budget of a call.
fn outage_of(name: &str) -> Duration {
    match name.starts_with("Lock") || name.starts_with("Gc::run") {
        true => 240 * SECOND,
        false => 100 * SECOND,
    }
}

/// Runs a call during an outage, and returns its result and its time.
fn run((name, call): Row, cause: Cause, fault: Fault, timeout: Duration) -> (Result<()>, Duration) {
    let (mut run, mut config) = (long_run(&["c", "m"]), ProtocolConfig::default());
    config.txn.lock_timeout = LONG;
    if name.ends_with("ttl") {
        (run, config.keyspace) = (run.keyspace("shop"), Some("shop".into()));
    }
    let mut ended = None;
    run.run(async |sim| {
        let other = client_with(&sim, |it| *it = config.clone()).await?;
        let holder = other.begin_pessimistic().await?;
        let handles = Handles::new(&sim, timeout, config.clone()).await?;
        // The cached timestamp is outdated by then, and reads check the safe point.
        sim.sleep(3 * SECOND).await;
        match cause {
            Cause::Pd => handles.network.fail(None, fault),
            Cause::Stores => handles.network.set(move |_, store| store.map(|_| fault)),
            Cause::Lock => holder.put("k", "held").await?,
        }
        let (call, outage) = (
            pin!(timed(&sim, call(&handles))),
            pin!(sim.sleep(outage_of(name))),
        );
        let first = select(call, outage).await;
        handles.network.heal();
        drop(holder);
        ended = Some(match first {
            Either::Left((ended, _)) => ended,
            Either::Right((_, call)) => call.await,
        });
        Ok(())
    });
    match ended.expect("it has run") {
        // This is the response of the simulated PD.
        (Err(Error::Unsupported(_)), took) if name == "Pd::watch_gc_safe_points" => (Ok(()), took),
        ended => ended,
    }
}

/// The ways in which a call breaks the rule.
fn violations(row: Row) -> Vec<String> {
    let (name, mut found, mut has_waited) = (row.0, Vec::new(), false);
    let earlier_steps = WAY * if name.ends_with("in_batches") { 2 } else { 0 };
    for cause in [Cause::Pd, Cause::Stores, Cause::Lock] {
        let (result, took) = run(row, cause, Fault::Hang, SHORT);
        let is_right = match &result {
            // A round of GC has the timeout for each step, and so has a deletion in batches.
            _ if took > SHORT + earlier_steps && !name.starts_with("Gc::run") => false,
            Ok(()) => continue,
            Err(
                error @ (Error::DeadlineExceeded(_) | Error::Undetermined(_) | Error::Locked(_)),
            ) => took >= SHORT * 4 / 5 && cause.is_named_by(error),
            Err(_) => false,
        };
        has_waited = true;
        if !is_right {
            let result = result.map_err(|error| error.to_string());
            found.push(format!(
                "{name}, {cause:?}, short: {result:?} after {took:?}"
            ));
        }
        if let (Err(error), took) = run(row, cause, Fault::Refuse, LONG) {
            found.push(format!("{name}, {cause:?}, long: {error} after {took:?}"));
        }
    }
    found.extend((!has_waited).then(|| format!("{name} has waited for nothing")));
    found
}

fn check(calls: impl Iterator<Item = &'static Row>) {
    let found: Vec<_> = calls.copied().flat_map(violations).collect();
    assert!(found.is_empty(), "{}", found.join("\n"));
}

pub(super) fn a_call_tries_until_its_timeout_and_names_the_cause() {
    check(CALLS.iter().step_by(10));
}

#[cfg(test)]
mod tests {
    use super::{CALLS, check};

    #[test]
    fn a_call_tries_until_its_timeout_and_names_the_cause() {
        check(CALLS.iter().take(1));
    }
}

#[cfg(test)]
mod slow {
    use super::*;

    #[test]
    #[ignore = "slow: `just slow` runs it"]
    fn every_call_tries_until_its_timeout_and_names_the_cause() {
        check(CALLS.iter());
    }
}
