//! Turns the rows of one registration into changes. The table test is the specification.
//!
//! A commit row has no value above 255 bytes and no old value, so prewrites are kept until their
//! commit. During the scan, live rows are mixed into the scan's, and can't be distinguished from
//! them. A value is never guessed: if it is not known, the horizon falls, and the next pass scans
//! it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use tikv_proto::cdcpb::event::row::OpType;
use tikv_proto::cdcpb::event::{LogType, Row};

use super::change::{ChangeId, RowValues};
use super::changes::HeldChanges;
use super::planted;
use super::scope::FeedScope;
use crate::base::{Error, Key, KeyRange, Result, Timestamp, Value};
use crate::plant;

/// The most locks of a piece that a round checks for a missing rollback record.
const SUSPECTS_MAX: usize = 1_024;
/// The most keys that a search keeps. Async and one-phase commits have fewer.
const SEARCHED_MAX: usize = 16_384;

/// The progress of a registration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ScanPhase {
    /// Waits for the row `INITIALIZED`.
    Scanning,
    /// Waits for the check that GC has removed nothing from the scan.
    Checking,
    /// The registration's resolved timestamps advance its piece.
    Live,
}

/// The uncommitted writes of one registration.
#[derive(Debug)]
pub(super) struct RowMatcher {
    range: KeyRange,
    /// The timestamp up to which the changes are held or taken already.
    pub(super) from: Timestamp,
    pub(super) phase: ScanPhase,
    /// The highest resolved timestamp after the scan; zero before the first.
    pub(super) resolved: Timestamp,
    entries: BTreeMap<LockId, LockEntry>,
    /// Whether entries were dropped. A later prewrite of the scan could then be older than a
    /// dropped one.
    has_dropped: bool,
    search: Option<KeySearch>,
}

/// The search for the key of a missing lock.
#[derive(Debug)]
struct KeySearch {
    /// The start timestamp of the lock.
    start_ts: Timestamp,
    /// The keys that were committed at that timestamp.
    keys: BTreeSet<Key>,
}

/// The identity of a lock, ordered by transaction first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct LockId {
    start_ts: Timestamp,
    key: Key,
}

impl LockId {
    fn committed_at(self, commit_ts: Timestamp) -> ChangeId {
        ChangeId {
            commit_ts,
            start_ts: self.start_ts,
            key: self.key,
        }
    }
}

/// The rows of one lock.
#[derive(Debug, Default)]
struct LockEntry {
    prewrite: PrewriteState,
    /// The commit or rollback. It is applied after the scan, which may still bring the prewrite.
    end: Option<LockEnd>,
}

/// The end of a lock. If a lock has two ends, the greater end applies: a rollback record can follow
/// the commit of the same lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum LockEnd {
    Rollback,
    Commit(Timestamp),
}

#[derive(Debug, Default)]
enum PrewriteState {
    #[default]
    Missing,
    Known(RowValues),
    /// The scan and a live row differ, and their order is not known.
    InDoubt,
}

impl LockEntry {
    fn bytes(&self, key: &Key) -> usize {
        match &self.prewrite {
            PrewriteState::Known(values) => values.bytes(key),
            PrewriteState::Missing | PrewriteState::InDoubt => RowValues::default().bytes(key),
        }
    }
}

impl RowMatcher {
    pub(super) fn new(range: KeyRange, from: Timestamp, searched_ts: Option<Timestamp>) -> Self {
        RowMatcher {
            range,
            from,
            phase: ScanPhase::Scanning,
            resolved: Timestamp::ZERO,
            entries: BTreeMap::new(),
            has_dropped: false,
            search: searched_ts.map(|start_ts| KeySearch {
                start_ts,
                keys: BTreeSet::new(),
            }),
        }
    }

    /// Applies a row. Fails if it is a commit at or below the resolved timestamp, or has no
    /// operation.
    pub(super) fn on_row(
        &mut self,
        row: &Row,
        scope: &FeedScope,
        held: &mut HeldChanges,
    ) -> Result<()> {
        if row.r#type() == LogType::Initialized {
            self.on_initialized(held);
            return Ok(());
        }
        let Some(key) = scope.own_key(&row.key) else {
            return Ok(());
        };

        // The missing lock may be outside the range: a store ignores bounds without an end.
        if let Some(search) = &mut self.search
            && row.commit_ts == search.start_ts.as_u64()
            && search.keys.len() < SEARCHED_MAX
        {
            search.keys.insert(Key::from(key.to_vec()));
        }
        if !self.range.contains(key) {
            return Ok(());
        }

