//! `update`: reads, changes and writes one key in one call.

use std::fmt;

use bytes::Bytes;

use super::group_commit::GroupedCall;
use crate::api::transaction::{Transaction, TransactionOptions, WriteIntent};
use crate::api::transaction_client::TransactionClient;
use crate::base::{Committed, Error, Key, Mutex, Result, Value};
use crate::call::counted;
use crate::driver::Io;
use crate::group::{MemberStep, MemberWork};
use crate::telemetry::metrics::CallResult;
use crate::txn::contention::CallKind;

/// The decision of the closure of [`update`](TransactionClient::update).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Update {
    /// Writes this value.
    Put(Value),
    /// Deletes the key.
    Delete,
    /// Leaves the key as it is. Nothing is committed.
    Keep,
}

impl Update {
    /// Returns [`Update::Put`] of anything that converts to a value.
    pub fn put(value: impl Into<Value>) -> Self {
        Update::Put(value.into())
    }

    /// Its write, if it has one. A deletion has no value.
    fn into_write(self) -> Option<Option<Value>> {
        match self {
            Update::Put(value) => Some(Some(value)),
            Update::Delete => Some(None),
            Update::Keep => None,
        }
    }
}

/// The result of [`update`](TransactionClient::update).
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Updated {
    /// The value that the last run of the closure got; `None` if the key did not exist.
    pub previous: Option<Bytes>,
    /// The value after the call; `None` if the key does not exist.
    pub value: Option<Bytes>,
    /// The commit. It has no timestamp after [`Update::Keep`].
    pub committed: Committed,
}

impl Updated {
    /// The result of a closure that got `previous`. Without a write, it has no commit of its own.
    fn new(previous: Option<Bytes>, write: Option<Option<Value>>, committed: Committed) -> Self {
        match write {
            Some(value) => Updated {
                previous,
                value: value.map(Value::into_bytes),
                committed,
            },
            None => Updated {
                value: previous.clone(),
                previous,
                committed: Committed::default(),
            },
        }
    }
}

/// Prints the values as [`Value`]s, which can be redacted.
impl fmt::Debug for Updated {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Updated")
            .field("previous", &self.previous.clone().map(Value::from))
            .field("value", &self.value.clone().map(Value::from))
            .field("committed", &self.committed)
            .finish()
    }
}

/// # Read-modify-write of one key
impl TransactionClient {
    /// Reads a key, passes its value to `change`, and commits the decision. No other write comes in
    /// between: the call is linearizable, like [`get`](Self::get) and [`put`](Self::put).
    ///
    /// This takes three round trips: a timestamp, the read, and a one-phase or async commit. It
    /// takes two with [`Update::Keep`], and five if the [configuration](crate::config::TxnConfig)
    /// turns both commit modes off.
    ///
    /// After a conflict, or a wait for other calls, `change` runs again, until the call commits or
    /// its [timeout](Self::with_timeout) expires. Only its last run counts, so it should have no
    /// side effects. Concurrent updates of one key take effect in any order. They take turns as [in
    /// `transact`](Self#busy-keys). So a key gets about one write in three round trips, unless the
    /// client has [group commit](Self::with_group_commit).
    ///
    /// The commit is ordered after every commit that was acknowledged before the call began. To
    /// decide by other keys too, use [`transact`](Self::transact).
    ///
    /// ```
    /// # use tikv_core::Update;
    /// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
    /// let claim = client.update("job/7", |state| match state.as_deref() {
    ///     Some(b"waiting") => Update::put("running"),
    ///     Some(b"done") => Update::Delete,
    ///     _ => Update::Keep,
    /// });
    /// let is_mine = claim.await?.previous.as_deref() == Some(b"waiting");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// - [undetermined](Error::is_undetermined): the last decision may be committed now, later or
    ///   never. This is not retried, since the change could be applied twice;
    /// - [`Error::Locked`]: another transaction kept the key locked;
    /// - any other, such as for a key or value that is too large: nothing is written.
    ///
    /// # Dropping the future
    ///
    /// A commit that has begun continues, and may succeed.
    pub async fn update(
        &self,
        key: impl Into<Key>,
        mut change: impl FnMut(Option<Bytes>) -> Update,
    ) -> Result<Updated> {
        self.try_update(key, move |old| Ok(change(old))).await
    }

