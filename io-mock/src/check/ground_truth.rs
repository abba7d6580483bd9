//! The ground truth: everything that was written to the cluster, whatever clients reported.

use std::collections::BTreeMap;

use bytes::Bytes;
use tikv_core::driver::Instant;
use tikv_core::{Key, KeyRange, Timestamp, Value};

use crate::cluster::mvcc::lock::{KeyLock, LockKind};
use crate::cluster::mvcc::write_record::WriteKind;
use crate::cluster::{self, ClusterState};

/// Everything that was written to the cluster.
#[derive(Clone, Debug, Default)]
pub struct GroundTruth {
    /// Committed versions of each key, oldest first.
    versions: BTreeMap<Key, Vec<Version>>,
    /// The writes of each transaction, by start timestamp.
    by_start: BTreeMap<Timestamp, Vec<(Key, Timestamp)>>,
    /// The locks at the end of the run.
    pub locks: Vec<LeftoverLock>,
    /// The raw writes of each key, in the order in which they were applied.
    raw: BTreeMap<Key, Vec<RawWrite>>,
}

/// One committed version of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Version {
    /// The start timestamp of the transaction.
    pub start_ts: Timestamp,
    /// The commit timestamp.
    pub commit_ts: Timestamp,
    /// What it wrote.
    pub what: VersionKind,
}

/// The kind of a version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VersionKind {
    /// A value.
    Put(Value),
    /// A deletion.
    Delete,
    /// A lock without a write.
    Lock,
}

/// A lock at the end of the run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeftoverLock {
    /// The key.
    pub key: Key,
    /// The start timestamp of its transaction.
    pub start_ts: Timestamp,
    /// The TTL, counted from the start of the transaction.
    pub ttl_ms: u64,
    /// Whether reads wait for it. If its client is gone, only writers resolve the others.
    pub blocks_reads: bool,
}

/// A raw write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RawWrite {
    /// When it was applied.
    pub at: Instant,
    /// The value; `None` for a deletion.
    pub value: Option<Value>,
}

impl GroundTruth {
    /// Reads the ground truth of a cluster.
    pub fn of(cluster: &ClusterState) -> Self {
        let mut truth = GroundTruth::default();
        for applied in cluster.applied_writes() {
            let record = &applied.record;
            let what = match record.kind {
                WriteKind::Put => VersionKind::Put(match &record.short_value {
                    Some(value) => value.clone().into(),
                    None => long_value(cluster, &applied.key, record.start_ts).into(),
                }),
                WriteKind::Delete => VersionKind::Delete,
                WriteKind::Lock => VersionKind::Lock,
                WriteKind::Rollback => continue,
            };
            let (start_ts, commit_ts) = (record.start_ts.into(), applied.commit_ts.into());
            let key = applied.key.decode().into();
            truth.insert(
                key,
                Version {
                    start_ts,
                    commit_ts,
                    what,
                },
            );
        }
        truth.locks = GroundTruth::locks_of(cluster);
        truth
    }

    /// The locks that a cluster has now.
    pub(crate) fn locks_of(cluster: &ClusterState) -> Vec<LeftoverLock> {
        let (mut locks, everything) = (Vec::new(), Bytes::new());
        for (key, lock) in cluster.engine().locks(&everything, &everything) {
            let key: Key = key.decode().into();
            let mut left = |start_ts: u64, ttl_ms, blocks_reads| {
                locks.push(LeftoverLock {
                    key: key.clone(),
                    start_ts: start_ts.into(),
                    ttl_ms,
                    blocks_reads,
                });
            };
            match lock {
                KeyLock::Exclusive(lock) => {
                    let is_ignored = matches!(lock.kind, LockKind::Lock | LockKind::Pessimistic);
                    left(lock.start_ts, lock.ttl, !is_ignored);
                }
                KeyLock::Shared(shared) => {
                    shared
                        .members
                        .values()
                        .for_each(|lock| left(lock.start_ts, lock.ttl, false));
                }
            }
        }
        locks
    }

    /// Adds a version, unless it is known already.
    pub fn insert(&mut self, key: Key, version: Version) {
        let versions = self.versions.entry(key.clone()).or_default();
        let at = versions.partition_point(|other| other.commit_ts < version.commit_ts);
        // TiKV writes a record again to mark a rollback on it.
        if versions.get(at).is_some_and(|other| *other == version) {
            return;
        }
        let commits = self.by_start.entry(version.start_ts).or_default();
        commits.push((key, version.commit_ts));
        versions.insert(at, version);
    }

