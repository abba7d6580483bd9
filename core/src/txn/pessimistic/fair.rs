//! The calls that begin and end the attempts of a statement with fair locking.
//!
//! Attempts end between two lock calls, with a permit of their own. So a statement that its caller
//! drops is cancelled once the running call has ended. (client-go: `StartAggressiveLocking`,
//! `RetryAggressiveLocking`, `DoneAggressiveLocking`, `CancelAggressiveLocking`)

use std::sync::Arc;

use super::locks::TxnLocks;
use super::statement::Ending;
use crate::backoff::budget;
use crate::base::{Key, Result};
use crate::call::{Call, CallOptions};
use crate::driver::io::spawn;
use crate::driver::{Driver, Io};

impl TxnLocks {
    /// Begins a statement, unless another one is running.
    pub(crate) fn begin_statement(&self) -> Result<()> {
        self.table().begin_statement()
    }

    pub(crate) fn has_statement(&self) -> bool {
        self.table().has_statement()
    }

    /// Whether the current attempt of the statement holds a lock of `key`.
    pub(crate) fn is_locked_by_attempt(&self, key: &Key) -> bool {
        self.table().of_attempt(key, false).is_some()
    }

    /// Ends the attempt. If it `is_retried`, the next one reads at a new timestamp. Otherwise the
    /// statement ends, and the transaction keeps what the attempt has locked. Fails if the deadline
    /// has passed, PD is unavailable or the transaction has ended. After a failure, the attempt has
    /// not ended.
    pub(crate) async fn end_attempt(
        self: &Arc<Self>,
        io: &Io<'_>,
        call_options: &Arc<CallOptions>,
        is_retried: bool,
    ) -> Result<()> {
        let permit = self.enter(io, call_options.deadline(io.began())).await?;
        let ending = if is_retried {
            let mut call = Call::new(io, call_options, budget::TSO_MS);
            let locked_at = self.for_update_ts();
            let read_ts = self.renew_for_update_ts(&mut call).await?;
            // The next attempt may abandon the primary that the present locks name.
            self.table().on_late_rollback(locked_at);
            call_options.update_stats(|report| report.locking.retries += 1);
            Ending::Retry(read_ts)
        } else {
            Ending::Finish
        };
        let release = self.with(|table, buffer| table.end_attempt(buffer, ending));
        self.remove_later(io, call_options, release);
        // The permit is held until the removal has claimed its keys: see `releasing`.
        drop(permit);
        Ok(())
    }

    /// Ends the statement and releases its locks, in the background.
    pub(crate) fn drop_statement(
        self: &Arc<Self>,
        driver: &Arc<dyn Driver>,
        call_options: Arc<CallOptions>,
    ) {
        // Joins the queue at once, before the next statement can lock anything.
        let permit = self.call_order.enter();
        let needs_cancel = self.table().drop_statement();
        if !needs_cancel {
            return;
        }
        self.pass_late_rollbacks();
        let locks = self.clone();
        let running = self.cluster().background.enter();
        let pending = self.removals.begin();
        spawn(driver, "pessimistic_rollback", move |io| async move {
            let _running = running;
            // The first wait also stops dropped calls that hang. It fails only if the driver is
            // closed. The earlier calls then end by themselves, and the second wait sees that.
            let _ = locks
                .wait_for_permit(&io, None, &[], permit.wait_exclusive())
                .await;
            permit.wait_exclusive().await;
            let release = locks.with(|table, buffer| table.end_attempt(buffer, Ending::Cancel));
            // `removal` claims the keys and registers itself at once. So it is called before the
            // permit and `pending` end, and only its requests run after that.
            let removal = locks.removal(&call_options, release);
            drop(permit);
            pending.end();
            removal(io).await;
        });
    }

    /// Ends the statement, if there is one, because the transaction commits. Fails if it is still
    /// running and has locked keys.
    pub(crate) fn end_statement(
        self: &Arc<Self>,
        io: &Io<'_>,
        call_options: &Arc<CallOptions>,
    ) -> Result<()> {
        let release = self.with(|table, buffer| table.cancel_for_commit(buffer))?;
        self.remove_later(io, call_options, release);
        Ok(())
    }
}
