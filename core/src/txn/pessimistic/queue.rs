//! The wait of a call for the transaction's earlier work: its permit, and the removal of locks on
//! its keys.
//!
//! A call waits in a task, as [`attached`](crate::task::attached) work, so that it leaves the queue
//! even if its future is not polled. The wait for a permit always has a timer, so a closed driver
//! ends it.
//!
//! A dropped lock call keeps its permit. If its store does not respond, a later call in the queue
//! stops it. The stopped call fails like one that has timed out: its keys are rolled back at once,
//! and again after a late response.

use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::poll_immediate;

use super::call_order::CallPermit;
use super::locks::{RunningCall, TxnLocks};
use crate::base::{Error, Instant, Key, Result, Why, earliest};
use crate::call::CallOptions;
use crate::cluster::OVERDUE;
use crate::dispatch::concurrency;
use crate::driver::Io;
use crate::plant;
use crate::task::until;

/// The interval at which a queued call looks for dropped calls ahead of it.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

impl TxnLocks {
    /// Waits until earlier calls have ended. Later calls wait until the result is dropped. Fails if
    /// the deadline has passed, or the transaction has ended meanwhile.
    pub(crate) async fn enter(&self, io: &Io<'_>, deadline: Option<Instant>) -> Result<CallPermit> {
        let permit = self.call_order.enter();
        self.wait_for_permit(io, deadline, &[], permit.wait_exclusive())
            .await?;
        self.check_open()?;
        Ok(permit)
    }

    /// Waits until `permit` covers these sorted, distinct keys of a lock call, which may run together
    /// with calls on other keys. It also waits for the removal of their earlier locks.
    pub(super) async fn wait_for_keys(
        &self,
        io: &Io<'_>,
        call_options: &CallOptions,
        permit: &mut CallPermit,
        keys: &[Key],
    ) -> Result<()> {
        let deadline = call_options.deadline(io.began());
        let wait = self.permit_for_keys(permit, call_options, keys);
        self.wait_for_permit(io, deadline, keys, wait).await?;
        if self.is_releasing() && !self.table().has_ended() {
            self.until_released(io, call_options, keys).await?;
        }
        Ok(())
    }

    /// Waits, without a deadline, until `permit` covers these distinct keys.
    pub(super) async fn permit_for_keys(
        &self,
        permit: &mut CallPermit,
        options: &CallOptions,
        keys: &[Key],
    ) {
        let keys_max = concurrency(&options.config, options.config.txn.commit_concurrency);
        // The call that chooses the primary has an exclusive permit until it has locked or unset
        // it.
        let may_share = || self.table().allows_joined_calls();
        permit.wait_for_keys(keys, keys_max, may_share).await;
    }

    pub(super) fn check_open(&self) -> Result<()> {
        if self.table().has_ended() {
            return Err(Error::TransactionEnded);
        }
        Ok(())
    }

    /// Awaits `acquire`, the wait for the permit of a call that locks these sorted keys.
    ///
    /// Meanwhile it stops dropped calls on other keys: at first those that have had no response
    /// for [`OVERDUE`], and all of them once half of the time to the deadline has passed.
    pub(super) async fn wait_for_permit(
        &self,
        io: &Io<'_>,
        deadline: Option<Instant>,
        keys: &[Key],
        acquire: impl Future<Output = ()>,
    ) -> Result<()> {
        let mut acquire = pin!(acquire);
        io.expect_wait(true);
        if poll_immediate(acquire.as_mut()).await.is_some() {
            return Ok(());
        }

        let mut now = io.now();
        let halfway = deadline.map(|deadline| now + deadline.since(now) / 2);
        loop {
            let phase_end = halfway.filter(|at| now < *at).or(deadline);
            let check_at = earliest(phase_end, Some(now + CHECK_INTERVAL));
            let timeout = match until(io, check_at, Why::EarlierLockCall, acquire.as_mut()).await {
                Err(error @ Error::DeadlineExceeded(_)) => error,
                result => return result,
            };
            now = io.now();
            if deadline.is_some_and(|deadline| now >= deadline) {
                return Err(self.cluster().explain(timeout, &self.removals.tasks, now));
            }

            let silence = if halfway.is_some_and(|at| now >= at) {
                Duration::ZERO
            } else {
                OVERDUE
            };
            for call in self.running_calls() {
                call.stop_if_silent(keys, silence, now);
            }
        }
    }

    pub(super) fn add_call(&self, call: &Arc<impl RunningCall + 'static>) {
        let weak = Arc::downgrade(call);
        self.calls.lock().push(weak);
    }

    /// Removes a call whose task has ended. Its caller can keep the call for much longer.
    pub(super) fn remove_call(&self, call: &impl RunningCall) {
        let mut calls = self.calls.lock();
        calls.retain(|other| !std::ptr::addr_eq(other.as_ptr(), call));
    }

    pub(super) fn running_calls(&self) -> Vec<Arc<dyn RunningCall>> {
        self.calls.lock().iter().filter_map(Weak::upgrade).collect()
    }

    /// Whether any lock is being removed.
    pub(crate) fn is_releasing(&self) -> bool {
        !self.releasing.is_empty()
    }

    /// Waits, with a permit for these keys, until none of their locks is being removed. Fails at
    /// the timeout or the retry timeout.
    pub(crate) async fn until_released(
        &self,
        io: &Io<'_>,
        call_options: &CallOptions,
        keys: &[Key],
    ) -> Result<()> {
        plant!(JoinCallsOnOneKey => Ok(()));
        let deadline = call_options.wait_deadline(io);
        let wait = self.releasing.wait_for(keys);
        let released = until(io, deadline, Why::EarlierLockCall, wait).await;
        released.map_err(|error| {
            self.cluster()
                .explain(error, &self.removals.tasks, io.now())
        })
    }
}
