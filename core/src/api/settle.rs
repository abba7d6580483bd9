//! `settle`, which decides an undetermined commit. The protocol is in `txn::resolver`.

use super::transaction_client::TransactionClient;
use crate::base::{CommitToken, Error, Outcome, Result, boxed};
use crate::call::counted;

/// # Undetermined commits
impl TransactionClient {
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
    /// too. If a closure of `transact` or `update` decides what to write, keep its last decision in
    /// a variable.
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
        let cluster = &self.handle.cluster;
        let services = &self.shared.read_services;
        let settle = counted!(self.handle, "settle", CLEANUP_MS, |call| {
            token.check_origin(cluster.pd.cluster_id(), cluster.regions.codec().keyspace())?;
            // A rollback record in the future would make all writes of its key conflict until then.
            services
                .check_reached(call, token.start_ts)
                .await
                .map_err(|error| match error {
                    Error::InvalidArgument { message } => {
                        Error::invalid_argument(format!("the commit token is invalid: {message}"))
                    }
                    other => other,
                })?;
            self.wait_for_shared_commit(call, token.start_ts).await;
            services.resolver.settle(call, token).await
        });
        boxed(settle).await
    }
}
