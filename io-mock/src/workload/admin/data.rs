//! The data of a run, and the checks that only those parts of it were changed that a call has
//! named.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use tikv_core::{Key, KeyMode, KeyRange, Keyspace, Timestamp, Value, codec};

use crate::by_key;
use crate::check::{CheckResult, Violation};
use crate::cluster::ClusterState;
use crate::cluster::mvcc::engine::{ColumnFamily, RawValue};
use crate::sim::{Sim, SimRng};
use crate::workload::calls::set;

/// The keyspace of the clients.
pub(super) const OWN: &str = "shop";
/// A keyspace with the same keys, which no client uses.
pub(super) const OTHER: &str = "bank";
pub(super) const CLIENTS_MAX: u32 = 3;
/// The number of keys in a [`Table`].
const KEYS: u64 = 10;

/// The kinds of data in a cluster. Without keyspaces there can be only one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Layout {
    Keyspaces,
    OnlyRaw,
    OnlyTransactions,
}

impl Layout {
    pub(super) fn of(seed: u64) -> Self {
        match SimRng::stream(seed, "layout").below(6) {
            0 => Layout::OnlyRaw,
            1 => Layout::OnlyTransactions,
            _ => Layout::Keyspaces,
        }
    }

    pub(super) fn has_raw(self) -> bool {
        self != Layout::OnlyTransactions
    }

    pub(super) fn has_transactions(self) -> bool {
        self != Layout::OnlyRaw
    }
}

