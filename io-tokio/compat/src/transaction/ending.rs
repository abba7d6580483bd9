//! The commit and the rollback of a transaction, also after a commit that has failed or was
//! dropped.
//!
//! In `tikv-client`, a dropped commit stops, a failed one can be repeated, and a rollback decides
//! one whose response was lost. Programs use these to retry without repeating an effect.
//!
//! | state | `commit` | `rollback` |
//! |---|---|---|
//! | `Open` | commits | removes the locks |
//! | `Committing` | resumes or awaits the commit, and goes on in its state | stops and awaits it, and goes on in its state |
//! | `CommitFailed`, undetermined | settles it, and goes on in its state | the same |
//! | `CommitFailed`, temporary | commits a new attempt | removes the locks |
//! | `CommitFailed` otherwise | returns the error again | removes the locks |
//! | `Committed` | succeeds | fails |
//! | `Discarded` | succeeds | succeeds |
//! | `RollingBack` | fails | removes the locks |
//! | `Ended` | fails | fails |

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tikv::error::{DeadlineExceeded, Why};
use tikv::{Committed, Outcome, Timestamp, Transaction, TransactionClient};

use super::options::TransactionOptions;
use super::repeat::{as_error_of_commit, keys_of, take_over};
use crate::error::{Call, Error, Result};

/// The parts of a transaction that its end needs.
#[derive(Debug)]
pub(super) struct Context {
    pub(super) native: Transaction,
    pub(super) client: Arc<TransactionClient>,
    pub(super) options: TransactionOptions,
    pub(super) request_timeout: Duration,
    /// Whether the program may have set native options, which a repeated commit would lack.
    pub(super) is_native_used: AtomicBool,
}

impl Context {
    /// The client, with the retries of the transaction.
    fn client(&self) -> TransactionClient {
        let timeout = self.options.retry_timeout(self.request_timeout);
        let client = self.client.with_retry_timeout(timeout);
        client.with_retries(self.options.retries.region_backoff.retries_left() > 0)
    }
}

/// The progress of a transaction towards its end.
#[derive(Debug)]
pub(super) struct Ending {
    state: State,
    /// The native transaction of the last commit. It is a new one if that was repeated.
    attempt: Transaction,
    /// Whether `settle` has aborted the attempt, which leaves its locks to others.
    is_aborted: bool,
    /// The next attempt, while it takes over the writes. It stays here if that fails or is dropped.
    successor: Option<Transaction>,
}

#[derive(Debug)]
enum State {
    Open,
    /// The commit is running, or its future was dropped.
    Committing(RunningCommit),
    CommitFailed(tikv::Error),
    /// It is committed, but no `commit` has returned that yet.
    Committed(Timestamp),
    /// The commit had nothing to write.
    Discarded,
    /// A rollback is running, has failed, or its future was dropped.
    RollingBack,
    Ended,
}

/// A native commit, which is kept so that a later call gets its result. It stops when this is
/// dropped.
struct RunningCommit {
    /// The mutex makes it `Sync`.
    result: Mutex<BoxFuture<'static, tikv::Result<Committed>>>,
    stop: Box<dyn Fn() + Send + Sync>,
    /// Set if the commit only pauses when its caller leaves. A pessimistic transaction may have
    /// done work under its locks, which it would have to repeat if another took them.
    pause: Option<Box<dyn Fn(bool) + Send + Sync>>,
}

impl RunningCommit {
    fn new(attempt: &Transaction, may_pause: bool) -> Self {
        RunningCommit {
            stop: Box::new(attempt.commit_stopper()),
            pause: may_pause.then(|| Box::new(attempt.commit_pauser()) as _),
            result: Mutex::new(Box::pin(attempt.clone().commit())),
        }
    }

    /// Lets the commit run as long as the returned future exists.
    async fn result(&mut self) -> tikv::Result<Committed> {
        if let Some(pause) = &self.pause {
            pause(false);
        }
        let _on_leave = CallOnDrop(|| match &self.pause {
            Some(pause) => pause(true),
            None => (self.stop)(),
        });
        let result = self.result.get_mut();
        result.unwrap_or_else(PoisonError::into_inner).await
    }
}

impl Drop for RunningCommit {
    fn drop(&mut self) {
        (self.stop)();
    }
}

impl fmt::Debug for RunningCommit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RunningCommit")
    }
}

struct CallOnDrop<F: Fn()>(F);

impl<F: Fn()> Drop for CallOnDrop<F> {
    fn drop(&mut self) {
        self.0();
    }
}

impl Ending {
    pub(super) fn new(native: &Transaction) -> Self {
        Ending {
            state: State::Open,
            attempt: native.clone(),
            is_aborted: false,
            successor: None,
        }
    }

    pub(super) fn is_open(&self) -> bool {
        matches!(self.state, State::Open)
    }

    /// Leaves the end to the native transaction.
    pub(super) fn hand_over(&mut self) {
        self.state = State::Ended;
    }

