//! The transactions that start, advance and end a mirror in its target.
//!
//! Each checks and writes the key of the checkpoint. That orders the transactions of all processes:
//! a late commit of an earlier attempt, or one of a replaced mirror, conflicts on it.

use tikv::error::Escaped;
use tikv::{
    DiskFullPolicy, Key, KeyRange, Snapshot, Transaction, TransactionClient, TransactionOptions,
};

use crate::copy::batch::Mutation;
use crate::copy::client::write_in;
use crate::copy::records::{
    self, Ended, MirrorState, Record, Refuses, checkpoint_key, ended_key, unreadable,
};
use crate::copy::text::Digits;
use crate::failure::Failure;

/// Each claim deletes this key, so that mirrors of overlapping ranges can't start at the same time.
const CLAIM_LOCK: &[u8] = b"\xfftikv-mirror";

/// The error of a mirror that may no longer write.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum OwnershipLost {
    #[error("another mirror has taken over this range of the target")]
    TakenOver,
    /// No other process uses its barrier.
    #[error("the checkpoint was removed from the target (`--forget` or `--end`)")]
    Forgotten,
}

/// The stored state, if the process of `own` may still write.
pub(super) fn owned(
    stored: Option<Record>,
    own: &MirrorState,
) -> Result<MirrorState, OwnershipLost> {
    match stored {
        Some(Record::Mirror(stored)) if stored.started == own.started => Some(stored)
            .filter(|it| it.owner == own.owner)
            .ok_or(OwnershipLost::TakenOver),
        _ => Err(OwnershipLost::Forgotten),
    }
}

/// The mirror among the records of its range that `new` continues. Fails if there is another.
pub(crate) fn continued<'a>(
    records: &'a [Record],
    new: &MirrorState,
) -> Result<Option<&'a MirrorState>, Failure> {
    if let Some(record) = records
        .iter()
        .find(|it| matches!(it, Record::Unreadable(_)))
    {
        return Err(unreadable(&record.key()));
    }
    match records::mirrors(records).next() {
        Some(stored) if stored.bounds != new.bounds || stored.source != new.source => {
            let (bounds, id) = (Escaped::new(&stored.bounds), stored.source.cluster_id.0);
            Err(format!(
                "the target has a mirror of another range or source ({bounds} of cluster {id}); \
                 to end it, pass `--forget` with that range and source"
            )
            .into())
        }
        stored => Ok(stored),
    }
}

/// A start that has passed its checks.
pub(super) struct Claim {
    pub(super) state: MirrorState,
    /// The target's records on which the checks have relied.
    pub(super) records: Vec<Record>,
}

impl Claim {
    pub(super) fn is_new(&self) -> bool {
        records::mirrors(&self.records).next().is_none()
    }

    /// Makes this process the only writer of the range, and returns the state to continue from.
    /// Returns `None` if the checks are outdated. It can be repeated after a lost response.
    pub(super) async fn take(
        &self,
        target: &TransactionClient,
    ) -> Result<Option<MirrorState>, Failure> {
        let (own, range) = (&self.state, self.state.bounds.range());
        // A running mirror commits all the time, so an optimistic transaction might never win.
        let taken = target.transact_with(TransactionOptions::pessimistic(), async |txn| {
            txn.delete(CLAIM_LOCK).await?;
            lock(&txn, &range).await?;
            let records = records::current(target, &range).await?;
            let mut state = match continued(&records, own)? {
                Some(stored) if stored.started == own.started => stored.clone(),
                None if records == self.records => own.clone(),
                None if !self.is_new() => return Err(OwnershipLost::Forgotten.into()),
                _ => return Ok(None),
            };
            (state.owner, state.barrier, state.consent) = (own.owner, own.barrier, own.consent);
            state.without_overwrite &= own.without_overwrite;
            store(&txn, &Record::Mirror(state.clone())).await?;
            Ok(Some(state))
        });
        taken.await
    }

    /// Removes the checkpoint of a new mirror, which has written no data.
    pub(super) async fn undo(&self, target: &TransactionClient) -> Result<(), Failure> {
        let range = self.state.bounds.range();
        let target = &for_ending(target);
        let undone = target.transact(async |txn| {
            if owned(lock(&txn, &range).await?, &self.state).is_ok() {
                txn.delete(checkpoint_key(&range)).await?;
            }
            Ok(())
        });
        undone.await
    }
}

/// Writes data together with the next state, unless the stored state is no longer `state`. It can
/// be repeated after a lost response, since each write of data changes the state.
pub(super) async fn advance(
    target: &TransactionClient,
    state: &MirrorState,
    next: &MirrorState,
    mutations: &[Mutation],
) -> Result<(), Failure> {
    let advanced = target.transact(async |txn| {
        if is_stored(&txn, state, next).await? {
            return Ok(());
        }
        write_in(&txn, mutations).await?;
        if state.copy_from.is_some() && next.copy_from.is_none() {
            remove_obsolete(&txn, next).await?;
        }
        store(&txn, &Record::Mirror(next.clone())).await
    });
    advanced.await
}

/// Returns whether a failed [`advance`] to `next` has taken effect. If not, it never will, since
/// this writes `state` again.
pub(super) async fn settle(
    target: &TransactionClient,
    state: &MirrorState,
    next: &MirrorState,
) -> Result<bool, Failure> {
    let settled = target.transact(async |txn| {
        if is_stored(&txn, state, next).await? {
            return Ok(true);
        }
        store(&txn, &Record::Mirror(state.clone())).await?;
        Ok(false)
    });
    settled.await
}

