//! The simulated cluster of a case: its start, the client, and the state that is compared.

use std::sync::Arc;
use std::time::Duration;

use tikv_core::config::PageSizing;
use tikv_core::driver::Measure;
use tikv_core::{ProtocolConfig, TransactionClient, codec};
use tikv_mock::cluster::key::Key as StoredKey;
use tikv_mock::cluster::mvcc::lock::KeyLock;
use tikv_mock::cluster::mvcc::write_record::WriteKind;
use tikv_mock::sim::{Latency, SeededRun, Sim, Simulation};

use super::calls::*;
use super::convert::{SHORT_WAIT, key_of, val_of};
use crate::kit::{Record, Wrapper};

/// The time of a message in one direction.
pub(crate) const LATENCY: Duration = Duration::from_millis(1);
pub(crate) const TIMEOUT: Duration = Duration::from_millis(1_500);
pub(crate) const LOCK_TTL: Duration = Duration::from_secs(40);

/// A cluster without faults.
pub(crate) fn simulation(setup: &Setup) -> SeededRun {
    let version = match setup.version {
        Version::Master => "master",
        Version::V8_5_7 => "8.5.7",
        Version::V8_5_0 => "8.5.0",
    };
    let borders = setup.borders.iter();
    Simulation::seed(1)
        .start_without_faults()
        .server_version(version)
        .split_keys(borders.map(|key| codec::encode(&key_of(*key))))
        .configure(|config| {
            (config.stores, config.pd_members) = (3, 1);
            config.regions = setup.borders.len() as u64 + 1;
            config.call_deadline_after_faults = Duration::from_secs(3600);
            (config.batch_commands, config.in_order_delivery) = (false, true);
            config.latency = Latency {
                min: LATENCY,
                typical: LATENCY,
                slow: 0,
                max: LATENCY,
            };
        })
}

pub(crate) fn config(setup: &Setup) -> ProtocolConfig {
    let mut config = ProtocolConfig::default();
    config.timeout = Some(TIMEOUT);
    // Nothing changes in the stores, and each reload makes a case slower.
    config.stores.refresh_interval = Duration::from_secs(3600);
    config.requests.page_size = setup.page_size;
    let sizings = [
        PageSizing::default(),
        PageSizing::ByBytes,
        PageSizing::Doubling,
        PageSizing::Fixed,
    ];
    config.requests.page_sizing = sizings[setup.page_sizing];
    // The encoding adds a byte to every eight, and at least one byte of padding.
    config.requests.max_key_bytes = (KEY_BYTES_MAX + 1) / 8 * 9;
    (config.txn.max_entry_bytes, config.txn.max_bytes) = (ENTRY_BYTES_MAX, setup.max_bytes);
    (config.txn.lock_ttl, config.txn.lock_timeout) = (LOCK_TTL, SHORT_WAIT);
    if setup.has_short_queue {
        config.requests.max_queued_bytes = 1;
    }
    if setup.flushes_early {
        (config.txn.flush_min_keys, config.txn.flush_min_bytes) = (FLUSH_KEYS, 0);
    }
    if setup.sends_single_keys {
        config.txn.commit_batch_bytes = 1;
    }
    config
}

pub(crate) async fn connect(sim: &Sim, setup: &Setup) -> (TransactionClient, Counting) {
    let calls = Record::default();
    let counted = calls.clone();
    let driver = Wrapper::new(Arc::new(sim.driver())).with_metrics();
    let driver = Arc::new(driver.on_measure(move |measure| {
        if let Measure::CallEnded(ended) = measure {
            let call = match ended.call {
                "reverse_scan" => "scan",
                call => call,
            };
            counted.push((call, ended.result.name()));
        }
    }));
    let client = TransactionClient::connect_on(driver.clone(), sim.pd_endpoints(), config(setup));
    let client = client.await.unwrap();
    let counting = Counting {
        calls,
        _driver: driver,
    };
    counting.take();
    (client, counting)
}

/// Reads the locks, the data and the records from the stores, without a request.
pub(crate) fn inspect(sim: &Sim) -> (Settled, Records) {
    let (mut settled, mut records) = (Settled::default(), Records::default());
    sim.with_cluster(|cluster, _| {
        for key in KEYS {
            let stored = StoredKey::encode(&key_of(key));
            let mut add = |start, kind| _ = settled.locks.insert((key, start, kind));
            let regions = cluster.regions().iter();
            for lock in regions.filter_map(|region| region.memory_locks.get(&stored)) {
                add(lock.start_ts, LockKind::Exclusive);
            }
            match cluster.engine().lock(&stored) {
                Some(KeyLock::Exclusive(lock)) if lock.is_pessimistic() => {
                    add(lock.start_ts, LockKind::Exclusive);
                }
                Some(KeyLock::Exclusive(lock)) => add(lock.start_ts, LockKind::Written),
                Some(KeyLock::Shared(shared)) => {
                    (shared.members.keys()).for_each(|start| add(*start, LockKind::Shared));
                }
                None => {}
            }
            let (history, mut newest) = (cluster.engine().history(&stored), None);
            for (ts, record) in history.into_iter().flat_map(|it| it.from(u64::MAX)) {
                if record.kind == WriteKind::Rollback {
                    records.rollbacks.entry(key).or_insert(ts);
                    continue;
                }
                records.newest.entry(key).or_insert(ts);
                records.commits.insert(record.start_ts, ts);
                newest = newest.or(Some(record).filter(|it| it.kind != WriteKind::Lock));
            }
            if let Some(record) = newest.filter(|it| it.kind == WriteKind::Put) {
                // Values as short as these are stored in their record.
                let value = record.short_value.as_deref().unwrap_or_default();
                settled.data.push((key, val_of(value)));
            }
        }
    });
    (settled, records)
}

/// A committed value or deletion.
#[derive(Debug)]
pub(crate) struct Stored {
    pub(crate) key: Key,
    pub(crate) start_ts: u64,
    pub(crate) commit_ts: u64,
    pub(crate) value: Option<Val>,
}

/// Reads all committed values and deletions from the stores, without a request.
pub(crate) fn stored(sim: &Sim) -> Vec<Stored> {
    let mut all = Vec::new();
    sim.with_cluster(|cluster, _| {
        for key in KEYS {
            let history = cluster.engine().history(&StoredKey::encode(&key_of(key)));
            for (commit_ts, record) in history.into_iter().flat_map(|it| it.from(u64::MAX)) {
                let value = match record.kind {
                    WriteKind::Put => {
                        Some(val_of(record.short_value.as_deref().unwrap_or_default()))
                    }
                    WriteKind::Delete => None,
                    _ => continue,
                };
                all.push(Stored {
                    key,
                    start_ts: record.start_ts,
                    commit_ts,
                    value,
                });
            }
        }
    });
    all
}

/// The calls that the metric `calls_total` counts.
pub(crate) struct Counting {
    calls: Record<(&'static str, &'static str)>,
    /// Keeps the background work running when the client is dropped.
    _driver: Arc<Wrapper>,
}

impl Counting {
    /// Takes the type and result of the calls so far. Omits the pages of scans, whose number is
    /// unspecified.
    pub(crate) fn take(&self) -> Vec<(&'static str, &'static str)> {
        let mut calls = self.calls.take();
        calls.retain(|call| !matches!(call, ("scan", "ok" | "dropped")));
        calls.sort_unstable();
        calls
    }
}
