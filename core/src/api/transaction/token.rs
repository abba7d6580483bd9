//! `commit_token`, which fixes the primary key before the commit.

use super::{Mode, Transaction};
use crate::base::{CommitToken, Error, Result};
use crate::commit::{Mutations, token_of};
use crate::txn::buffer::MemBuffer;

/// # The token of a commit
impl Transaction {
    /// Returns the token with which any process can [settle](crate::TransactionClient::settle) the
    /// commit, or `None` if there is nothing to commit. Sends no request.
    ///
    /// A crash or a dropped [`commit`](Self::commit) returns no error that could carry a token. To
    /// learn the outcome even then, store this token before the commit.
    ///
    /// Call it after the last write: from now on, writes, lock calls and
    /// [`rollback_to`](Self::rollback_to) fail as [invalid](Error::InvalidArgument). Plain reads,
    /// the commit and a rollback still work, and another call returns the same token. If the
    /// primary key changes all the same, through a lock call that is still awaited, the buffer's
    /// flags or a write filter, the commit fails as invalid.
    ///
    /// You can take the token while a dropped lock call or statement is still running. If the
    /// transaction has no other locks, it releases the locks of that call or statement, and commits
    /// without locks. A pessimistic transaction that has locks, and has written other keys without
    /// locking them or asking for a check, commits in two phases.
    ///
    /// ```
    /// # fn save(_: String) {}
    /// # async fn example(txn: tikv_core::Transaction) -> tikv_core::Result<()> {
    /// txn.put("order/7", "paid").await?;
    /// if let Some(token) = txn.commit_token()? {
    ///     // After a crash: `client.settle(&saved.parse()?)`.
    ///     save(token.to_string());
    /// }
    /// txn.commit().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidArgument`] in a pipelined transaction, and inside
    ///   [`transact`](crate::TransactionClient::transact), which would retry an attempt that was
    ///   settled. Their [`Undetermined`](crate::error::Undetermined) errors have tokens;
    /// - the same while a statement with [fair locking](Self::fair_locking) runs;
    /// - [`Error::TransactionEnded`] once a commit or a rollback has begun;
    /// - an error that the commit would return before its first request.
    pub fn commit_token(&self) -> Result<Option<CommitToken>> {
        let filter = self.inner.options.lock().hooks.mutation_filter.clone();
        let mut buffer = self.lock_buffer();
        // Checked under the lock: a commit that has begun in the meantime would miss the token.
        self.check_open()?;
        if self.managed || self.mode() == Mode::Pipelined {
            return Err(Error::invalid_argument(
                "`commit_token` can't be used inside `transact` or in a pipelined transaction: take \
                 the token from an `Undetermined` error, or use `begin`",
            ));
        }
        if let Some(locks) = self.inner.written.locks()
            && locks.has_statement()
        {
            return Err(Error::invalid_argument(
                "a statement can release the primary lock: finish it before `commit_token`",
            ));
        }
        if let Some(token) = self.inner.token.get() {
            return Ok(token.as_deref().cloned());
        }

        let locks = self.inner.written.locks();
        let abandoned = locks.filter(|locks| locks.is_primary_abandoned());
        let mut primary = self.primary_lock().filter(|_| abandoned.is_none());
        if primary.is_none() {
            buffer.seal();
            let mutations = Mutations::collect_filtered(&buffer, false, filter.as_ref())?;
            primary = mutations.and_then(|it| it.committed_primary());
        }
        if primary.is_some() {
            self.check_writable()?;
        }

        // Under the buffer's lock, so that no call records a lock after the choice above.
        if let Some(locks) = abandoned {
            locks.refuse_locks();
        }
        buffer.freeze();
        let token =
            primary.map(|key| token_of(&self.inner.shared.cluster, self.inner.start_ts, &key));
        self.inner.token.get_or_init(|| token.clone().map(Box::new));
        Ok(token)
    }

    /// Checks that the transaction is open and has no token, without locking its buffer.
    pub(super) fn check_may_lock(&self) -> Result<()> {
        self.check_open()?;
        if self.inner.token.get().is_some() {
            return Err(MemBuffer::frozen());
        }
        Ok(())
    }
}

/// Checks that the result of `commit_token` describes the commit of these mutations.
pub(super) fn check_primary(token: Option<&CommitToken>, mutations: &Mutations) -> Result<()> {
    if token.map(|it| &it.primary) == mutations.committed_primary().as_ref() {
        Ok(())
    } else {
        Err(Error::invalid_argument(
            "the primary key has changed since `commit_token`, so the token would not find this \
             commit: take it after all writes and lock calls have ended",
        ))
    }
}