/// Whether the target has `next` instead of `state`. Fails if it has neither.
async fn is_stored(
    txn: &Transaction,
    state: &MirrorState,
    next: &MirrorState,
) -> Result<bool, Failure> {
    let stored = owned(lock(txn, &state.bounds.range()).await?, state)?;
    if stored != *state && stored != *next {
        let lost = "the target has lost writes of this mirror; repeat the command to resume from \
                    its checkpoint";
        return Err(lost.into());
    }
    Ok(stored != *state)
}

/// Removes the records of earlier copies at the end of a first copy.
async fn remove_obsolete(txn: &Transaction, state: &MirrorState) -> tikv::Result<()> {
    let range = state.bounds.range();
    for record in records::overlapping(&range, |keys| txn.snapshot().scan(keys)).await? {
        if record.key() == ended_key(&range) || record.is_completed_by(&range) {
            txn.delete(record.key()).await?;
        }
    }
    Ok(())
}

/// Replaces the checkpoint of the mirror that `found` is a state of by the record of its end. If it
/// has ended before, that record never refuses less afterwards.
pub(crate) async fn end(
    target: &TransactionClient,
    found: &MirrorState,
    refuses: Refuses,
) -> Result<Ended, Failure> {
    let range = found.bounds.range();
    let target = &for_ending(target);
    let ended = target.transact_with(TransactionOptions::pessimistic(), async |txn| {
        let mirror = match (
            lock(&txn, &range).await?,
            lock_key(&txn, ended_key(&range)).await?,
        ) {
            (Some(Record::Mirror(mirror)), _) if mirror.started == found.started => {
                txn.delete(checkpoint_key(&range)).await?;
                mirror
            }
            (Some(Record::Mirror(other)), _) if other.bounds == found.bounds => {
                return Err("the mirror has just started again; repeat the command".into());
            }
            (_, Some(Record::Ended(ended))) if ended.mirror.started == found.started => {
                if ended.refuses >= refuses {
                    return Ok(ended);
                }
                ended.mirror
            }
            _ => return Err(OwnershipLost::Forgotten.into()),
        };
        store_end(&txn, mirror, refuses).await
    });
    ended.await
}

/// Removes the record of an end, unless a process of the mirror has changed it meanwhile.
pub(crate) async fn forget(target: &TransactionClient, ended: Ended) -> Result<(), Failure> {
    let record = Record::Ended(ended);
    let target = &for_ending(target);
    let removed = target.transact(async |txn| {
        if lock_key(&txn, record.key()).await?.as_ref() == Some(&record) {
            txn.delete(record.key()).await?;
        }
        Ok(())
    });
    removed.await
}

/// Records the end of a mirror whose process has `--overwrite`, and has lost its checkpoint. A
/// service manager may restart that process, which would then replace the target's new data.
pub(super) async fn refuse_restart(
    target: &TransactionClient,
    own: &MirrorState,
) -> Result<(), Failure> {
    let range = own.bounds.range();
    let target = &for_ending(target);
    let recorded = target.transact_with(TransactionOptions::pessimistic(), async |txn| {
        txn.delete(CLAIM_LOCK).await?;
        let stored = lock_key(&txn, ended_key(&range)).await?;
        let is_refused = matches!(stored, Some(Record::Ended(it)) if it.refuses == Refuses::All);
        // After a new start, a restart only resumes that mirror, or is refused by it.
        let records = records::current(target, &range).await?;
        if !is_refused && records::mirrors(&records).next().is_none() {
            store_end(&txn, own.clone(), Refuses::Overwrite).await?;
        }
        Ok(())
    });
    recorded.await
}

/// A mirror that has almost filled the target's disks must be able to end: until then, its barrier
/// holds back GC in the source. The end writes at most one small record.
fn for_ending(target: &TransactionClient) -> TransactionClient {
    target.with_disk_full(DiskFullPolicy::AllowedOnAlmostFull)
}

async fn store_end(
    txn: &Transaction,
    mirror: MirrorState,
    refuses: Refuses,
) -> Result<Ended, Failure> {
    let ended = Ended {
        mirror,
        at: Digits(txn.start_timestamp().as_u64()),
        may_copy_again: false,
        refuses,
    };
    store(txn, &Record::Ended(ended.clone())).await?;
    Ok(ended)
}

/// The record of a mirror whose range begins like this one.
pub(crate) async fn read(snapshot: &Snapshot, range: &KeyRange) -> tikv::Result<Option<Record>> {
    let key = checkpoint_key(range);
    Ok(snapshot
        .get(&key)
        .await?
        .map(|value| Record::parse(&key, &value)))
}

async fn lock(txn: &Transaction, range: &KeyRange) -> Result<Option<Record>, Failure> {
    lock_key(txn, checkpoint_key(range)).await
}

async fn lock_key(txn: &Transaction, key: Key) -> Result<Option<Record>, Failure> {
    match txn
        .get_for_update(&key)
        .await?
        .map(|value| Record::parse(&key, &value))
    {
        Some(Record::Unreadable(key)) => Err(unreadable(&key)),
        stored => Ok(stored),
    }
}

async fn store(txn: &Transaction, record: &Record) -> Result<(), Failure> {
    Ok(txn.put(record.key(), record.encode()?).await?)
}
