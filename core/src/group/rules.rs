//! The limits of groups, and the next step of a member after an attempt.

use std::time::Duration;

use crate::base::{Committed, ConflictReason, Error, Instant, Key, Result, TxnConfig, Value};
use crate::plant;
use crate::txn::contention::Schedule;

/// The most calls in one group.
pub(super) const GROUP_CALLS_MAX: usize = 256;
/// The most bytes of keys and values that one group writes. They are sent in one request.
pub(crate) const GROUP_BYTES_MAX: usize = 128 * 1024;
/// The number of slots of a queue. A [`GroupKind::Region`] group needs one to begin. With fewer
/// slots, calls wait longer for a group. With more, the groups are smaller.
pub(super) const SLOTS: usize = 4;
/// The time for which an attempt waits for the closures of its members.
pub(crate) const CLOSURE_WAIT: Duration = Duration::from_millis(10);
/// The longest time for which other calls wait for a group, whose response may be lost.
pub(crate) const RESPONSE_WAIT: Duration = Duration::from_secs(1);
/// The number of groups for which a key stays apart from other keys after a conflict.
pub(super) const SEPARATE_GROUPS: u8 = 8;
/// The failed groups after which a member gets a key group. TiKV names only one key of a conflict,
/// so a group with many busy keys would otherwise fail once for each.
pub(super) const FAILED_GROUPS_MAX: u8 = 2;
/// The number of groups that a call may miss by its own delay. Each of these groups has waited for
/// the call in vain.
const OWN_MISSES_MAX: usize = 4;

/// The two ways in which a group commits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GroupKind {
    /// The group has any keys of the region. It makes one attempt, which waits for no other
    /// transaction.
    Region,
    /// The group has one key. It takes turns, waits for locks and retries like a single call.
    Key,
}

/// The reason for which a group has started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum GroupOrigin {
    /// Calls were waiting. Only such a group admits members.
    Queue,
    /// The timeout or the `settle` of one call has stopped the commit of a group, and the other
    /// calls start again. If the group admitted new members, such a stop could happen again and
    /// again.
    RestartAfterStop,
    /// The group has taken over members of a slow group.
    Remainder,
}

/// The change that a member makes to its key.
#[derive(Clone, Debug)]
pub(crate) enum MemberWork {
    /// A put, or a delete without a value.
    Write(Option<Value>),
    /// A closure decides.
    Update,
}

/// The sizes that a client's configuration allows, in bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GroupLimits {
    pub(super) group: usize,
    entry: usize,
    key: usize,
}

impl GroupLimits {
    pub(crate) fn new(config: &TxnConfig, key: usize) -> Self {
        let group = GROUP_BYTES_MAX.min(config.max_bytes);
        let entry = group.min(config.max_entry_bytes);
        GroupLimits { group, entry, key }
    }

    /// Whether a write may be in a group. A larger write runs alone, and gets its own error if it
    /// also exceeds the limits of a transaction.
    pub(crate) fn allow(self, key: &Key, value: Option<&Value>) -> bool {
        key.len() <= self.key && size_of_write(key, value) <= self.entry
    }
}

pub(super) fn size_of_write(key: &Key, value: Option<&Value>) -> usize {
    key.len() + value.map_or(0, |value| value.len())
}

/// Whether a call opens a queue, given the number of `others` that run alone in its region. Two
/// calls on different keys often meet by chance, and a group of one would only add a task.
pub(super) fn needs_queue(others: usize, is_same_key: bool) -> bool {
    others >= 2 || is_same_key
}

/// The size from which a region group takes no further keys, given the number of `calls` in the
/// queue. One thread of TiKV processes all keys of a request, so several groups of equal size are
/// faster than a large one. Small groups would need too many Raft writes.
pub(super) fn target_size(calls: usize) -> usize {
    (calls / SLOTS).clamp(GROUP_CALLS_MAX / 4, GROUP_CALLS_MAX)
}

/// Whether a group takes the newest call of a key, given the `oldest`. Under overload, strict order
/// would fill each group with calls that time out during its commit.
pub(super) fn takes_newest(oldest: &Schedule, now: Instant) -> bool {
    now.since(oldest.since) >= oldest.timeout() / 2
}

/// The groups that have stopped waiting for a member's closure.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Misses {
    /// All such groups.
    all: usize,
    /// Those that the member has missed by its own delay.
    own: usize,
}

impl Misses {
    /// Counts a miss. `idle` is the time since any closure of the queue has run. If that time is
    /// short, the other closures have used up the wait, so the delay is not the member's own.
    pub(super) fn record(&mut self, idle: Duration) {
        self.all += 1;
        if plant!(GroupBlamesMissedClosures => true, else is_long_for_closure(idle)) {
            self.own += 1;
        }
    }

    /// Whether the member has missed so many groups that it runs alone.
    ///
    /// The limit of all misses is for a call whose closure never gets to run. Even if each group
    /// ran only one closure, that many groups would have reached every member.
    pub(super) fn are_too_many(self) -> bool {
        self.own >= OWN_MISSES_MAX || self.all >= GROUP_CALLS_MAX
    }
}

/// Whether a time is a large part of the wait for closures. A closure that takes so long would
/// delay each of its groups.
pub(super) fn is_long_for_closure(time: Duration) -> bool {
    time >= CLOSURE_WAIT / 2
}

/// The key for which another transaction has made an attempt fail.
pub(super) fn contended_key(error: &Error) -> Option<&Key> {
    match error {
        Error::WriteConflict(conflict) => Some(&conflict.key),
        Error::Locked(lock) => Some(&lock.key),
        _ => None,
    }
}