        // A slice would keep the whole message in memory.
        let lock = LockId {
            start_ts: row.start_ts.into(),
            key: Bytes::copy_from_slice(key).into(),
        };
        let commit_ts = Timestamp::from(row.commit_ts);
        match row.r#type() {
            LogType::Unknown | LogType::Initialized => {}
            LogType::Prewrite => self.on_prewrite(lock, values_of(row, scope)?, held),
            LogType::Rollback => self.on_end(lock, LockEnd::Rollback, held),
            LogType::Commit => {
                self.check_order(commit_ts)?;
                self.on_end(lock, LockEnd::Commit(commit_ts), held);
            }
            LogType::Committed => {
                self.check_order(commit_ts)?;
                if self.is_wanted(commit_ts, held) {
                    held.hold(lock.committed_at(commit_ts), values_of(row, scope)?);
                }
            }
        }
        Ok(())
    }

    /// The locks that the store may be tracking: the keys of each transaction.
    pub(super) fn suspects(&self) -> BTreeMap<Timestamp, BTreeSet<Key>> {
        let mut suspects = BTreeMap::<_, BTreeSet<_>>::new();
        for lock in self.entries.keys().take(SUSPECTS_MAX).cloned() {
            suspects.entry(lock.start_ts).or_default().insert(lock.key);
        }
        if let Some(search) = &self.search
            && search.start_ts == self.resolved
        {
            for key in search.keys.iter().cloned() {
                suspects.entry(search.start_ts).or_default().insert(key);
            }
        }
        suspects
    }

    /// Records that GC has removed nothing from the scan.
    pub(super) fn on_checked(&mut self) {
        self.phase = ScanPhase::Live;
    }

    /// Records a resolved timestamp. Returns whether it has risen.
    pub(super) fn on_resolved(&mut self, resolved: Timestamp) -> bool {
        let has_risen = self.phase != ScanPhase::Scanning && resolved > self.resolved;
        if has_risen {
            self.resolved = resolved;
        }
        has_risen
    }

    fn is_wanted(&self, commit_ts: Timestamp, held: &HeldChanges) -> bool {
        // Secondaries are committed late, also below `from`.
        self.from < commit_ts && commit_ts <= held.horizon()
    }

    fn check_order(&self, commit_ts: Timestamp) -> Result<()> {
        if self.from < commit_ts && commit_ts <= self.resolved {
            Err(Error::protocol(format!(
                "a commit at {commit_ts} came after the resolved timestamp {}; a writer uses commit \
                 timestamps that are not from this cluster's PD",
                self.resolved
            )))
        } else {
            Ok(())
        }
    }

    fn on_prewrite(&mut self, lock: LockId, new: RowValues, held: &mut HeldChanges) {
        let mut entry = self.remove(&lock, held);
        entry.prewrite = self.merge(entry.prewrite, new);
        self.insert(lock, entry, held);
    }

    /// The prewrite of a lock that is written again, by a heartbeat or a pipelined transaction.
    fn merge(&self, old: PrewriteState, new: RowValues) -> PrewriteState {
        plant!(FeedTrustsLastPrewrite => PrewriteState::Known(new));
        // After the scan, rows arrive in the order of their writes.
        if self.phase != ScanPhase::Scanning {
            return PrewriteState::Known(new);
        }
        let is_latest = match old {
            PrewriteState::Missing => !self.has_dropped,
            PrewriteState::Known(old) => old.value == new.value,
            PrewriteState::InDoubt => false,
        };
        if is_latest {
            PrewriteState::Known(new)
        } else {
            PrewriteState::InDoubt
        }
    }

    fn on_end(&mut self, lock: LockId, end: LockEnd, held: &mut HeldChanges) {
        let mut entry = self.remove(&lock, held);
        entry.end = entry.end.max(Some(end));
        match self.phase {
            ScanPhase::Scanning => self.insert(lock, entry, held),
            ScanPhase::Checking | ScanPhase::Live => self.finish(lock, entry, held),
        }
    }

    fn on_initialized(&mut self, held: &mut HeldChanges) {
        plant!(planted::drop_early_ends(&mut self.entries, |it| it.end = None));
        if self.phase != ScanPhase::Scanning {
            return;
        }
        self.phase = ScanPhase::Checking;
        for (lock, entry) in std::mem::take(&mut self.entries) {
            if entry.end.is_some() {
                held.prewrite_bytes -= entry.bytes(&lock.key);
                self.finish(lock, entry, held);
            } else {
                self.entries.insert(lock, entry);
            }
        }
    }

    /// Holds the change of an entry that is removed, if it has a commit. If the value is not known,
    /// lowers the horizon below the commit instead.
    fn finish(&self, lock: LockId, entry: LockEntry, held: &mut HeldChanges) {
        if let Some(LockEnd::Commit(commit_ts)) = entry.end
            && self.is_wanted(commit_ts, held)
        {
            match known_values(entry.prewrite) {
                Some(values) => held.hold(lock.committed_at(commit_ts), values),
                None => held.exclude_from(commit_ts),
            }
        }
    }

    /// Keeps an entry, and counts its memory. Drops the entry instead if memory is tight, or if its
    /// commit can only be above the horizon.
    fn insert(&mut self, lock: LockId, entry: LockEntry, held: &mut HeldChanges) {
        if held.is_memory_tight {
            self.discard(lock, entry.end, held);
        } else if lock.start_ts < held.horizon() {
            held.prewrite_bytes += entry.bytes(&lock.key);
            self.entries.insert(lock, entry);
        }
    }

    /// Leaves the commit of a lock to the next pass.
    fn discard(&mut self, lock: LockId, end: Option<LockEnd>, held: &mut HeldChanges) {
        let prewrite = PrewriteState::Missing;
        self.finish(lock, LockEntry { prewrite, end }, held);
        self.has_dropped = true;
    }

    fn remove(&mut self, lock: &LockId, held: &mut HeldChanges) -> LockEntry {
        let entry = self.entries.remove(lock);
        held.prewrite_bytes -= entry.as_ref().map_or(0, |entry| entry.bytes(&lock.key));
        entry.unwrap_or_default()
    }

    /// Drops the entries of some transactions, to free memory.
    fn drop_transactions(&mut self, dropped: &BTreeSet<Timestamp>, held: &mut HeldChanges) {
        for (lock, entry) in std::mem::take(&mut self.entries) {
            if dropped.contains(&lock.start_ts) {
                held.prewrite_bytes -= entry.bytes(&lock.key);
                self.discard(lock, entry.end, held);
            } else {
                self.entries.insert(lock, entry);
            }
        }
    }

    /// Ends the registration. Its changes stay held; the next scan brings the rest.
    pub(super) fn release(self, held: &mut HeldChanges) {
        let bytes = self.entries.iter().map(|(lock, it)| it.bytes(&lock.key));
        held.prewrite_bytes -= bytes.sum::<usize>();
    }
}