    pub(super) async fn commit(&mut self, txn: &Context) -> Result<Option<Timestamp>> {
        match self.state {
            State::Open => self.commit_attempt(txn).await,
            State::Committing(_) | State::CommitFailed(_) => Box::pin(self.commit_again(txn)).await,
            State::Discarded if txn.native.key_count() > 0 => {
                return Err(Error::OperationAfterCommitError);
            }
            _ => {}
        }
        match &self.state {
            &State::Committed(commit_ts) => {
                self.state = State::Ended;
                Ok(Some(commit_ts))
            }
            State::Discarded => Ok(None),
            State::CommitFailed(error) => {
                let error = as_error_of_commit(error.clone(), &txn.native, &txn.options);
                Err(Call::Commit.error(error))
            }
            _ => Err(Error::OperationAfterCommitError),
        }
    }

    pub(super) async fn rollback(&mut self, txn: &Context) -> Result<()> {
        if let State::Committing(commit) = &self.state {
            (commit.stop)();
        }
        self.await_commit().await;
        self.settle(txn).await;
        match &self.state {
            State::Ended => return Err(Error::OperationAfterCommitError),
            State::Committed(commit_ts) => return Err(Error::rollback_of_committed(*commit_ts)),
            State::CommitFailed(error) if error.is_undetermined() => {
                return Err(error.clone().into());
            }
            _ => self.state = State::RollingBack,
        }
        let removed = self.remove_locks(txn).await;
        removed.map_err(|error| Call::LockMaintenance.error(error))?;
        self.state = State::Ended;
        Ok(())
    }

    async fn commit_again(&mut self, txn: &Context) {
        self.await_commit().await;
        self.settle(txn).await;
        let may_succeed = matches!(&self.state, State::CommitFailed(error) if error.is_temporary());
        if !may_succeed || txn.is_native_used.load(SeqCst) {
            return;
        }
        match self.replace_attempt(txn).await {
            Ok(()) => self.commit_attempt(txn).await,
            Err(error) => self.state = State::CommitFailed(error),
        }
    }

    /// Replaces an attempt that will never commit by a new one with the same writes.
    async fn replace_attempt(&mut self, txn: &Context) -> tikv::Result<()> {
        self.remove_locks(txn).await?;
        let client = txn.client();
        let new = client
            .begin_with(txn.options.to_pessimistic().native())
            .await?;
        new.buffer().set_limits(0, 0);
        new.make_unpushable();
        self.successor = Some(new.clone());
        // If this future is dropped, one poll starts the rollback, which continues in the background.
        let roll_back = CallOnDrop(|| _ = new.clone().rollback().now_or_never());
        let taken_over = take_over(&client, &self.attempt, &new).await;
        std::mem::forget(roll_back);
        if let Err(error) = taken_over {
            return new.rollback().await.and(Err(error));
        }
        self.successor = None;
        self.attempt = new;
        self.is_aborted = false;
        Ok(())
    }

    async fn commit_attempt(&mut self, txn: &Context) {
        let commit = RunningCommit::new(&self.attempt, txn.options.is_pessimistic());
        self.state = State::Committing(commit);
        self.await_commit().await;
    }

    /// Waits for the result of a running commit.
    async fn await_commit(&mut self) {
        let State::Committing(commit) = &mut self.state else {
            return;
        };
        self.state = match commit.result().await {
            Ok(committed) => committed
                .commit_ts
                .map_or(State::Discarded, State::Committed),
            Err(error) => State::CommitFailed(error),
        };
    }

    /// Decides an undetermined commit. If that fails, it stays undetermined.
    async fn settle(&mut self, txn: &Context) {
        let State::CommitFailed(tikv::Error::Undetermined(commit)) = &self.state else {
            return;
        };
        let Some(token) = commit.token() else {
            return;
        };
        match txn.client().settle(token).await {
            Ok(Outcome::Committed(commit_ts)) => self.state = State::Committed(commit_ts),
            Ok(Outcome::NotCommitted) => {
                self.is_aborted = true;
                // A temporary error, so that the commit can be repeated.
                let late = DeadlineExceeded::new(Why::Response, 0, Some(commit.cause.clone()));
                self.state = State::CommitFailed(tikv::Error::DeadlineExceeded(late.into()));
            }
            Ok(Outcome::TooOld) | Err(_) => {}
        }
    }

    async fn remove_locks(&self, txn: &Context) -> tikv::Result<()> {
        if let Some(successor) = &self.successor {
            return successor.rollback_checked().await;
        }
        if !self.is_aborted {
            return self.attempt.rollback_checked().await;
        }
        let client = txn.client();
        let start_ts = self.attempt.start_timestamp();
        for (region, _) in client.regions().group_keys(keys_of(&self.attempt)).await? {
            let scan = client.locks().scan(region.range);
            let mut locks = scan.started_before(start_ts.next()).into_vec().await?;
            locks.retain(|lock| lock.held_by() == start_ts);
            client.locks().try_resolve(locks).await?;
        }
        Ok(())
    }
}
