//! The keys of one lock call, and the progress of its requests. No I/O.

use std::collections::BTreeMap;

use super::plan::{LockOptions, LockedKey};
use super::response::LockedValue;
use crate::base::{Instant, Key, Timestamp};
use crate::plant;

/// The locks that a call requests.
pub(super) struct Wanted {
    /// Sorted, and not empty.
    pub(super) keys: Vec<Key>,
    /// The caller's other keys, which are locked already.
    pub(super) already_locked: Vec<Key>,
    pub(super) options: LockOptions,
    pub(super) primary: Key,
    /// Whether this call has chosen the primary, which is then its first key.
    pub(super) is_first: bool,
    /// Whether the request also locks a key that was written after `for_update_ts`
    /// (`WakeUpModeForceLock`). Without that, a request that has waited for a lock fails with a
    /// write conflict, and the next one may be too late again. (client-go: only with
    /// `StartAggressiveLocking`)
    pub(super) is_forced: bool,
}

/// The progress of a call's requests.
#[derive(Default)]
pub(super) struct LockProgress {
    /// The `for_update_ts` of the next requests. PD has reached it.
    pub(super) for_update_ts: Timestamp,
    /// The caller's read timestamp, while requests use it to find the newer commits.
    pub(super) read_at: Option<Timestamp>,
    /// The `for_update_ts` of the last request.
    pub(super) sent_ts: Timestamp,
    /// The time of the last request.
    pub(super) sent_at: Instant,
    /// The time of the last response, or the start of the call.
    pub(super) served_at: Instant,
    /// The result for each of [`Wanted::keys`], once its request has succeeded.
    pub(super) locked_values: Vec<Option<LockedValue>>,
    /// The newest commit that the requests have met.
    pub(super) newest_commit_ts: Timestamp,
    /// Whether a delayed lock may have hidden a newer version from any batch.
    pub(super) may_have_missed_commit: bool,
}

impl LockProgress {
    /// Records a request that is sent `now`, and returns its `for_update_ts`.
    pub(super) fn on_send(&mut self, now: Instant) -> Timestamp {
        // Once a statement has met a commit that it has not read, it locks the newest versions.
        self.sent_ts = match self.read_at {
            Some(read_at) if self.newest_commit_ts.is_zero() => read_at,
            _ => self.for_update_ts,
        };
        self.sent_at = now;
        self.sent_ts
    }

    /// Takes the results for all keys.
    pub(super) fn take_results(&mut self, wanted: &Wanted) -> BTreeMap<Key, LockedKey> {
        let to_result = |(key, locked): (&Key, Option<LockedValue>)| {
            let locked = locked?;
            let result = LockedKey {
                conflict_ts: if is_in_statement(wanted) {
                    locked.conflict()
                } else {
                    None
                },
                value: locked.value,
                exists: locked.exists,
                already_locked: false,
            };
            Some((key.clone(), result))
        };
        let values = std::mem::take(&mut self.locked_values);
        wanted
            .keys
            .iter()
            .zip(values)
            .filter_map(to_result)
            .collect()
    }
}

fn is_in_statement(wanted: &Wanted) -> bool {
    plant!(HideConflicts => false);
    wanted.options.read_ts.is_some()
}