/// Whether the error is due to the lock of another transaction, and not to its commit.
pub(super) fn is_lock(error: &Error) -> bool {
    match error {
        Error::WriteConflict(conflict) => conflict.is_with_lock(),
        Error::Locked(_) => true,
        _ => false,
    }
}

/// Whether another call has rolled the commit back, as `settle` does.
pub(super) fn is_rolled_back(error: &Error) -> bool {
    match error {
        Error::WriteConflict(conflict) => conflict.reason == ConflictReason::SelfRolledBack,
        // A two-phase commit has found its lock gone.
        Error::Restart { .. } => true,
        _ => false,
    }
}

/// The facts about a member that decide its [`MemberVerdict`].
#[derive(Clone, Copy, Debug)]
pub(super) struct EndedMember {
    /// Whether the last attempt has its write.
    pub(super) has_written: bool,
    pub(super) has_deadline: bool,
}

/// The next step of a member whose group has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MemberVerdict {
    /// The member returns the group's result.
    Return,
    /// The member waits for another group.
    Requeue,
    /// The member runs alone, and gets an error of its own. The group's error may be due to another
    /// member, or to the limits of a call without a timeout, which the reads of a group have.
    Alone,
}

/// Decides the next step of a member whose group has ended with this result.
pub(super) fn member_verdict(
    ended: &Result<Committed>,
    kind: GroupKind,
    member: EndedMember,
) -> MemberVerdict {
    let has_deadline = member.has_deadline;
    let may_be_applied = plant!(GroupRetriesUndetermined => false, else member.has_written);
    match ended {
        Ok(_) => MemberVerdict::Return,
        Err(Error::Undetermined(_)) if may_be_applied => MemberVerdict::Return,
        Err(Error::Undetermined(_)) => MemberVerdict::Requeue,
        Err(Error::Locked(_)) if kind == GroupKind::Region => MemberVerdict::Requeue,
        // A key group returns a retryable error only after as many attempts as a put without a
        // timeout makes. So only a member with a deadline may try again after that.
        Err(error) if error.is_retryable() && (kind == GroupKind::Region || has_deadline) => {
            MemberVerdict::Requeue
        }
        // The group has used up the budget that this call would have had.
        Err(Error::Locked(_) | Error::Unavailable(_)) if !has_deadline => MemberVerdict::Return,
        // The deadline of a group is never before that of a member.
        Err(Error::DeadlineExceeded(_)) if has_deadline => MemberVerdict::Return,
        Err(_) => MemberVerdict::Alone,
    }
}

#[cfg(test)]
mod tests {
    use tikv_proto::kvrpcpb::LockInfo;

    use super::*;
    use crate::base::{DeadlineExceeded, Undetermined, Why, WriteConflict};
    use crate::txn::lock::locked;

    #[test]
    fn a_group_takes_the_newest_calls_once_the_oldest_has_used_half_of_its_timeout() {
        for (timeout, waited, expected) in [
            (Some(400), 199, false),
            (Some(400), 200, true),
            (None, 60_000, false),
        ] {
            let oldest = Schedule::new(Instant::ZERO, timeout.map(Instant::from_millis));
            let found = takes_newest(&oldest, Instant::from_millis(waited));
            assert_eq!(found, expected, "{timeout:?}, {waited}");
        }
    }

    #[test]
    fn only_its_own_misses_soon_make_a_call_run_alone() {
        for (idle_ms, expected) in [(5, 4), (4, 256)] {
            let mut misses = Misses::default();
            let mut count = 0;
            while !misses.are_too_many() && count <= expected {
                misses.record(Duration::from_millis(idle_ms));
                count += 1;
            }
            assert_eq!(count, expected, "{idle_ms} ms");
        }
    }

    #[test]
    fn the_result_of_a_group_decides_whether_a_member_returns_waits_or_runs_alone() {
        use GroupKind::{Key, Region};
        use MemberVerdict::{Alone, Requeue, Return};
        let unknown = Undetermined::new(1.into(), 0.into(), Error::Closed);
        let unknown = Err(Error::Undetermined(Box::new(unknown)));
        let conflict = WriteConflict::new("k".into(), 1.into(), 2.into());
        let conflict = Err(Error::WriteConflict(Box::new(conflict)));
        let lock = Err(locked(&[LockInfo::default().into()]));
        let timeout = DeadlineExceeded::new(Why::Response, 0, None);
        let timeout = Err(Error::DeadlineExceeded(Box::new(timeout)));
        for (ended, kind, member, expected) in [
            (&Ok(Committed::default()), Region, "", Return),
            (&unknown, Region, "written", Return),
            (&unknown, Key, "written, deadline", Return),
            (&unknown, Region, "", Requeue),
            (&conflict, Region, "written", Requeue),
            (&conflict, Key, "written, deadline", Requeue),
            (&conflict, Key, "written", Alone),
            (&lock, Region, "", Requeue),
            (&lock, Key, "", Return),
            (&lock, Key, "deadline", Alone),
            (&timeout, Key, "deadline", Return),
            (&timeout, Key, "", Alone),
            (&Err(Error::Closed), Region, "written", Alone),
        ] {
            let facts = EndedMember {
                has_written: member.contains("written"),
                has_deadline: member.contains("deadline"),
            };
            let found = member_verdict(ended, kind, facts);
            assert_eq!(found, expected, "{ended:?}, {kind:?}, {member}");
        }
    }
}