    /// Like [`update`](Self::update), with a closure that can fail. Its error ends the call, and
    /// nothing is written.
    ///
    /// ```
    /// # use tikv_core::{TransactionClient, Update};
    /// type BoxError = Box<dyn std::error::Error + Send + Sync>;
    ///
    /// async fn count_visit(client: &TransactionClient) -> Result<u64, BoxError> {
    ///     let mut count = 0;
    ///     let increment = |old: Option<bytes::Bytes>| -> Result<Update, BoxError> {
    ///         count = 1 + str::from_utf8(old.as_deref().unwrap_or(b"0"))?.parse::<u64>()?;
    ///         Ok(Update::put(count.to_string()))
    ///     };
    ///     client.try_update("visits", increment).await?;
    ///     Ok(count)
    /// }
    /// ```
    ///
    /// # Errors
    ///
    /// That of `change`, or as [`update`](Self::update).
    ///
    /// # Dropping the future
    ///
    /// As [`update`](Self::update).
    pub async fn try_update<E: From<Error>>(
        &self,
        key: impl Into<Key>,
        change: impl FnMut(Option<Bytes>) -> Result<Update, E>,
    ) -> Result<Updated, E> {
        let key = &key.into();
        // The futures of the attempts share the closure. They never overlap.
        let change = &Mutex::new(change);
        let call = counted!(self.handle.driver, "update", |io| {
            let mut grouped = GroupedCall::begin(self, key, None);
            if let Some(call) = &mut grouped
                && call.has_queue()
                && let Some(updated) = Box::pin(update_in_group(call, io, change)).await?
            {
                return Ok(updated);
            }
            let mut body = |txn: Transaction| async move {
                txn.stop_caching();
                let previous = txn.get(key).await?;
                let Some(value) = change.lock()(previous.clone())?.into_write() else {
                    return Ok::<_, E>((previous, None));
                };
                // The value is moved in and out, since its first clone would allocate.
                let writes = [(key.clone(), value)];
                txn.write(&writes, WriteIntent::Overwrite).await?;
                let [(_, value)] = writes;
                Ok((previous, Some(value)))
            };
            // The write depends only on the version at the start timestamp, and is committed above
            // it.
            let options = TransactionOptions::optimistic().causal_consistency(true);
            let ended = self.run_attempts(io, &options, CallKind::Optimistic, None, &mut body);
            Ok(ended.await?.map(|((previous, write), committed)| {
                if let Some(call) = grouped {
                    call.count_alone(committed);
                }
                Updated::new(previous, write, committed)
            }))
        });
        Box::pin(call).await?
    }
}

/// Runs an update as a member of groups. Returns `None` if it is to run alone. The inner result is
/// that of `change`.
async fn update_in_group<E>(
    call: &mut GroupedCall<'_>,
    io: &Io<'_>,
    change: &Mutex<impl FnMut(Option<Bytes>) -> Result<Update, E>>,
) -> Result<Option<Result<Updated, E>>> {
    let Some(member) = call.join(io, MemberWork::Update).await? else {
        return Ok(None);
    };
    let mut last_run = None;
    let committed = loop {
        let (previous, is_committed) = match member.next_step().await {
            MemberStep::Run {
                value,
                is_committed,
            } => (value, is_committed),
            MemberStep::Alone => return Ok(None),
            MemberStep::Done(ended) => break ended?,
        };
        let decision = change.lock()(previous.clone()).map(Update::into_write);
        let write = decision.as_ref().ok().cloned().flatten();
        last_run = Some((previous, decision));
        if is_committed && write.is_none() {
            break Committed::default();
        }
        member.decide(write);
    };
    Ok(last_run.map(|(previous, decision)| {
        let write = decision.inspect_err(|_| io.end_as(CallResult::Invalid))?;
        Ok(Updated::new(previous, write, committed))
    }))
}
