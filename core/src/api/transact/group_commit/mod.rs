//! Group commit: concurrent writes of single keys share transactions. `crate::group` makes the
//! decisions. `member` has the waits of a call, and `task` the requests of a group.

mod member;
mod task;

use std::slice;

use futures_util::future::BoxFuture;

pub(super) use self::member::GroupedCall;
use crate::api::auto_settle::auto_settle;
use crate::api::transaction::WriteIntent;
use crate::api::transaction_client::TransactionClient;
use crate::base::{Committed, Error, Result, boxed};
use crate::call::counted;
use crate::driver::Io;
use crate::group::{MemberStep, MemberWork};
use crate::txn::buffer::KeyWrite;

/// # Group commit
impl TransactionClient {
    /// Returns a client whose concurrent [`put`](Self::put), [`delete`](Self::delete),
    /// [`update`](Self::update) and [`try_update`](Self::try_update) calls may share a commit. TiKV
    /// then makes one Raft write for many calls. This helps if many tasks write to one key or
    /// region at the same time. A call that is alone is sent at once, as without the option.
    ///
    /// Each call stays linearizable and durable, and has its own timeout and errors. But the calls
    /// of a group share a commit timestamp and a [token](crate::CommitToken), and **snapshots and
    /// change feeds see only the last value that a group has written to a key**. The closure of
    /// `update` may get a value that is not committed yet. It runs again if that commit fails, or
    /// is delayed by a lock or an error of the store.
    ///
    /// Clones share their groups if all their options but the timeout are equal. Calls whose
    /// retries are limited always run alone. The page "Group commit" of the book has the whole
    /// contract.
    ///
    /// ```
    /// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
    /// let client = client.with_group_commit();
    /// // In a service, each request handler would make one of these calls.
    /// let puts = (0..100).map(|id| client.put(format!("seen/{id}"), "today"));
    /// for result in futures_util::future::join_all(puts).await {
    ///     result?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    #[must_use = "this returns a new client, and does not change the original"]
    pub fn with_group_commit(&self) -> Self {
        self.with(|call_options| call_options.group_commit = true)
    }

    /// Commits a put or a delete, in a group if it can.
    pub(in crate::api) fn write_in_group<'a>(
        &'a self,
        label: &'static str,
        write: &'a KeyWrite,
    ) -> BoxFuture<'a, Result<Committed>> {
        let (key, value) = write;
        let writes = slice::from_ref(write);
        let Some(mut call) = GroupedCall::begin(self, key, value.as_ref()) else {
            return self.write_blindly(label, writes, WriteIntent::Overwrite);
        };
        boxed(counted!(self.handle.driver, label, |io| {
            if call.has_queue()
                && let Some(member) = call.join(io, MemberWork::Write(value.clone())).await?
                && let MemberStep::Done(ended) = member.next_step().await
            {
                drop(member);
                if let Some(committed) = self.settle_group_result(io, ended).await? {
                    return Ok(committed);
                }
            }
            let committed = boxed(self.retry_writes(io, writes, WriteIntent::Overwrite)).await?;
            call.count_alone(committed);
            Ok(committed)
        }))
    }

    /// The result of a call whose group has `ended`, after it has left the queue. `None` if the
    /// call has settled the group's commit as not committed, and has time to run alone.
    pub(super) async fn settle_group_result(
        &self,
        io: &Io<'_>,
        ended: Result<Committed>,
    ) -> Result<Option<Committed>> {
        let Err(Error::Undetermined(commit)) = ended else {
            return ended.map(Some);
        };
        match boxed(auto_settle(io, &self.handle, &self.shared, commit, None)).await {
            Err(Error::Restart { .. }) => Ok(None),
            settled => settled.map(Some),
        }
    }
}
