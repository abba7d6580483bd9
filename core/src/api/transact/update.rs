//! `update`: reads, changes and writes one key in one call.

use std::fmt;

use bytes::Bytes;

use super::group_commit::GroupedCall;
use crate::api::transaction::{Transaction, TransactionOptions, WriteIntent};
use crate::api::transaction_client::TransactionClient;
use crate::base::{Committed, Error, Key, Mutex, Result, Value};
use crate::call::counted;
use crate::driver::{Io, LossCause};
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

    /// The write in the form of a group's queue: `None` for no write, `Some(None)` for a deletion.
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

/// One successful run of the closure of an update.
struct ClosureRun {
    /// The value that the closure got.
    previous: Option<Bytes>,
    decision: Update,
}

impl ClosureRun {
    /// The result of a call whose last run this is. Without a write, it has no commit of its own.
    fn into_updated(self, committed: Committed) -> Updated {
        let ClosureRun { previous, decision } = self;
        match decision {
            Update::Put(value) => Updated {
                previous,
                value: Some(value.into_bytes()),
                committed,
            },
            Update::Delete => Updated {
                previous,
                value: None,
                committed,
            },
            Update::Keep => Updated {
                value: previous.clone(),
                previous,
                committed: Committed::default(),
            },
        }
    }
}

/// The outcome of an update that has tried to join a group.
enum GroupOutcome<E> {
    Updated(Updated),
    /// The last run of the closure has returned this error.
    ClosureFailed(E),
    /// The update needs a transaction of its own.
    RunAlone,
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
    ///   never. This is not retried, since the change could be applied twice. See
    ///   [`with_auto_settle`](Self::with_auto_settle);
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
            if let Some(grouped) = &mut grouped
                && grouped.has_queue()
            {
                match Box::pin(update_in_group(self, grouped, io, change)).await? {
                    GroupOutcome::Updated(updated) => return Ok(Ok(updated)),
                    GroupOutcome::ClosureFailed(error) => return Ok(Err(error)),
                    GroupOutcome::RunAlone => {}
                }
            }

            let mut body = |txn: Transaction| async move {
                txn.stop_caching();
                let previous = txn.get(key).await?;
                let Some(value) = change.lock()(previous.clone())?.into_write() else {
                    let decision = Update::Keep;
                    return Ok::<_, E>(ClosureRun { previous, decision });
                };
                // The value is moved in and out, since its first clone would allocate.
                let writes = [(key.clone(), value)];
                txn.write(&writes, WriteIntent::Overwrite).await?;
                let [(_, value)] = writes;
                let decision = value.map_or(Update::Delete, Update::Put);
                Ok(ClosureRun { previous, decision })
            };
            // The write depends only on the version at the start timestamp, and is committed above
            // it.
            let options = TransactionOptions::optimistic().causal_consistency(true);
            let attempts = self.run_attempts(io, &options, CallKind::Optimistic, None, &mut body);
            let (last_run, committed) = match attempts.await? {
                Ok(finished) => finished,
                Err(error) => return Ok(Err(error)),
            };
            if let Some(grouped) = grouped {
                grouped.count_alone(committed);
            }
            Ok(Ok(last_run.into_updated(committed)))
        });
        // The outer result is that of the call, and the inner one that of the closure.
        Box::pin(call).await?
    }
}

/// Runs an update as a member of groups.
async fn update_in_group<E>(
    client: &TransactionClient,
    call: &mut GroupedCall<'_>,
    io: &Io<'_>,
    change: &Mutex<impl FnMut(Option<Bytes>) -> Result<Update, E>>,
) -> Result<GroupOutcome<E>> {
    let Some(member) = call.join(io, MemberWork::Update).await? else {
        return Ok(GroupOutcome::RunAlone);
    };
    let mut last_run = None;
    let ended = loop {
        match member.next_step().await {
            MemberStep::Run {
                value: previous,
                is_committed,
            } => {
                if last_run.is_some() {
                    io.on_attempt_lost(None, LossCause::NotInGroup);
                }
                let returned = change.lock()(previous.clone());
                // A closure that has failed writes nothing.
                let to_commit = returned.as_ref().map_or(Update::Keep, Update::clone);
                last_run = Some(returned.map(|decision| ClosureRun { previous, decision }));
                // A call that has read a committed value and writes nothing needs no commit.
                if is_committed && matches!(to_commit, Update::Keep) {
                    break Ok(Committed::default());
                }
                member.decide(to_commit.into_write());
            }
            MemberStep::Alone => {
                if last_run.is_some() {
                    io.on_attempt_lost(None, LossCause::NotInGroup);
                }
                return Ok(GroupOutcome::RunAlone);
            }
            MemberStep::Done(ended) => break ended,
        }
    };
    drop(member);
    let Some(committed) = client.settle_group_result(io, ended).await? else {
        io.on_attempt_lost(None, LossCause::NotInGroup);
        return Ok(GroupOutcome::RunAlone);
    };
    Ok(match last_run {
        Some(Ok(run)) => GroupOutcome::Updated(run.into_updated(committed)),
        Some(Err(error)) => {
            io.end_as(CallResult::Invalid);
            GroupOutcome::ClosureFailed(error)
        }
        None => GroupOutcome::RunAlone,
    })
}