/// Drops the excess of prewrites, the largest transaction first.
pub(super) fn drop_prewrites(mut matchers: Vec<&mut RowMatcher>, held: &mut HeldChanges) {
    let mut sizes = BTreeMap::<Timestamp, usize>::new();
    for (lock, entry) in matchers.iter().flat_map(|it| &it.entries) {
        *sizes.entry(lock.start_ts).or_default() += entry.bytes(&lock.key);
    }
    let mut sizes = Vec::from_iter(sizes);
    sizes.sort_by_key(|(_, bytes)| Reverse(*bytes));

    let mut dropped = BTreeSet::new();
    let mut excess = held.prewrite_excess();
    for (start_ts, bytes) in sizes {
        if excess > 0 {
            dropped.insert(start_ts);
            excess = excess.saturating_sub(bytes);
        }
    }
    for matcher in &mut matchers {
        matcher.drop_transactions(&dropped, held);
    }
}

fn known_values(prewrite: PrewriteState) -> Option<RowValues> {
    plant!(FeedGuessesValue => Some(match prewrite {
        PrewriteState::Known(values) => values,
        _ => RowValues::default(),
    }));
    match prewrite {
        PrewriteState::Known(values) => Some(values),
        PrewriteState::Missing | PrewriteState::InDoubt => None,
    }
}

fn values_of(row: &Row, scope: &FeedScope) -> Result<RowValues> {
    let copy = |bytes: &Bytes| Value::from(Bytes::copy_from_slice(bytes));
    let value = match row.op_type() {
        OpType::Put => Some(copy(&row.value)),
        OpType::Delete => None,
        OpType::Unknown => {
            let message = format!("a change has the unknown operation {}", row.op_type);
            return Err(Error::protocol(message));
        }
    };
    let has_old_value = scope.old_values && !row.old_value.is_empty();
    let old_value = has_old_value.then(|| copy(&row.old_value));
    Ok(RowValues { value, old_value })
}