/// Keys with a common prefix: a name and the number of the client that changes them. No client has
/// the number 0.
#[derive(Clone, Copy, Debug)]
pub(super) struct Table(pub(super) &'static str, pub(super) u32);

impl Table {
    /// Rows of transactions that never change.
    pub(super) const CONSTANT: Table = Table("row", 0);

    pub(super) fn key(self, number: u64) -> Key {
        Key::from(format!("{}/{}/{number}", self.0, self.1))
    }

    pub(super) fn keys(self) -> impl Iterator<Item = Key> {
        (0..KEYS).map(move |number| self.key(number))
    }

    pub(super) fn range(self) -> KeyRange {
        KeyRange::prefix(format!("{}/{}/", self.0, self.1))
    }

    pub(super) fn some_key(self, rng: &mut SimRng) -> Key {
        self.key(rng.below(KEYS))
    }

    /// At least one key. Some may be there twice.
    pub(super) fn some_keys(self, rng: &mut SimRng) -> Vec<Key> {
        let count = rng.range(1..=KEYS);
        (0..count).map(|_| self.some_key(rng)).collect()
    }

    /// A range that is not empty.
    pub(super) fn some_range(self, rng: &mut SimRng) -> KeyRange {
        let (one, other) = (self.some_key(rng), self.some_key(rng));
        let (first, last) = (one.clone().min(other.clone()), one.max(other));
        match rng.below(4) {
            0 => self.range(),
            1 | 2 if first < last => (first..last).into(),
            _ => (first..=last).into(),
        }
    }
}

/// The shared state of the clients of a run.
pub(super) struct Data {
    pub(super) sim: Sim,
    pub(super) layout: Layout,
    keyspace: Option<Keyspace>,
    /// Both safe points of GC. They are below all commits.
    pub(super) safe_point: Timestamp,
    /// The values of [`Table::CONSTANT`], with their commit timestamps.
    pub(super) constant: BTreeMap<Key, (Bytes, Timestamp)>,
    /// The number of raw writes before the clients began.
    first_raw_writes: usize,
    state: Mutex<State>,
}

/// Keys are here as stores have them, with the prefix of their keyspace.
#[derive(Default)]
pub(super) struct State {
    /// The values of transactions that no call was asked to delete.
    kept: BTreeMap<Key, Bytes>,
    /// The raw values that belong to no client.
    kept_raw: BTreeMap<Key, Bytes>,
    /// The raw writes that calls have asked for; `None` is a deletion.
    pub(super) requested: BTreeSet<(Key, Option<Value>)>,
    /// The ids that PD has allocated.
    pub(super) ids: BTreeSet<u64>,
}

impl Data {
    /// Writes the data and splits the regions, before faults begin.
    pub(super) async fn write(sim: &Sim) -> Result<Self, Violation> {
        let layout = Layout::of(sim.config().seed);
        let safe_point = sim.with_cluster(|cluster, now_ms| {
            let pd = cluster.pd_mut();
            let now = pd.next_tso(now_ms);
            pd.advance_safe_points(now_ms, now)
        });
        let safe_point = safe_point.map_err(|text| Violation::new("the application failed", text));
        let mut data = Data {
            sim: sim.clone(),
            layout,
            keyspace: sim.client_config().keyspace,
            safe_point: safe_point?.into(),
            constant: BTreeMap::new(),
            first_raw_writes: 0,
            state: Mutex::default(),
        };
        let mut clusters = vec![sim.cluster().clone()];
        if layout == Layout::Keyspaces {
            clusters.push(sim.cluster().in_keyspace(OTHER));
        }
        for (index, cluster) in clusters.iter().enumerate() {
            let config = cluster.client_config();
            let keyspace = config.keyspace.as_ref();
            if layout.has_transactions() {
                let tables = (0..=CLIENTS_MAX).map(|client| Table("row", client));
                for (key, value) in tables.flat_map(first_rows) {
                    cluster.put(key.clone(), value.clone());
                    let stored = stored(keyspace, KeyMode::Txn, &key);
                    data.state().kept.insert(stored, value);
                }
            }
            if layout.has_raw() {
                // In the own keyspace, only the tables on both sides of those of the clients.
                let unused = |client: &u32| index > 0 || !(1..=CLIENTS_MAX).contains(client);
                let tables = (0..=CLIENTS_MAX + 1).filter(unused);
                let rows = tables.flat_map(|client| first_rows(Table("raw", client)));
                let rows: Vec<(Key, Bytes)> = rows.collect();
                cluster.raw_client().await?.batch_put(rows.clone()).await?;
                for (key, value) in rows {
                    let stored = stored(keyspace, KeyMode::Raw, &key);
                    data.state().kept_raw.insert(stored, value);
                }
            }
        }
        let truth = sim.ground_truth();
        for (key, value) in first_rows(Table::CONSTANT) {
            if let [version] = truth.versions(&data.stored(KeyMode::Txn, &key)) {
                data.constant.insert(key, (value, version.commit_ts));
            }
        }
        data.first_raw_writes = sim.raw_write_count();
        data.split().await?;
        Ok(data)
    }

    /// Gives most tables several regions, all on one store or scattered.
    async fn split(&self) -> CheckResult {
        let rng = &mut self.sim.rng("regions of admin");
        let count = self.sim.config().regions;
        let mut keys = |names: &[&'static str]| -> Vec<Key> {
            let mut draw = || {
                let client = rng.range(0..=CLIENTS_MAX.into()) as u32;
                Table(names[rng.index(names.len())], client).some_key(rng)
            };
            (0..count).map(|_| draw()).collect()
        };
        let mut splits = Vec::new();
        if self.layout.has_raw() {
            let regions = self.sim.raw_client().await?.regions();
            splits.push(regions.split_at(keys(&["raw"])));
        }
        if self.layout.has_transactions() {
            let regions = self.sim.client().await?.regions();
            splits.push(regions.split_at(keys(&["row", "row", "job"])));
        }
        for split in splits {
            match rng.bool() {
                true => set!(self.sim, split.scatter()).await?,
                false => split.await?,
            };
        }
        Ok(())
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The values of keys of [`Table::CONSTANT`].
    pub(super) fn constant_values(&self, keys: &[Key]) -> Vec<Option<Bytes>> {
        let value = |key| self.constant.get(key).map(|(value, _)| value.clone());
        keys.iter().map(value).collect()
    }

    /// A key of the clients as stores have it.
    pub(super) fn stored(&self, mode: KeyMode, key: &Key) -> Key {
        stored(self.keyspace.as_ref(), mode, key)
    }

    /// A key of the clients as the bound of a region.
    pub(super) fn bound(&self, mode: KeyMode, key: &Key) -> Bytes {
        self.encoded(&self.stored(mode, key))
    }

    fn encoded(&self, stored: &Key) -> Bytes {
        match self.layout {
            Layout::OnlyRaw => stored.as_bytes().clone(),
            Layout::Keyspaces | Layout::OnlyTransactions => codec::encode(stored),
        }
    }

    /// The raw value of a stored key, which may have expired.
    pub(super) fn raw<'a>(&self, cluster: &'a ClusterState, stored: &Key) -> Option<&'a RawValue> {
        let engine = cluster.engine();
        let found = engine.raw(ColumnFamily::Default, &self.encoded(stored));
        found.filter(|value| !value.deleted)
    }

    /// Notes that the rows of the clients in a range are about to be deleted, and returns their
    /// keys.
    pub(super) fn give_up(&self, range: &KeyRange) -> Vec<Key> {
        let keys = (0..=CLIENTS_MAX).flat_map(|client| Table("row", client).keys());
        let keys: Vec<Key> = keys.filter(|key| range.contains(key)).collect();
        for key in &keys {
            self.state().kept.remove(&self.stored(KeyMode::Txn, key));
        }
        keys
    }

    /// Checks that all data is there that no call was asked to delete.
    pub(super) fn check_kept(&self) -> CheckResult {
        let state = self.state();
        let lost = self.sim.with_cluster(|cluster, _| {
            let mut rows = state.kept.iter();
            let row = rows.find(|(key, value)| by_key::get(cluster, key).as_ref() != Some(value));
            let mut raw = state.kept_raw.iter();
            row.or_else(|| {
                raw.find(|(key, value)| self.raw(cluster, key).map(|it| &it.value) != Some(value))
            })
        });
        lost.map_or(Ok(()), |(key, _)| {
            let detail = format!("{key:?} has lost its value, although no call has named it");
            Err(Violation::new("other data deleted", detail))
        })
    }

    /// Checks that a call has asked for each raw write that was applied.
    pub(super) fn check_raw_writes(&self) -> CheckResult {
        let state = self.state();
        let mut writes = self.sim.raw_writes_after(self.first_raw_writes).into_iter();
        let unknown = writes.find(|write| !state.requested.contains(write));
        unknown.map_or(Ok(()), |(key, value)| {
            let detail = format!("{key:?} was set to {value:?}, although no call has asked for it");
            Err(Violation::new("other data deleted", detail))
        })
    }
}

/// The rows of a table at the start. One key has no value, and one an empty value.
fn first_rows(table: Table) -> impl Iterator<Item = (Key, Bytes)> {
    let row = |(number, key): (usize, Key)| match number {
        3 => None,
        6 => Some((key, Bytes::new())),
        _ => Some((key, number.to_string().into())),
    };
    table.keys().enumerate().filter_map(row)
}

fn stored(keyspace: Option<&Keyspace>, mode: KeyMode, key: &Key) -> Key {
    match keyspace.and_then(|keyspace| keyspace.range(mode)) {
        Some(range) => [range.start(), &**key].concat().into(),
        None => key.clone(),
    }
}
