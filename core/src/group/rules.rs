//! The limits of groups, and the next step of a member after an attempt.

use std::time::Duration;

use crate::base::{Committed, Error, Instant, Key, Result, TxnConfig, Value};
use crate::plant;
use crate::txn::contention::Schedule;

/// The most calls in one group.
pub(super) const GROUP_CALLS_MAX: usize = 256;
/// The most bytes of keys and values that one group writes. They are sent in one request.
pub(crate) const GROUP_BYTES_MAX: usize = 128 * 1024;
/// The number of slots of a queue. A [`GroupKind::Region`] group needs one to begin. With fewer,
/// calls wait longer for a group. With more, the groups are smaller.
pub(super) const SLOTS: usize = 4;
/// The longest time for which a group keeps its slot, so that a slow store does not double the
/// latency. Also the interval at which a slow group is checked.
pub(crate) const SLOT_TIME: Duration = Duration::from_millis(50);
/// The time for which an attempt waits for the closures of its members.
pub(crate) const CLOSURE_WAIT: Duration = Duration::from_millis(10);
/// The time after which later calls on its keys stop waiting for a group, whose response may be
/// lost.
pub(crate) const STALL_TIME: Duration = Duration::from_secs(1);
/// The number of groups for which a key stays apart from other keys after a conflict.
pub(super) const SEPARATE_GROUPS: u8 = 8;

/// The two ways in which a group commits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GroupKind {
    /// It has any keys of the region. It makes one attempt, which waits for no lock.
    Region,
    /// It has one key. It waits for locks and retries like a single call.
    Key,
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

    /// Whether a write may be in a group. Any other runs alone, and gets its own error if it is
    /// too large for that too.
    pub(crate) fn allow(self, key: &Key, value: Option<&Value>) -> bool {
        key.len() <= self.key && size_of_write(key, value) <= self.entry
    }
}

pub(super) fn size_of_write(key: &Key, value: Option<&Value>) -> usize {
    key.len() + value.map_or(0, |value| value.len())
}

/// Whether a call opens a queue if so many `others` run alone in its region. Two calls on different
/// keys often meet by chance, and a group of one would only add a task.
pub(super) fn needs_queue(others: usize, is_same_key: bool) -> bool {
    others >= 2 || is_same_key
}

/// The size from which a region group takes no further keys, in a queue with so many calls. One
/// thread of TiKV processes all keys of a request, so several even groups are faster than a large
/// one. Small ones would need too many Raft writes.
pub(super) fn target_size(calls: usize) -> usize {
    (calls / SLOTS).clamp(GROUP_CALLS_MAX / 4, GROUP_CALLS_MAX)
}

/// Whether a call stops waiting for the group that has had its key for this `age`. A key group may
/// be waiting for a lock, which an update that writes nothing does not need.
pub(super) fn stops_waiting(call: &Schedule, kind: GroupKind, age: Duration) -> bool {
    kind == GroupKind::Key && age >= call.timeout() / 4
}

/// Whether a group takes the newest call of a key, given the `oldest`. Under overload, strict order
/// would fill each group with calls that time out during its commit.
pub(super) fn takes_newest(oldest: &Schedule, now: Instant) -> bool {
    now.since(oldest.since) >= oldest.timeout() / 2
}

/// The kind of group for a member that so many attempts have left without a result; `None` if it
/// runs alone. TiKV names only one key of a conflict, so a group with many busy keys would
/// otherwise fail once for each.
pub(super) fn kind_after(failures: u8) -> Option<GroupKind> {
    match failures {
        0 | 1 => Some(GroupKind::Region),
        2 | 3 => Some(GroupKind::Key),
        _ => None,
    }
}

/// The key for which another transaction has made an attempt fail.
pub(super) fn contended_key(error: &Error) -> Option<&Key> {
    match error {
        Error::WriteConflict(conflict) => Some(&conflict.key),
        Error::Locked(lock) => Some(&lock.key),
        _ => None,
    }
}

/// The next step of a member whose group has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MemberVerdict {
    /// It returns the group's result.
    Return,
    /// It waits for another group.
    Requeue,
    /// It runs alone. The error may be due to another member, or to the limits of a call without a
    /// timeout, which the reads of a group have.
    Alone,
}

/// Decides for one member. `has_written`: the last attempt has a write of that member.
pub(super) fn judge(
    ended: &Result<Committed>,
    kind: GroupKind,
    has_written: bool,
    has_deadline: bool,
) -> MemberVerdict {
    match ended {
        Ok(_) => MemberVerdict::Return,
        Err(Error::Undetermined(_)) if may_be_applied(has_written) => MemberVerdict::Return,
        Err(Error::Undetermined(_)) => MemberVerdict::Requeue,
        Err(Error::Locked(_)) if kind == GroupKind::Region => MemberVerdict::Requeue,
        Err(error) if error.is_retryable() => MemberVerdict::Requeue,
        // The group has used up the budget that this call would have had.
        Err(Error::Locked(_) | Error::Unavailable(_)) if !has_deadline => MemberVerdict::Return,
        // The deadline of a group is never before that of a member.
        Err(Error::DeadlineExceeded(_)) if has_deadline => MemberVerdict::Return,
        Err(_) => MemberVerdict::Alone,
    }
}

/// Whether a member of an undetermined commit may have taken effect.
fn may_be_applied(has_written: bool) -> bool {
    plant!(GroupRetriesUndetermined => false);
    has_written
}

#[cfg(test)]
mod tests {
    use tikv_proto::kvrpcpb::LockInfo;

    use super::*;
    use crate::base::{Undetermined, WriteConflict};
    use crate::txn::lock::locked;

    #[test]
    fn the_times_at_which_a_waiting_call_changes_the_order() {
        for (timeout, waited, kind, expected) in [
            (Some(400), 99, GroupKind::Key, (false, false)),
            (Some(400), 100, GroupKind::Key, (true, false)),
            (Some(400), 199, GroupKind::Region, (false, false)),
            (Some(400), 200, GroupKind::Region, (false, true)),
            (None, 60_000, GroupKind::Key, (false, false)),
        ] {
            let call = Schedule::new(Instant::ZERO, timeout.map(Instant::from_millis));
            let stops = stops_waiting(&call, kind, Duration::from_millis(waited));
            let found = (stops, takes_newest(&call, Instant::from_millis(waited)));
            assert_eq!(found, expected, "{timeout:?}, {waited}, {kind:?}");
        }
    }

    #[test]
    fn the_next_step_of_a_member() {
        use GroupKind::{Key, Region};
        use MemberVerdict::{Alone, Requeue, Return};
        let unknown = Undetermined::new(1.into(), 0.into(), Error::Closed);
        let unknown = Err(Error::Undetermined(Box::new(unknown)));
        let conflict = WriteConflict::new("k".into(), 1.into(), 2.into());
        let conflict = Err(Error::WriteConflict(Box::new(conflict)));
        let lock = Err(locked(&[LockInfo::default().into()]));
        for (ended, kind, member, expected) in [
            (&Ok(Committed::default()), Region, "", Return),
            (&unknown, Region, "written", Return),
            (&unknown, Key, "written, deadline", Return),
            (&unknown, Region, "", Requeue),
            (&conflict, Region, "written", Requeue),
            (&lock, Region, "", Requeue),
            (&lock, Key, "", Return),
            (&lock, Key, "deadline", Alone),
            (&Err(Error::Closed), Region, "written", Alone),
        ] {
            let found = judge(
                ended,
                kind,
                member.contains("written"),
                member.contains("deadline"),
            );
            assert_eq!(found, expected, "{ended:?}, {kind:?}, {member}");
        }
    }
}
