//! The state of a mirror. It is a key of the target, which each transaction of the mirror checks and writes.
//!
//! That key orders the transactions of all processes: a late commit of an earlier attempt, or one of a replaced mirror,
//! conflicts on it. It is a stored format, which `docs/src/formats.md` describes.

use serde::{Deserialize, Serialize};
use tikv::error::Escaped;
use tikv::{Key, KeyRange, Timestamp, Transaction, TransactionClient, TransactionOptions};

use super::batch::RESERVED;
use super::client::{Client, Mutation, write_in};
use super::text::{Bounds, Digits, Text};
use crate::failure::Failure;

const VERSION: u64 = 1;
/// Each claim deletes this key, so that mirrors of overlapping ranges can't start at the same time.
const CLAIM_LOCK: &[u8] = b"\xfftikv-mirror";

/// A keyspace, or a cluster without one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Location {
    cluster_id: Digits,
    pub(super) keyspace_id: Option<u32>,
}

impl Location {
    pub(super) fn of(client: &TransactionClient) -> Self {
        Location {
            cluster_id: Digits(client.cluster_id()),
            keyspace_id: client.codec().keyspace_id(),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct MirrorState {
    version: u64,
    #[serde(flatten)]
    pub(super) bounds: Bounds,
    pub(super) source: Location,
    /// The source's timestamp of the first copy, which identifies the mirror.
    started: Digits,
    /// The source's timestamp at the start of the process that may write.
    owner: Digits,
    /// The target equals the source at this timestamp, before `copy_from`.
    checkpoint: Digits,
    /// The key at which the first copy continues; `None` once it is complete.
    pub(super) copy_from: Option<Text>,
}

impl MirrorState {
    /// The state of a mirror that has copied nothing. `now` must be a new timestamp of the source.
    pub(super) fn new(range: &KeyRange, source: Location, now: Timestamp) -> Self {
        let now = Digits(now.as_u64());
        MirrorState {
            version: VERSION,
            bounds: Bounds::of(range),
            source,
            started: now,
            owner: now,
            checkpoint: now,
            copy_from: Some(Text(range.start().clone())),
        }
    }

    pub(super) fn timestamp(&self) -> Timestamp {
        self.checkpoint.0.into()
    }

    pub(super) fn at(&self, timestamp: Timestamp, copy_from: Option<Key>) -> Self {
        MirrorState {
            checkpoint: Digits(timestamp.as_u64()),
            copy_from: copy_from.map(Text),
            ..self.clone()
        }
    }

    pub(super) fn barrier_name(&self) -> String {
        format!("tikv mirror {}", self.started.0)
    }

    fn parse(key: &Key, value: &[u8]) -> Result<Self, Failure> {
        let parsed = serde_json::from_slice::<MirrorState>(value).ok();
        parsed.filter(|it| it.version == VERSION).ok_or_else(|| {
            let key = Escaped::new(key);
            format!("the checkpoint at key {key} is damaged or from a later version; upgrade, or delete that key").into()
        })
    }

    async fn store(&self, txn: &Transaction) -> Result<(), Failure> {
        let value = serde_json::to_vec(self)?;
        Ok(txn.put(key(&self.bounds), value).await?)
    }
}

/// The error of a mirror that may no longer write.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum OwnershipLost {
    #[error("another mirror has taken over this range of the target")]
    TakenOver,
    /// No other process uses its barrier.
    #[error("the checkpoint was removed from the target (`--forget`)")]
    Forgotten,
}

impl OwnershipLost {
    fn to(stored: Option<&MirrorState>, own: &MirrorState) -> Self {
        match stored.is_some_and(|stored| stored.started == own.started) {
            true => OwnershipLost::TakenOver,
            false => OwnershipLost::Forgotten,
        }
    }
}

/// The checkpoints of the mirrors that write to a part of this range.
pub(super) async fn overlapping(
    client: &TransactionClient,
    range: &KeyRange,
) -> Result<Vec<MirrorState>, Failure> {
    let mut rows = client.snapshot().await?.scan(KeyRange::prefix(RESERVED));
    let mut found = Vec::new();
    while let Some(row) = rows.try_next().await? {
        let stored = MirrorState::parse(row.key(), row.value())?;
        found.extend((!stored.bounds.range().intersect(range).is_empty()).then_some(stored));
    }
    Ok(found)
}

/// The checkpoints that a claim accepts besides one of its own process.
#[derive(Clone, Copy, Debug)]
pub(super) enum Claim {
    /// One of another process, or none.
    First {
        overwrite: bool,
    },
    Repeated,
}

/// Makes the process of `new` the only writer of its range, and returns the state to continue from.
pub(super) async fn claim(
    target: &TransactionClient,
    new: &MirrorState,
    claim: Claim,
) -> Result<MirrorState, Failure> {
    let range = new.bounds.range();
    // A running mirror commits all the time, so an optimistic transaction might never win.
    let claimed = target.transact_with(TransactionOptions::pessimistic(), async |txn| {
        txn.delete(CLAIM_LOCK).await?;
        txn.get_for_update(key(&new.bounds)).await?;
        let resumed = resume(new, overlapping(target, &range).await?.pop(), claim)?;
        if resumed.is_none()
            && matches!(claim, Claim::First { overwrite: false })
            && !Client::Transactional(target.clone()).is_empty(range.clone()).await?
        {
            let message = "the target holds data in this range; `--overwrite` replaces it, and deletes the keys \
                           that the source lacks";
            return Err(message.into());
        }
        let state = resumed.unwrap_or_else(|| new.clone());
        state.store(&txn).await?;
        Ok(state)
    });
    claimed.await
}

/// The state in which `new` continues an overlapping mirror; `None` if it begins with a first copy.
fn resume(
    new: &MirrorState,
    stored: Option<MirrorState>,
    claim: Claim,
) -> Result<Option<MirrorState>, Failure> {
    match (stored, claim) {
        (None, Claim::First { .. }) => Ok(None),
        (Some(stored), Claim::Repeated) if stored.owner == new.owner => Ok(Some(stored)),
        (other, Claim::Repeated) => Err(OwnershipLost::to(other.as_ref(), new).into()),
        (Some(stored), _) if stored.bounds != new.bounds || stored.source != new.source => {
            let (bounds, id) = (Escaped::new(&stored.bounds), stored.source.cluster_id.0);
            Err(format!(
                "the target has a mirror of another range or source ({bounds} of cluster {id}); \
                 to end it, pass `--forget` with that range and source"
            )
            .into())
        }
        (Some(stored), _) => Ok(Some(MirrorState {
            owner: new.owner,
            ..stored
        })),
    }
}

/// Writes data together with the next state, unless the stored state is no longer `state`.
pub(super) async fn advance(
    target: &TransactionClient,
    state: &MirrorState,
    next: &MirrorState,
    mutations: &[Mutation],
) -> Result<(), Failure> {
    let advanced = target.transact(async |txn| match read(&txn, &state.bounds).await? {
        Some(stored) if stored == *state => {
            write_in(&txn, mutations).await?;
            next.store(&txn).await
        }
        other => Err(OwnershipLost::to(other.as_ref(), state).into()),
    });
    advanced.await
}

/// Removes and returns the checkpoint of exactly this range.
pub(super) async fn forget(
    target: &TransactionClient,
    range: &KeyRange,
) -> Result<MirrorState, Failure> {
    let bounds = Bounds::of(range);
    let removed = target.transact_with(TransactionOptions::pessimistic(), async |txn| {
        let stored = read(&txn, &bounds).await?.filter(|it| it.bounds == bounds);
        let stored = stored.ok_or("the target has no mirror of exactly this range")?;
        txn.delete(key(&bounds)).await?;
        Ok(stored)
    });
    removed.await
}

async fn read(txn: &Transaction, bounds: &Bounds) -> Result<Option<MirrorState>, Failure> {
    let key = key(bounds);
    let value = txn.get_for_update(&key).await?;
    value
        .map(|value| MirrorState::parse(&key, &value))
        .transpose()
}

fn key(bounds: &Bounds) -> Key {
    [RESERVED, &bounds.from.0].concat().into()
}
