//! The locks of one statement, which is run again if it has read old versions. No I/O.
//!
//! An attempt begins with the locks of the previous attempt, and takes over the locks that it
//! requests. The other locks are released when the attempt ends. (client-go:
//! `aggressiveLockingContext`)

use std::collections::{BTreeMap, BTreeSet};

use super::plan::{LockOptions, LockedKey};
use super::response::LockedValue;
use crate::base::{Instant, Key, Timestamp};
use crate::plant;
use crate::txn::buffer::KeyFlags;

/// A statement, and the locks that it has taken one key at a time.
#[derive(Debug, Default)]
pub(super) struct Statement {
    /// The timestamp at which the attempt reads.
    pub(super) read_ts: Timestamp,
    /// Whether there was a previous attempt.
    pub(super) is_retried: bool,
    /// Whether the caller has finished or dropped the statement.
    is_dropped: bool,
    /// The number of dropped statements whose locks are still to be released. The next statement
    /// may have begun since.
    cancellations: u32,
    /// The newest commit that this attempt has not read, among the keys that stay locked until the
    /// transaction ends.
    pub(super) conflict_ts: Timestamp,
    /// The locks of this attempt.
    current: BTreeMap<Key, Held>,
    /// Locks of the previous attempt that this one has not requested.
    previous: BTreeMap<Key, Held>,
}

/// A lock of a statement.
#[derive(Clone, Debug)]
pub(super) struct Held {
    /// The state of the key when it was locked.
    pub(super) locked: LockedValue,
    /// The primary that the lock names.
    pub(super) primary: Key,
    /// The send time of the lock's request. The lock lives for the lock TTL from then on.
    pub(super) sent_at: Instant,
    /// Whether the lock stays until the transaction ends.
    pub(super) is_permanent: bool,
    /// Whether a later attempt may have given the lock another `for_update_ts` and primary.
    pub(super) is_rewritten: bool,
}

/// The outcome of an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ending {
    /// The statement is run again, and reads at this timestamp.
    Retry(Timestamp),
    /// The statement has succeeded.
    Finish,
    /// The statement has failed.
    Cancel,
}

impl Ending {
    /// Whether the conflicts of permanent locks carry over to the next statement.
    fn keeps_conflicts(self) -> bool {
        plant!(ForgetKeptConflicts => false);
        self == Ending::Cancel
    }
}

/// The locks of an ended attempt, except for those that the next attempt may take over.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Settled {
    /// The keys that stay locked, and whether each has a value.
    pub(super) kept: BTreeMap<Key, bool>,
    /// The keys whose locks are to be removed.
    pub(super) released: BTreeSet<Key>,
}

impl Held {
    pub(super) fn new(locked: LockedValue, primary: Key, sent_at: Instant) -> Self {
        Held {
            locked,
            primary,
            sent_at,
            is_permanent: false,
            is_rewritten: false,
        }
    }

    /// Whether the known state of the key is all that a call with these options needs.
    fn satisfies(&self, options: &LockOptions) -> bool {
        if self.locked.exists {
            let lacks_value = options.return_values && self.locked.value.is_none();
            !options.must_not_exist && !lacks_value
        } else {
            !options.only_if_exists
        }
    }

    /// The flags that the key would have if the transaction had locked it.
    pub(super) fn flags(&self) -> KeyFlags {
        if self.locked.exists {
            KeyFlags::LOCKED.union(KeyFlags::LOCKED_VALUE_EXISTS)
        } else {
            KeyFlags::LOCKED
        }
    }
}

impl Statement {
    /// Begins the first attempt.
    pub(super) fn begin(&mut self, read_ts: Timestamp) {
        self.read_ts = read_ts;
        self.is_retried = false;
        self.is_dropped = false;
        self.clear_conflict_if_read();
    }

    /// Notes that the caller has dropped the statement. Its locks stay until [`Ending::Cancel`].
    pub(super) fn on_drop(&mut self) {
        self.is_dropped = true;
        self.cancellations += 1;
    }

    pub(super) fn is_dropped(&self) -> bool {
        self.is_dropped
    }

    /// Whether the locks belong to a dropped statement, and are about to be released.
    pub(super) fn is_cancelling(&self) -> bool {
        self.cancellations > 0
    }

    /// Clears `conflict_ts` if the attempt reads that commit.
    fn clear_conflict_if_read(&mut self) {
        if self.conflict_ts <= self.read_ts {
            self.conflict_ts = Timestamp::ZERO;
        }
    }