    /// Adds a raw write, in the order in which they were applied.
    pub fn insert_raw(&mut self, key: Key, write: RawWrite) {
        self.raw.entry(key).or_default().push(write);
    }

    /// The versions of each key, oldest first.
    pub fn keys(&self) -> impl Iterator<Item = (&Key, &[Version])> {
        self.versions
            .iter()
            .map(|(key, versions)| (key, versions.as_slice()))
    }

    /// The versions of one key, oldest first.
    pub fn versions(&self, key: &Key) -> &[Version] {
        self.versions.get(key).map_or(&[], Vec::as_slice)
    }

    /// The keys and commit timestamps that the transaction with this start timestamp has written.
    pub fn commits(&self, start_ts: Timestamp) -> &[(Key, Timestamp)] {
        self.by_start.get(&start_ts).map_or(&[], Vec::as_slice)
    }

    /// The number of transactions that have committed a write.
    pub fn committed(&self) -> u64 {
        self.by_start.len() as u64
    }

    /// The value of a key at a timestamp.
    pub fn value(&self, key: &Key, ts: Timestamp) -> Option<&Value> {
        value(self.versions(key), ts)
    }

    /// The rows of a range at a timestamp, in order.
    pub fn rows(&self, range: &KeyRange, ts: Timestamp) -> impl Iterator<Item = (&Key, &Value)> {
        self.versions
            .range(range.start().clone()..)
            .take_while(|(key, _)| range.contains(key))
            .filter_map(move |(key, versions)| Some((key, value(versions, ts)?)))
    }

    /// The raw writes of a key, in the order in which they were applied.
    pub fn raw_writes(&self, key: &Key) -> &[RawWrite] {
        self.raw.get(key).map_or(&[], Vec::as_slice)
    }
}

fn value(versions: &[Version], ts: Timestamp) -> Option<&Value> {
    let newest = versions
        .iter()
        .rev()
        .filter(|version| version.commit_ts <= ts)
        .find(|version| version.what != VersionKind::Lock)?;
    match &newest.what {
        VersionKind::Put(value) => Some(value),
        VersionKind::Delete | VersionKind::Lock => None,
    }
}

/// A value that is too long for its write record; empty if its range was deleted.
fn long_value(cluster: &ClusterState, key: &cluster::key::Key, start_ts: u64) -> Bytes {
    let history = cluster.engine().history(key);
    history
        .and_then(|history| history.value(start_ts))
        .cloned()
        .unwrap_or_default()
}

#[cfg(test)]
pub(super) fn put(key: &str, start: u64, commit: u64, value: &str) -> (Key, Version) {
    let what = VersionKind::Put(value.into());
    (
        key.into(),
        Version {
            start_ts: start.into(),
            commit_ts: commit.into(),
            what,
        },
    )
}

#[cfg(test)]
pub(super) fn truth(versions: impl IntoIterator<Item = (Key, Version)>) -> GroundTruth {
    let mut truth = GroundTruth::default();
    versions
        .into_iter()
        .for_each(|(key, version)| truth.insert(key, version));
    truth
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_sees_the_newest_version_that_is_not_too_new() {
        let lock = (
            "a".into(),
            Version {
                start_ts: 21.into(),
                commit_ts: 22.into(),
                what: VersionKind::Lock,
            },
        );
        let delete = (
            "a".into(),
            Version {
                start_ts: 31.into(),
                commit_ts: 32.into(),
                what: VersionKind::Delete,
            },
        );
        let truth = truth([put("a", 11, 12, "x"), delete, lock, put("b", 5, 6, "y")]);
        let at = |ts: u64| {
            truth
                .value(&"a".into(), ts.into())
                .map(|value| value.as_ref().to_vec())
        };
        assert_eq!(at(11), None);
        assert_eq!(at(12).as_deref(), Some(&b"x"[..]));
        assert_eq!(at(31).as_deref(), Some(&b"x"[..]));
        assert_eq!(at(32), None);
        let rows = truth.rows(&KeyRange::all(), 40.into()).count();
        assert_eq!(rows, 1);
        assert_eq!(truth.commits(11.into()), [(Key::from("a"), 12.into())]);
    }
}
