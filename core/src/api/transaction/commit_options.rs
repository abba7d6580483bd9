//! The options that can change until the commit.

use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use tikv_proto::kvrpcpb::{Context, DiskFullOpt};

use super::{AssertionLevel, DiskFullPolicy, Transaction, TransactionOptions};
use crate::base::{Error, Key, Result, Timestamp};
use crate::commit::CommitAfter;
use crate::txn::buffer::KeyFlags;

/// # Commit options
///
/// They can change until the commit. Each replaces the one of [`TransactionOptions`] with the same
/// name. A getter returns the current value, whether it comes from the client, `begin_with` or a
/// setter. A callback must not own a clone of its transaction, which would then never be dropped.
impl Transaction {
    /// Sets whether the commit may use [async commit](TransactionOptions::async_commit)
    /// (client-go: `SetEnableAsyncCommit`).
    ///
    /// ```
    /// # async fn example(txn: tikv_core::Transaction) -> tikv_core::Result<()> {
    /// txn.put("schema/7", "v2").await?;
    /// txn.set_async_commit(false)?;
    /// txn.set_one_pc(false)?;
    /// assert_eq!(txn.commit().await?.mode, tikv_core::CommitMode::TwoPhase);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// [`Error::TransactionEnded`] once a commit or a rollback has begun.
    pub fn set_async_commit(&self, on: bool) -> Result<()> {
        self.change_options(|options| Ok(options.async_commit(on)))
    }

    /// Sets whether the commit may use [one-phase commit](TransactionOptions::one_pc)
    /// (client-go: `SetEnable1PC`).
    ///
    /// # Errors
    ///
    /// The transaction has ended.
    #[doc(alias = "SetEnable1PC")]
    pub fn set_one_pc(&self, on: bool) -> Result<()> {
        self.change_options(|options| Ok(options.one_pc(on)))
    }

    /// Sets whether [causal consistency](TransactionOptions::causal_consistency) is enough
    /// (client-go: `SetCausalConsistency`).
    ///
    /// # Errors
    ///
    /// The transaction has ended.
    pub fn set_causal_consistency(&self, only: bool) -> Result<()> {
        self.change_options(|options| Ok(options.causal_consistency(only)))
    }

    /// Sets the level at which [assertions](TransactionOptions::assertions) are checked
    /// (client-go: `SetAssertionLevel`).
    ///
    /// # Errors
    ///
    /// The transaction has ended, or is pipelined and has flushed writes with another level.
    pub fn set_assertions(&self, level: AssertionLevel) -> Result<()> {
        self.change_options(|options| {
            if level != options.assertions {
                self.check_unflushed("assertions")?;
            }
            if let Some(pipeline) = self.inner.written.pipeline() {
                *pipeline.assertion_level.lock() = level.into();
            }
            Ok(options.assertions(level))
        })
    }

    /// Sets whether the commit [resolves the locks](TransactionOptions::resolve_locks) that it
    /// meets (client-go: `SetPrewriteEncounterLockPolicy`).
    ///
    /// # Errors
    ///
    /// The transaction has ended. Or `on` is `false`, and it is pipelined or managed by
    /// [`transact`](crate::TransactionClient::transact).
    pub fn set_resolve_locks(&self, on: bool) -> Result<()> {
        self.change_options(|options| Ok(options.resolve_locks(on)))
    }

    /// Sets whether later requests may write while TiKV's
    /// [disks are almost full](TransactionOptions::disk_full)
    /// (client-go: `SetDiskFullOpt`, `ClearDiskFullOpt`).
    ///
    /// # Errors
    ///
    /// The transaction has ended.
    pub fn set_disk_full(&self, policy: DiskFullPolicy) -> Result<()> {
        self.change_options(|options| {
            Arc::make_mut(&mut self.inner.call_options.lock())
                .set_context(|context| context.disk_full_opt = policy.to_wire().into());
            Ok(options.disk_full(policy))
        })
    }

    /// Sets the [source](TransactionOptions::txn_source) that TiKV stores with each write
    /// (client-go: `SetTxnSource`). **From 256 on, change feeds miss the writes.**
    ///
    /// # Errors
    ///
    /// The transaction has ended, or is pipelined and has flushed writes.
    pub fn set_txn_source(&self, source: u64) -> Result<()> {
        self.change_options(|options| {
            self.check_unflushed("txn_source")?;
            Arc::make_mut(&mut self.inner.call_options.lock())
                .set_context(|context| context.txn_source = source);
            Ok(options.txn_source(source))
        })
    }

