//! The hidden methods that `tikv-client-compat` needs to behave as `tikv-client` does.

use std::sync::Arc;

use futures_util::future::BoxFuture;

use super::Transaction;
use crate::api::Snapshot;
use crate::base::{Result, WriteConflict};
use crate::commit::control::CommitControl;
use crate::txn::pessimistic::ConflictCheck;

impl Transaction {
    /// Runs `check` in each pessimistic lock call that has waited for another transaction, or that
    /// finds a concurrent commit. An error of `check` fails the call, which then releases its
    /// locks. If that call was dropped, the next lock call fails. `may_fail` returns whether `check`
    /// can fail at present.
    ///
    /// After a read that has met a lock, `check` also runs for a commit from before the call. That
    /// conflict has the reason `Optimistic`, and all others have `PessimisticRetry`.
    ///
    /// Only the first call of this has an effect.
    #[doc(hidden)]
    pub fn check_lock_conflicts(
        &self,
        may_fail: impl Fn() -> bool + Send + Sync + 'static,
        check: impl Fn(WriteConflict) -> BoxFuture<'static, Result<()>> + Send + Sync + 'static,
    ) {
        if let Some(locks) = self.inner.written.locks() {
            let new = || Box::new(ConflictCheck::new(Box::new(may_fail), Box::new(check)));
            locks.conflict_check.get_or_init(new);
        }
    }

    /// Returns a clone that calls `on_read` before each plain read, and before it returns its
    /// snapshot or a timestamp of it. Call this after `check_lock_conflicts`.
    #[doc(hidden)]
    pub fn reporting_reads(&self, on_read: impl Fn() + Send + Sync + 'static) -> Transaction {
        if let Some(check) = self.conflict_check() {
            check.on_read.get_or_init(|| Box::new(on_read));
        }
        Transaction {
            reports_reads: true,
            ..self.clone()
        }
    }

    /// Makes later reads use the timestamp and the cache of `snapshot`, in which the caller has
    /// repeated the earlier reads. Fails as [`set_read_timestamp`](Self::set_read_timestamp).
    #[doc(hidden)]
    pub fn continue_in(&self, snapshot: &Snapshot) -> Result<()> {
        self.set_read_timestamp(snapshot.timestamp())?;
        let mut state = self.inner.reads.lock();
        snapshot.reads.note_writers_of(&state.reader);
        state.reader = snapshot.reads.clone();
        Ok(())
    }

    /// Treats the locks that reads of `snapshot` have met as if the transaction's own reads had met
    /// them. Later lock calls then also run their check for commits from before the call.
    #[doc(hidden)]
    pub fn note_writers_of(&self, snapshot: &Snapshot) {
        let state = self.inner.reads.lock();
        state.reader.note_writers_of(&snapshot.reads);
    }

    /// Makes readers wait for the transaction's commit, and not push it to a later timestamp. Call
    /// this before the first lock call.
    #[doc(hidden)]
    pub fn make_unpushable(&self) {
        self.commit_control();
    }

    /// Returns a function that stops the commit, which then sends no more requests that may commit.
    /// Unless an earlier request succeeds, the commit fails as
    /// [`DeadlineExceeded`](crate::Error::DeadlineExceeded), or is undetermined. Call this before
    /// the commit.
    #[doc(hidden)]
    pub fn commit_stopper(&self) -> impl Fn() + Send + Sync + use<> {
        let control = self.commit_control();
        move || control.stop()
    }

    /// Returns a function that pauses the commit with `true`, and resumes it with `false`. A paused
    /// commit sends nothing and keeps its locks, and stops after a second. Call this before the
    /// commit.
    #[doc(hidden)]
    pub fn commit_pauser(&self) -> impl Fn(bool) + Send + Sync + use<> {
        let control = self.commit_control();
        move |is_paused| control.set_paused(is_paused)
    }

    fn commit_control(&self) -> Arc<CommitControl> {
        let mut options = self.inner.options.lock();
        options.hooks.control.get_or_insert_default().clone()
    }

    fn conflict_check(&self) -> Option<&ConflictCheck> {
        Some(self.inner.written.locks()?.conflict_check.get()?)
    }

    /// Calls the function of [`reporting_reads`](Self::reporting_reads), if this is such a clone.
    /// That function may wait for a thread that moves the read timestamp, so hold no lock.
    pub(super) fn report_read(&self) {
        if self.reports_reads
            && let Some(on_read) = self.conflict_check().and_then(|it| it.on_read.get())
        {
            on_read();
        }
    }
}
