//! The states, the events and the steps of the machine. Each call passes several of them, so the
//! large data of rare ones is boxed.

use std::time::Duration;

use crate::base::error::Locked;
use crate::base::{ConflictReason, Error, Instant, Key};
use crate::txn::contention::queue::{Position, TurnKeys};
use crate::txn::contention::retry::{Approach, BackoffWindow, LossReason};
use crate::txn::contention::turns::Lane;

/// The state of one call. Each but the last waits for the event that ends the current step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AttemptState {
    /// The closure is running.
    Running(Approach),
    /// An attempt that has not waited tries to get the turn for its commit.
    Claiming(PreparedAttempt),
    /// The attempt is being committed, or discarded.
    Committing(Approach),
    /// The call backs off after a lost attempt.
    BackingOff(LossReason),
    /// The call joins the queues of its keys in a lane.
    Joining(Approach, Lane),
    /// The call waits in those queues for its turn.
    Waiting(Approach, Lane),
    /// The call leaves the queues because it was released without a turn.
    Leaving(Approach, Lane),
    /// The call locks its keys in TiKV.
    Locking(Approach),
    /// The call makes no further attempt.
    Ended,
}

/// The result of a step.
#[derive(Debug)]
pub(crate) enum AttemptEvent {
    /// The closure has succeeded.
    Prepared(PreparedAttempt),
    /// The attempt may commit.
    TurnTaken {
        /// The first two of its keys that have a queue, if it has looked for those.
        busy: Option<Box<TurnKeys>>,
    },
    /// Another call has the turn.
    Yielded {
        /// As in `TurnTaken`.
        busy: Option<Box<TurnKeys>>,
        loss: Box<AttemptLoss>,
    },
    /// The writes are committed.
    Committed,
    /// The closure had no writes, or has failed with an error of its own.
    NothingWritten,
    /// The attempt, or the request for its locks, has ended without effect and can be repeated.
    Lost(Box<AttemptLoss>),
    /// The backoff is over.
    BackedOff,
    /// The call is in the queues.
    Joined { has_turn: bool },
    /// The wait for the turn has ended, or has reached a time at which the approach may change.
    Waited(Position),
    /// The call has left all queues.
    Left,
    /// The keys are locked.
    LocksGranted(Box<GrantedLocks>),
    /// The request has stopped waiting for a lock whose holder the call does not await.
    LocksStalled(Box<Locked>),
    /// The request for the locks has failed with an error that can't be retried.
    LocksFailed(Box<Error>),
}

/// The next action of a call.
#[derive(Debug, PartialEq)]
pub(crate) enum AttemptStep {
    /// Begin a transaction, and run the closure in it.
    Run(AttemptStart),
    /// Join these queues, without waiting.
    TryTurn(TurnClaim),
    /// Commit the attempt.
    Commit(CommitLocks),
    /// End the attempt without a commit, as a conflict.
    Discard,
    /// Back off before the next attempt.
    BackOff(Box<Retry>),
    /// Join the queues in this lane, or keep the call's position there.
    Join(Lane),
    /// Wait for the turn in this lane.
    Wait(Lane),
    /// Leave all queues.
    Leave,
    /// Lock the keys.
    Lock,
    /// Return the result.
    Return,
    /// Leave all queues, and return the result after this delay.
    ReturnAfter(Duration),
    /// End the waits of the other calls for the same key, and return the result.
    ReleaseAndReturn,
    /// Leave the keys to others, and fail at the deadline.
    TimeOut,
    /// Fail with this error.
    Fail(Box<Error>),
    /// End the waits of the other calls for the same key, and fail with this error.
    ReleaseAndFail(Box<Error>),
}

/// The queues that an attempt joins for its commit, if it has not waited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TurnClaim {
    /// The queue of its only key, in this lane.
    OnlyKey(Lane),
    /// The queues of all its keys, but only if one of them exists. Most transactions never meet
    /// another, and a queue for each key would cost them time.
    BusyKeys,
    /// The exclusive queue of a range that it writes: of a busy range, or else of the first.
    Range,
}

/// The keys that an attempt writes or locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AttemptWrites {
    None,
    OneKey,
    SeveralKeys,
    /// It is serializable, and writes in a range that it has scanned.
    InRange,
}

/// The transaction in which the closure runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AttemptStart {
    /// A new transaction.
    Plain,
    /// A transaction that reads the newest values of the locked keys, and commits with their locks.
    UnderLocks,
    /// A new transaction. The lock of the range's key only keeps other calls waiting.
    UnderRangeLock,
}