    /// This attempt's lock of `key`.
    pub(super) fn current(&self, key: &Key) -> Option<&Held> {
        self.current.get(key)
    }

    /// As [`current`](Self::current). A dropped statement's lock only counts for a call that has
    /// its permit, and so comes before the release.
    pub(super) fn lock_for_call(&self, key: &Key, has_permit: bool) -> Option<&Held> {
        if self.is_cancelling() && !has_permit {
            return None;
        }
        self.current(key)
    }

    /// Whether this attempt has locked anything.
    pub(super) fn has_locks(&self) -> bool {
        !self.current.is_empty()
    }

    /// Whether a key is still locked for the previous attempt.
    pub(super) fn was_locked(&self, key: &Key) -> bool {
        self.previous.contains_key(key)
    }

    /// Every key that is locked.
    pub(super) fn keys(&self) -> impl Iterator<Item = &Key> {
        self.current.keys().chain(self.previous.keys())
    }

    /// The number of locked keys.
    pub(super) fn len(&self) -> usize {
        self.current.len() + self.previous.len()
    }

    /// Notes a lock of this attempt.
    pub(super) fn add(&mut self, key: Key, held: Held) {
        self.previous.remove(&key);
        self.current.insert(key, held);
    }

    /// Removes a key from the locks of the previous attempt. Returns whether that attempt had
    /// locked the key.
    pub(super) fn remove_previous(&mut self, key: &Key) -> bool {
        self.previous.remove(key).is_some()
    }

    /// Notes a request with `only_if_exists`. If the previous attempt has locked the key, TiKV
    /// rewrites the lock even if it reports the key as absent.
    pub(super) fn note_rewritten(&mut self, key: &Key) {
        if let Some(held) = self.previous.get_mut(key) {
            held.is_rewritten = true;
        }
    }

    /// Notes that the transaction keeps the lock of a key, whichever attempt has taken it.
    pub(super) fn keep(&mut self, key: &Key) {
        self.previous.remove(key);
        if let Some(held) = self.current.get_mut(key) {
            held.is_permanent = true;
        }
    }

    /// Takes over a lock from the previous attempt, without a request. Returns `None` if the lock
    /// has to be requested again: it names another primary, was rewritten or may have expired, or
    /// the known state of the key does not satisfy `options`.
    pub(super) fn take_over(
        &mut self,
        key: &Key,
        primary: &Key,
        options: &LockOptions,
        is_expired: impl Fn(Instant) -> bool,
    ) -> Option<LockedKey> {
        let held = self.previous.get(key)?;
        let is_intact = held.primary == *primary && !held.is_rewritten && !is_expired(held.sent_at);
        if !is_intact || !held.satisfies(options) {
            return None;
        }

        let mut held = self.previous.remove(key)?;
        // This attempt reads the commit that was a conflict for the previous one.
        held.locked.conflict_ts = Timestamp::ZERO;
        let result = LockedKey {
            value: if options.return_values {
                held.locked.value.clone()
            } else {
                None
            },
            exists: held.locked.exists,
            conflict_ts: None,
            already_locked: false,
        };
        self.current.insert(key.clone(), held);
        Some(result)
    }