    /// Sets the [check of the commit timestamp](TransactionOptions::commit_check)
    /// (client-go: `SetSchemaLeaseChecker`, `SetCommitTSUpperBoundCheck`).
    ///
    /// # Errors
    ///
    /// The transaction has ended.
    pub fn set_commit_check(
        &self,
        check: impl Fn(Timestamp) -> Result<()> + Send + Sync + 'static,
    ) -> Result<()> {
        self.change_options(|options| Ok(options.commit_check(check)))
    }

    /// Sets the [filter](TransactionOptions::write_filter) that selects the writes to send, earlier
    /// ones included (client-go: `SetKVFilter`, where `true` means that the write is not sent).
    ///
    /// # Errors
    ///
    /// The transaction has ended, or is pipelined or serializable.
    #[doc(alias = "SetKVFilter")]
    pub fn set_write_filter(
        &self,
        is_sent: impl Fn(&Key, Option<&[u8]>, KeyFlags) -> bool + Send + Sync + 'static,
    ) -> Result<()> {
        self.change_options(|options| Ok(options.write_filter(is_sent)))
    }

    /// Sets the [memory hook](TransactionOptions::memory_hook) of later writes
    /// (client-go: `SetMemoryFootprintChangeHook`).
    ///
    /// # Errors
    ///
    /// The transaction has ended.
    pub fn set_memory_hook(
        &self,
        hook: impl Fn(usize) -> Result<()> + Send + Sync + 'static,
    ) -> Result<()> {
        self.change_options(|options| Ok(options.memory_hook(hook)))
    }

    /// Requires a commit timestamp above `commit_ts`, such as that of a transaction in another
    /// cluster. The commit waits until PD's clock has passed it, and fails at once if PD is more
    /// than `max_lag` behind. After several calls, the highest `commit_ts` and the last `max_lag`
    /// apply. (client-go: `SetCommitWaitUntilTSO`, `SetCommitWaitUntilTSOTimeout`)
    pub fn set_commit_after(&self, commit_ts: Timestamp, max_lag: Duration) {
        let mut after = self.inner.commit_after.lock();
        let commit_ts = commit_ts.max(after.commit_ts);
        *after = CommitAfter { commit_ts, max_lag };
    }

    /// Returns whether [causal consistency](Self::set_causal_consistency) is enough
    /// (client-go: `IsCasualConsistency`).
    pub fn causal_consistency(&self) -> bool {
        self.inner.options.lock().causal_consistency
    }

    /// Returns the [policy](Self::set_disk_full) for writes while TiKV's disks are almost full
    /// (client-go: `GetDiskFullOpt`).
    pub fn disk_full(&self) -> DiskFullPolicy {
        // The policy is read from the context, since the transaction's options lack a policy that
        // was set on the client.
        let context = Context::decode(self.options().context().clone()).unwrap_or_default();
        match context.disk_full_opt() {
            DiskFullOpt::NotAllowedOnFull => DiskFullPolicy::NotAllowedOnFull,
            _ => DiskFullPolicy::AllowedOnAlmostFull,
        }
    }

    /// Returns the timestamp and the maximum lag of [`set_commit_after`](Self::set_commit_after),
    /// if there is such a bound (client-go: `GetCommitWaitUntilTSO`).
    pub fn commit_after(&self) -> Option<(Timestamp, Duration)> {
        let bound = *self.inner.commit_after.lock();
        (!bound.commit_ts.is_zero()).then_some((bound.commit_ts, bound.max_lag))
    }

    /// Returns whether a [memory hook](Self::set_memory_hook) is set (client-go: `MemHookSet`).
    pub fn has_memory_hook(&self) -> bool {
        self.inner.options.lock().hooks.memory.is_some()
    }

    /// Replaces the options, if the new ones are valid.
    fn change_options(
        &self,
        change: impl FnOnce(TransactionOptions) -> Result<TransactionOptions>,
    ) -> Result<()> {
        let mut options = self.inner.options.lock();
        // Checked under the lock: a commit that has begun in the meantime would miss the change.
        self.check_open()?;
        let changed = change(options.clone())?;
        changed.check()?;
        if self.managed {
            changed.check_for_transact()?;
        }
        *options = changed;
        Ok(())
    }

    /// Refuses an option that would apply to only a part of the writes.
    fn check_unflushed(&self, option: &str) -> Result<()> {
        match self.inner.written.pipeline() {
            Some(pipeline) if pipeline.generation() > 0 => Err(Error::invalid_argument(format!(
                "`{option}` can't change after a pipelined transaction has flushed writes: set it \
                 before the first write"
            ))),
            _ => Ok(()),
        }
    }
}