/// The way in which a commit treats pessimistic locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CommitLocks {
    /// It takes over the locks of the call.
    Own,
    /// The commit fails at the lock of a busy key. A wait would be useless: the commit would never
    /// get a key for which other transactions wait in TiKV.
    FailIfBusy,
    /// It waits for the locks of other transactions, as any commit does.
    Wait,
}

/// The preparations for another attempt.
#[derive(Debug, PartialEq)]
pub(crate) struct Retry {
    /// The error of the lost attempt, if it had one.
    pub(crate) cause: Option<Error>,
    pub(crate) turns: TurnAction,
    pub(crate) backoff: BackoffWindow,
}

/// The change of a call's turns after a loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TurnAction {
    /// The call keeps its turns during its backoff, since the next call would meet the same
    /// competitors.
    Keep,
    /// The call leaves all queues.
    Leave,
    /// The call leaves all queues, and ends the waits of the other calls for its key.
    ReleaseAll,
}

/// An attempt whose closure has succeeded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PreparedAttempt {
    /// The time at which a pessimistic attempt got its first lock, if it has queued for that.
    pub(crate) locked_at: Option<Instant>,
    pub(crate) writes: AttemptWrites,
    /// Whether the closure has read its start timestamp, although the call's locks have found a
    /// newer commit. The closure may assume that one timestamp is both the transaction's snapshot
    /// and its id in TiKV.
    pub(crate) has_wrong_start_ts: bool,
    /// Whether it has a timeout of its own or may not retry, which limits its wait for a lock.
    pub(crate) has_own_limits: bool,
    /// Whether it has the [key for which it has run again](super::AttemptMachine::doubted_key).
    pub(crate) has_doubted_key: bool,
}

/// The locks that a call has got.
#[derive(Debug)]
pub(crate) struct GrantedLocks {
    /// Whether a stall has released the call from its queue while it waited for them.
    pub(crate) was_released: bool,
    /// The part of the wait for the locks in which nothing was committed on the keys.
    pub(crate) idle: Duration,
    /// Whether a key was committed after the timestamp of the lock requests.
    pub(crate) has_newer_commit: bool,
    /// The call's last conflict, which stands for that commit in logs and errors.
    pub(crate) last_conflict: Option<Error>,
}

/// An attempt, or a request for locks, that is to be repeated.
#[derive(Debug)]
pub(crate) struct AttemptLoss {
    pub(crate) reason: LossReason,
    pub(crate) error: Option<Error>,
    /// Whether the call had locks, and has exceeded their hold.
    pub(crate) have_locks_expired: bool,
    /// `None` if the closure has not run.
    pub(crate) attempt: Option<LostAttempt>,
}

/// The properties of a lost attempt that decide how the next one competes.
#[derive(Debug, Default)]
pub(crate) struct LostAttempt {
    /// The keys that it wrote or locked, sorted.
    pub(crate) keys: Vec<Key>,
    /// Whether they are in several regions.
    pub(crate) spans_regions: bool,
    /// The [key of the range](crate::txn::contention::key_of_range) that it has scanned and
    /// written, if it has lost there.
    pub(crate) range_key: Option<Key>,
    /// Whether the closure has read its start timestamp.
    pub(crate) uses_start_ts: bool,
    /// Whether the application has limited its wait for a lock.
    pub(crate) has_lock_timeout: bool,
}

impl AttemptLoss {
    /// A loss without an error.
    pub(crate) fn new(reason: LossReason) -> Box<Self> {
        Box::new(AttemptLoss {
            reason,
            error: None,
            have_locks_expired: false,
            attempt: None,
        })
    }

    /// The loss because of a retryable error.
    pub(crate) fn of_error(error: Error) -> Box<Self> {
        let mut loss = AttemptLoss::new(match &error {
            Error::WriteConflict(conflict) if conflict.reason == ConflictReason::ReadChanged => {
                LossReason::ReadChanged
            }
            Error::WriteConflict(conflict) if conflict.is_with_lock() => LossReason::Locked,
            Error::WriteConflict(_) => LossReason::Conflict,
            _ => LossReason::Other,
        });
        loss.error = Some(error);
        loss
    }

    /// The key of its conflict.
    pub(crate) fn key(&self) -> Option<&Key> {
        match &self.error {
            Some(Error::WriteConflict(conflict)) => Some(&conflict.key),
            _ => None,
        }
    }
}