    /// Ends the attempt.
    pub(super) fn end(&mut self, ending: Ending) -> Settled {
        if ending.keeps_conflicts() {
            // The next statement may have begun, and read before a call of this one locked a key
            // permanently.
            let kept = self.current.values().filter(|held| held.is_permanent);
            let conflicts = kept.map(|held| held.locked.conflict_ts);
            self.conflict_ts = conflicts.fold(self.conflict_ts, Timestamp::max);
            self.clear_conflict_if_read();
        } else {
            self.conflict_ts = Timestamp::ZERO;
        }

        let previous = std::mem::take(&mut self.previous);
        let mut settled = Settled {
            released: previous.into_keys().collect(),
            ..Settled::default()
        };
        for (key, held) in std::mem::take(&mut self.current) {
            if ending == Ending::Finish || held.is_permanent {
                settled.kept.insert(key, held.locked.exists);
            } else if ending == Ending::Cancel {
                settled.released.insert(key);
            } else {
                self.previous.insert(key, held);
            }
        }

        match ending {
            Ending::Retry(read_ts) => {
                self.read_ts = read_ts;
                self.is_retried = true;
            }
            Ending::Finish => self.is_dropped = true,
            Ending::Cancel => self.cancellations = self.cancellations.saturating_sub(1),
        }
        settled
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A lock of a key that has a value, which names `primary` and was requested at `sent_ms`.
    fn held(primary: &str, sent_ms: u64, value: Option<&'static str>, newer: u64) -> Held {
        Held {
            locked: LockedValue {
                value: value.map(Into::into),
                exists: true,
                conflict_ts: newer.into(),
            },
            primary: primary.into(),
            sent_at: Instant::from_millis(sent_ms),
            is_rewritten: false,
            is_permanent: false,
        }
    }

    fn names(keys: impl IntoIterator<Item = Key>) -> String {
        let keys: Vec<String> = keys.into_iter().map(|key| key.to_string()).collect();
        keys.join(" ")
    }

    #[test]
    fn each_lock_is_kept_or_released_when_its_attempt_ends() {
        for (ending, kept, released, next) in [
            (Ending::Retry(9.into()), "b", "x", "a c"),
            (Ending::Finish, "a b c", "x", ""),
            (Ending::Cancel, "b", "a c x", ""),
        ] {
            let mut statement = Statement::default();
            statement.add("x".into(), held("a", 0, None, 0));
            statement.add("a".into(), held("a", 0, None, 0));
            assert_eq!(statement.end(Ending::Retry(5.into())), Settled::default());
            for key in ["a", "b", "c"] {
                statement.add(key.into(), held("a", 0, None, 0));
            }
            statement.keep(&"b".into());
            let settled = statement.end(ending);
            let found = (names(settled.kept.into_keys()), names(settled.released));
            assert_eq!(found, (kept.to_owned(), released.to_owned()), "{ending:?}");
            assert_eq!(names(statement.previous.into_keys()), next, "{ending:?}");
        }
    }

    #[test]
    fn a_cancellation_keeps_the_conflicts_that_the_next_statement_has_not_read() {
        for (noted, of_kept, of_released, expected) in [(7, 0, 0, 7), (0, 7, 9, 7), (5, 5, 9, 0)] {
            let mut statement = Statement::default();
            statement.begin(5.into());
            statement.conflict_ts = noted.into();
            statement.add("a".into(), held("a", 0, None, of_kept));
            statement.add("b".into(), held("a", 0, None, of_released));
            statement.keep(&"a".into());
            statement.end(Ending::Cancel);
            assert_eq!(statement.conflict_ts, expected.into());
        }
    }

    #[test]
    fn a_lock_is_taken_over_if_its_primary_age_and_value_fit_the_call() {
        let plain = LockOptions::default();
        let values = LockOptions {
            return_values: true,
            ..plain
        };
        let absent = LockOptions {
            must_not_exist: true,
            ..plain
        };
        for (held, options, is_taken) in [
            (held("p", 100, None, 0), &plain, true),
            (held("q", 100, None, 0), &plain, false),
            (held("p", 99, None, 0), &plain, false),
            (held("p", 100, None, 0), &values, false),
            (held("p", 100, Some("v"), 7), &values, true),
            (held("p", 100, Some("v"), 0), &absent, false),
        ] {
            let mut statement = Statement::default();
            statement.add("k".into(), held.clone());
            statement.end(Ending::Retry(9.into()));
            let is_expired = |sent_at| sent_at < Instant::from_millis(100);
            let taken = statement.take_over(&"k".into(), &"p".into(), options, is_expired);
            assert_eq!(taken.is_some(), is_taken, "{held:?} {options:?}");
            assert_eq!(statement.has_locks(), is_taken);
            assert_eq!(statement.was_locked(&"k".into()), !is_taken);
            // The attempt has read the newer version.
            assert!(taken.is_none_or(|locked| locked.conflict_ts.is_none()));
        }
    }

    #[test]
    fn the_lock_of_an_absent_key_is_not_taken_over_with_only_if_exists() {
        let mut statement = Statement::default();
        let key = Key::from("k");
        let mut absent = held("k", 0, None, 0);
        absent.locked.exists = false;
        statement.add(key.clone(), absent);
        assert_eq!(
            statement.current(&key).map(Held::flags),
            Some(KeyFlags::LOCKED)
        );
        statement.end(Ending::Retry(9.into()));
        for only_if_exists in [true, false] {
            let options = LockOptions {
                only_if_exists,
                ..Default::default()
            };
            assert_eq!(
                statement
                    .take_over(&key, &key, &options, |_| false)
                    .is_none(),
                only_if_exists
            );
        }
        assert!(!statement.remove_previous(&key));
        statement.end(Ending::Retry(10.into()));
        assert!(statement.remove_previous(&key) && !statement.was_locked(&key));
    }
}
