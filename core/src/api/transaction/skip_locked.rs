//! Locks the rows of a `ScanForUpdate` that no other transaction holds, in rounds.
//!
//! A round tries only as many rows as are still wanted, so each row that stays locked is returned.
//! It locks them with one call. After a refusal, the next round has a call for each row, so that
//! workers on one queue cannot make each other fail forever. That round also lists the locks of the
//! following rows, and later rounds leave those out.

use std::collections::{BTreeSet, VecDeque};
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{Either, select};

use super::call::TxnCall;
use super::candidates::Candidates;
use crate::backoff::budget;
use crate::base::{BackoffKind, Error, Key, KvPair, Mutex, Result, Why, sorted_keys};
use crate::task::{join_all, until};
use crate::txn::buffer::merge::Overlay;
use crate::txn::pessimistic::{LockOptions, TxnLocks};
use crate::txn::snapshot::FRESH_COMMIT_BACKOFF;

/// The keys that the first request scans beyond those that are wanted, for rows that others hold.
pub(super) const SPARE_KEYS: usize = 32;
/// The most keys that are collected from small regions for one list of locks.
const LISTED_KEYS: usize = 256;
/// The number of deleted rows after which the keys are scanned again. Other workers may delete the
/// rows of a queue faster than this one can try them.
const DELETED_MAX: usize = 2;
/// The shortest wait for a list of locks after the lock calls of its round.
const LIST_WAIT_MIN: Duration = Duration::from_millis(10);

/// The state of one call across its rounds. A row is skipped only if it was locked during the call.
#[derive(Default)]
pub(super) struct SkipLockedState {
    /// The keys of the last list of locks.
    held: BTreeSet<Key>,
    /// Whether a lock call of the last round was refused.
    is_contended: bool,
    /// The rows that were found deleted since the keys were scanned.
    deleted: usize,
    /// The contended rounds since a list last had a lock.
    rounds_without_held: u32,
}

/// The result of trying a row.
enum RowOutcome {
    Locked(Bytes),
    /// Another transaction holds it.
    Refused,
    /// Another transaction has deleted it since the scan.
    Deleted,
    /// This transaction has deleted it.
    Hidden,
}

/// The candidates that one round tries.
#[derive(Debug, PartialEq)]
struct Chosen {
    keys: Vec<Key>,
    /// The number of candidates that the round uses up: these keys, and the held keys that were
    /// skipped to find them.
    passed: usize,
}

impl SkipLockedState {
    /// Tries the first candidates. Returns those that it has locked, `wanted` at most.
    pub(super) async fn round(
        &mut self,
        call: &TxnCall<'_>,
        locks: &TxnLocks,
        candidates: &mut Candidates,
        wanted: usize,
    ) -> Result<Vec<KvPair>> {
        if self.is_contended {
            candidates.add_arrived(call, LISTED_KEYS)?;
        }

        // It must be certain that the primary exists before other locks name it.
        let count = if locks.primary().is_some() { wanted } else { 1 };
        let Chosen { keys, passed } = choose(&candidates.keys, &self.held, count);
        let outcomes = if self.is_contended && !keys.is_empty() {
            let following = sorted_keys(candidates.keys.range(passed..).cloned().collect());
            self.try_and_list(call, locks, &keys, following, wanted)
                .await?
        } else if let Some(outcomes) = try_together(call, &keys).await? {
            outcomes
        } else {
            self.is_contended = true;
            return Ok(Vec::new());
        };
        candidates.keys.drain(..passed);
        if !keys.is_empty() {
            self.is_contended = outcomes.iter().any(|it| matches!(it, RowOutcome::Refused));
        }

        let mut rows = Vec::new();
        for (key, outcome) in keys.into_iter().zip(outcomes) {
            match outcome {
                RowOutcome::Locked(value) => rows.push(KvPair::new(key, value)),
                RowOutcome::Deleted => self.deleted += 1,
                RowOutcome::Refused | RowOutcome::Hidden => {}
            }
        }
        if self.deleted >= DELETED_MAX {
            self.deleted = 0;
            candidates.renew();
        }
        Ok(rows)
    }

