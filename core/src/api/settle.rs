//! `settle`, which decides an undetermined commit, and the option with which calls do that
//! themselves. The protocol is in `txn::resolver`, and the steps of the option in `auto_settle`.

use std::time::Duration;

use super::transaction_client::TransactionClient;
use crate::base::{CommitToken, Error, Outcome, Result, boxed};
use crate::call::{Call, counted};
use crate::txn::lock::verdict::TxnOutcome;

/// # Undetermined commits
impl TransactionClient {
    /// Returns a client that [settles](Self::settle) its undetermined commits itself, for up to
    /// `limit` each. A call that returns `Ok` has then taken effect exactly once, and its error
    /// means that it never will, unless that error is still [`Error::Undetermined`]. The exception
    /// is [`Error::TransactionEnded`] from a `commit`: a clone may have committed the transaction.
    ///
    /// | the commit | the call |
    /// |---|---|
    /// | has taken effect | returns `Ok`, with the output of that run of its closure |
    /// | has not | runs again, or fails with [`Error::DeadlineExceeded`] if its timeout has passed |
    /// | can't be settled | fails with [`Error::Undetermined`], which has the token |
    ///
    /// A commit can't be settled if the cluster does not respond within `limit`, if the client is
    /// closed, or if GC has passed the start of the transaction. The error's
    /// [`cause`](crate::error::Undetermined::cause) says which.
    ///
    /// `limit` begins when the commit has become undetermined, which is usually at the call's
    /// timeout. So **a call can take as long as its timeout and `limit` together**. Choose a limit
    /// that covers the election of a leader, such as 30 s. Below 10 s, there may be no time to send
    /// a lost request again. Options that limit retries do not apply within the limit. A limit of
    /// zero turns the option off, which is the default.
    ///
    /// A call runs again as it does after a conflict. So without a timeout, `transact` has no limit
    /// on its runs, even with [`with_retries(false)`](Self::with_retries).
    ///
    /// The option applies to [`transact`](Self::transact), [`update`](Self::update),
    /// [`put`](Self::put) and the other writes in one call, in all commit modes and with
    /// [group commit](Self::with_group_commit). It also applies to the
    /// [`commit`](crate::Transaction::commit) of a transaction that this client begins. That call
    /// can't run again: if its timeout has not passed, it fails with [`Error::Restart`].
    ///
    /// The client writes no further key, and sends no further request unless a commit is
    /// undetermined. It can't settle a commit whose future you drop, or whose process crashes: see
    /// [`commit_token`](crate::Transaction::commit_token).
    ///
    /// ```
    /// # use std::time::Duration;
    /// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
    /// let client = client.with_timeout(Duration::from_secs(5));
    /// let client = client.with_auto_settle(Duration::from_secs(30));
    /// match client.insert("order/7", "a lamp").await {
    ///     Ok(_) => println!("placed"),
    ///     Err(error) if error.is_undetermined() => println!("unknown after 30 s: {error}"),
    ///     Err(error) => println!("not placed: {error}"),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    #[must_use = "this returns a new client, and does not change the original"]
    pub fn with_auto_settle(&self, limit: Duration) -> Self {
        let limit = Some(limit).filter(|limit| !limit.is_zero());
        self.with(|call_options| call_options.auto_settle = limit)
    }

    /// Returns whether a transaction is committed, and **aborts it if it is undecided**.
    ///
    /// [`Committed`](Outcome::Committed) and [`NotCommitted`](Outcome::NotCommitted) are final. Any
    /// client of the same cluster and keyspace may call this, repeatedly, and even before or during
    /// the commit, which then fails unless it has already taken effect. The call takes one to four
    /// round trips, and does not wait for locks to expire. Once GC has reached the start of the
    /// transaction, it may return [`TooOld`](Outcome::TooOld).
    ///
    /// If other calls of this client still wait for the same
    /// [group commit](Self::with_group_commit), the call first waits for it too: for up to a
    /// second, or half of its timeout if that is less.
    ///
    /// `Committed` does not imply a write: a transaction that only locks keys can be undetermined
    /// too. To get the output of a closure of `transact` or `update` as well, use
    /// [`with_auto_settle`](Self::with_auto_settle).
    ///
    /// If a pessimistic transaction has written keys through [`buffer`](crate::Transaction::buffer)
    /// without locking them, the call may wait up to its `txn.safe_window` (2 s). If client-go
    /// or TiDB can meet its locks, turn off async commit for such a transaction: they may roll back
    /// its expired locks while a late prewrite commits the other keys.
    ///
    /// [`Gc::delete_range`](crate::Gc::delete_range) and
    /// [`unsafe_destroy_range`](crate::Gc::unsafe_destroy_range) erase the records of commits. If
    /// such a deletion has covered a key of the transaction, `NotCommitted` may be wrong.
    ///
    /// ```
    /// # use tikv_core::{Error, Outcome, Result, TransactionClient};
    /// /// Returns whether the order was placed.
    /// async fn order(client: &TransactionClient) -> Result<bool> {
    ///     let Err(error) = client.insert("order/7", "a lamp").await else {
    ///         return Ok(true);
    ///     };
    ///     if let Error::Undetermined(commit) = &error
    ///         && let Some(token) = commit.token()
    ///     {
    ///         match client.settle(token).await {
    ///             Ok(Outcome::Committed(_)) => return Ok(true),
    ///             Ok(Outcome::NotCommitted) => return Ok(false),
    ///             // Still undetermined. The first error says so, and has the token.
    ///             Ok(Outcome::TooOld) | Err(_) => {}
    ///         }
    ///     }
    ///     Err(error)
    /// }
    /// ```
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidArgument`]: the token is from another cluster or keyspace, or its
    ///   timestamp is in the future. Nothing is changed;
    /// - any other, as when a region or PD is unavailable: the outcome is still unknown. Call this
    ///   again, and do not run the transaction again.
    ///
    /// # Dropping the future
    ///
    /// The transaction may have been aborted. The call can be repeated.
    pub async fn settle(&self, token: &CommitToken) -> Result<Outcome> {
        let settle = counted!(self.handle, "settle", CLEANUP_MS, |call| {
            self.check_token(call, token).await?;
            let shared = &self.shared;
            shared.wait_for_shared_commit(call, token.start_ts).await;
            match shared.read_services.resolver.settle(call, token).await {
                Ok(TxnOutcome::Committed(commit_ts)) => Ok(Outcome::Committed(commit_ts)),
                Ok(TxnOutcome::RolledBack) => Ok(Outcome::NotCommitted),
                Err(Error::SnapshotTooOld { .. }) => Ok(Outcome::TooOld),
                Err(error) => Err(error),
            }
        });
        boxed(settle).await
    }

    /// Checks a token that comes from the application.
    async fn check_token(&self, call: &mut Call<'_>, token: &CommitToken) -> Result<()> {
        let cluster = &self.handle.cluster;
        token.check_origin(cluster.pd.cluster_id(), cluster.regions.codec().keyspace())?;
        // A rollback record in the future would make all writes of its key conflict until then.
        let services = &self.shared.read_services;
        match services.check_reached(call, token.start_ts).await {
            Err(Error::InvalidArgument { message }) => Err(Error::invalid_argument(format!(
                "the commit token is invalid: {message}"
            ))),
            checked => checked,
        }
    }
}
