//! The options of a transaction, and their translation to the native ones.

use std::time::Duration;

use tikv::TransactionOptions as Native;

use crate::backoff::Backoff;
use crate::config::setters;
use crate::request::{RetryOptions, retry_timeout};

/// The time for which TiKV lets one lock request wait, by default.
const LOCK_REQUEST_WAIT: Duration = Duration::from_secs(1);

/// The options of a transaction. The default is pessimistic, with a two-phase commit.
#[derive(Clone, Debug, PartialEq)]
pub struct TransactionOptions {
    is_pessimistic: bool,
    async_commit: bool,
    one_pc: bool,
    pub(super) is_read_only: bool,
    pub(super) retries: RetryOptions,
    pub(super) on_drop: CheckLevel,
    heartbeats: HeartbeatOption,
}

/// The reaction to a transaction that is dropped before a commit or a rollback. It is rolled back
/// in any case.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CheckLevel {
    /// A panic, unless the thread is panicking already or ending. The default.
    ///
    /// In a program without symbols, the end of a thread can go unnoticed, and the panic then aborts
    /// the process. Choose another level for a transaction in a thread-local.
    Panic,
    /// A warning through `tracing`.
    Warn,
    /// No reaction.
    None,
}

/// Whether heartbeats keep the locks of a transaction alive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HeartbeatOption {
    /// No heartbeats: other transactions may remove the locks after 20 s.
    NoHeartbeat,
    /// Heartbeats, which is the default. The interval is ignored: one is sent every 10 s.
    FixedTime(Duration),
}

impl HeartbeatOption {
    /// Returns whether heartbeats are sent.
    pub fn is_auto_heartbeat(&self) -> bool {
        *self != Self::NoHeartbeat
    }
}

impl Default for TransactionOptions {
    fn default() -> Self {
        Self::new_pessimistic()
    }
}

impl TransactionOptions {
    /// Selects a transaction that checks for conflicts when it commits.
    pub fn new_optimistic() -> Self {
        Self {
            is_pessimistic: false,
            async_commit: false,
            one_pc: false,
            is_read_only: false,
            retries: RetryOptions::default_optimistic(),
            on_drop: CheckLevel::Panic,
            heartbeats: HeartbeatOption::FixedTime(Duration::from_secs(10)),
        }
    }

    /// Selects a transaction that locks each key before it writes it. It must read with
    /// [`get_for_update`](crate::Transaction::get_for_update) each value that a write depends on.
    pub fn new_pessimistic() -> Self {
        let options = Self::new_optimistic().retry_options(RetryOptions::default_pessimistic());
        Self {
            is_pessimistic: true,
            ..options
        }
    }

    setters! {
        /// Allows async commit. An optimistic transaction then has only [causal
        /// consistency](tikv::TransactionOptions::causal_consistency).
        use_async_commit(): async_commit = true;
        /// Allows one-phase commit, with the same consistency.
        try_one_pc(): one_pc = true;
        /// Makes it read-only: it is just dropped, and both its commit and its rollback fail.
        read_only(): is_read_only = true;
        /// Makes a call fail at once if it meets the lock of another transaction.
        no_resolve_locks(): retries.lock_backoff = Backoff::no_backoff();
        /// Makes a call fail where it would back off after a failure.
        no_resolve_regions(): retries.region_backoff = Backoff::no_backoff();
        /// Sets for how long calls retry.
        retry_options(options: RetryOptions): retries = options;
        /// Sets the reaction to a drop before a commit or a rollback.
        drop_check(level: CheckLevel): on_drop = level;
        /// Turns heartbeats on or off.
        heartbeat_option(option: HeartbeatOption): heartbeats = option;
    }

    /// Returns whether it selects a pessimistic transaction.
    pub fn is_pessimistic(&self) -> bool {
        self.is_pessimistic
    }

    pub(super) fn to_pessimistic(&self) -> Self {
        Self {
            is_pessimistic: true,
            ..self.clone()
        }
    }

    pub(super) fn native(&self) -> Native {
        let locks = &self.retries.lock_backoff;
        let native = match self.is_pessimistic {
            true => Native::pessimistic().lock_timeout(self.lock_timeout()),
            false => Native::optimistic().commit_lock_timeout(locks.duration(Duration::ZERO)),
        };
        // The tasks of `tikv-client` keep its connections, too.
        let native = native.fail_on_locks(locks.is_none()).keep_driver(true);
        let native = native.heartbeats(self.heartbeats.is_auto_heartbeat());
        // An optimistic transaction of `tikv-client` takes no timestamp before these commits, and
        // programs depend on it: writes to a key that nobody has read then succeed if they commit
        // in start timestamp order. A pessimistic one takes a timestamp for each lock.
        let native = native.causal_consistency(!self.is_pessimistic);
        native.async_commit(self.async_commit).one_pc(self.one_pc)
    }

    fn lock_timeout(&self) -> Duration {
        match self.retries.lock_backoff.retries_left() {
            0 => Duration::ZERO,
            _ => self.retries.lock_backoff.duration(LOCK_REQUEST_WAIT),
        }
    }

    /// The native retry timeout: enough for all retries after failures, or for all lock waits.
    pub(super) fn retry_timeout(&self, request_timeout: Duration) -> Duration {
        let failures = retry_timeout(&self.retries.region_backoff, request_timeout);
        failures.max(self.lock_timeout().saturating_add(request_timeout))
    }
}