    /// Tries each of `keys` with a call of its own, and lists the locks of the `following` keys.
    async fn try_and_list(
        &mut self,
        call: &TxnCall<'_>,
        locks: &TxnLocks,
        keys: &[Key],
        following: Vec<Key>,
        wanted: usize,
    ) -> Result<Vec<RowOutcome>> {
        // While the lists find no lock, they are requested at doubling intervals. A store refuses
        // such a request while it writes a commit.
        let is_due = self.rounds_without_held == 0 || self.rounds_without_held.is_power_of_two();
        self.rounds_without_held = self.rounds_without_held.saturating_add(1);
        if following.is_empty() || !is_due {
            return try_each(call, keys).await;
        }

        let io = call.io;
        let began = call.io.now();
        let held = Mutex::default();
        let mut step = call.step(budget::READ_MS);
        let listing = pin!(locks.list_held(&mut step, &following, &held));
        let outcomes = match select(pin!(try_each(call, keys)), listing).await {
            Either::Right(((), trying)) => trying.await?,
            Either::Left((result, listing)) => {
                let outcomes = result?;
                let locked = outcomes
                    .iter()
                    .filter(|it| matches!(it, RowOutcome::Locked(_)));
                if locked.count() < wanted {
                    // The wait for the list lasts about one more round trip. After a longer wait,
                    // the list would be no faster than a lock request for the next row.
                    let end = io.now() + io.now().since(began).max(LIST_WAIT_MIN);
                    let _ = until(io, Some(end), Why::Response, listing).await;
                }
                outcomes
            }
        };

        self.held = std::mem::take(&mut held.lock());
        if !self.held.is_empty() {
            self.rounds_without_held = 0;
        }
        Ok(outcomes)
    }
}

/// Chooses the first `count` keys that are not `held`, or all such keys if there are fewer.
fn choose(keys: &VecDeque<Key>, held: &BTreeSet<Key>, count: usize) -> Chosen {
    let mut chosen = Vec::new();
    let mut passed = 0;
    for key in keys {
        if chosen.len() == count {
            break;
        }
        passed += 1;
        if !held.contains(key) {
            chosen.push(key.clone());
        }
    }
    Chosen {
        keys: chosen,
        passed,
    }
}

/// Tries all rows with one lock call, unless the transaction has written one of them. Returns
/// `None` if that call was refused. The locks of a refused call are released.
async fn try_together(call: &TxnCall<'_>, keys: &[Key]) -> Result<Option<Vec<RowOutcome>>> {
    let is_unwritten =
        |key: &Key| matches!(call.txn.lock_buffer().lookup(key), Ok(Overlay::Unknown));
    if keys.len() < 2 || !keys.iter().all(is_unwritten) {
        return try_each(call, keys).await.map(Some);
    }
    let outcome_of = |value: Option<Bytes>| value.map_or(RowOutcome::Deleted, RowOutcome::Locked);
    match call.lock_and_read(keys, without_waiting(true)).await {
        Err(Error::Locked(_) | Error::WriteConflict(_)) => Ok(None),
        // `only_if_exists` on several keys needs a primary lock. The transaction had a primary when
        // the round began, but the earlier call that was locking it has failed since. A later call
        // may have chosen another primary by now. Any other refusal is repeated for a single key.
        Err(Error::InvalidArgument { .. }) => Ok(None),
        values => Ok(Some(values?.into_iter().map(outcome_of).collect())),
    }
}

async fn try_each(call: &TxnCall<'_>, keys: &[Key]) -> Result<Vec<RowOutcome>> {
    let results = join_all(keys.iter().map(|key| try_one(call, key))).await;
    results.into_iter().collect()
}

async fn try_one(call: &TxnCall<'_>, key: &Key) -> Result<RowOutcome> {
    let own = call.txn.lock_buffer().lookup(key)?;
    if own == Overlay::Deleted {
        return Ok(RowOutcome::Hidden);
    }
    // An own write needs its lock, whether the key has a stored value or not.
    let options = without_waiting(own == Overlay::Unknown);
    let services = &call.txn.inner.shared.read_services;
    let mut step = call.step(budget::READ_MS);
    loop {
        let lock = match call.lock_and_read(std::slice::from_ref(key), options).await {
            Err(Error::Locked(lock)) => lock,
            result => {
                let value = result?.pop().flatten();
                return Ok(value.map_or(RowOutcome::Deleted, RowOutcome::Locked));
            }
        };
        // The `commit` of a recent async commit may have returned, so its row is not skipped yet.
        let waits = lock.is_async_commit && services.awaits(call.io, lock.min_commit_ts);
        if !waits || !call.options.retries {
            return Ok(RowOutcome::Refused);
        }
        step.back_off_at_most(
            Some(FRESH_COMMIT_BACKOFF),
            BackoffKind::TxnLockFast,
            Error::Locked(lock),
        )
        .await?;
    }
}

fn without_waiting(only_if_exists: bool) -> LockOptions {
    LockOptions {
        skips_held: true,
        is_permanent: true,
        only_if_exists,
        ..LockOptions::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locked_keys_are_skipped_only_up_to_the_last_chosen_key() {
        let keys = |letters: &'static str| letters.bytes().map(|letter| Key::from([letter]));
        for (held, count, chosen, passed) in [
            ("", 2, "ab", 2),
            ("ac", 1, "b", 2),
            ("ac", 2, "bd", 4),
            ("ad", 3, "bc", 4),
            ("abcd", 1, "", 4),
        ] {
            let found = choose(&keys("abcd").collect(), &keys(held).collect(), count);
            let expected = Chosen {
                keys: keys(chosen).collect(),
                passed,
            };
            assert_eq!(found, expected, "{held} {count}");
        }
    }
}
