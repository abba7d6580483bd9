//! The two clusters of a mirror, and the checks of whether its checkpoint and its source can be
//! trusted. They write nothing.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use tikv::error::Escaped;
use tikv::gc::GcStatus;
use tikv::{Error, KeyRange, Snapshot, TransactionClient};

use super::ownership::{self, OwnershipLost};
use super::survey::survey;
use crate::background::warn;
use crate::copy::batch::Mutation;
use crate::copy::client::Client;
use crate::copy::meter::Meter;
use crate::copy::records::{self, Location, MirrorState, Origin, Record, Sample};
use crate::copy::tally::Tally;
use crate::copy::text::{Bounds, Digits, Text};
use crate::failure::{Failure, of_target};
use crate::gc::{age, find_barrier};
use crate::key::word;

/// The number of samples with a value, and of those without. The last change may have restored an
/// earlier value, and an earlier state also lacks a key that was added and deleted.
const SAMPLES: usize = 4;

/// The source's state at the checkpoint is not the one that was copied.
#[derive(Debug, thiserror::Error)]
#[error("the checkpoint can't be trusted: {0}")]
pub(crate) struct HistoryLost(String);

#[derive(Debug, thiserror::Error)]
#[error(
    "the source is a mirror of the target, directly or through others, which would be a \
     replication loop; end one of these mirrors with `--forget` first"
)]
pub(crate) struct ReplicationLoop;

pub(crate) struct Link<'a> {
    pub(crate) source: &'a TransactionClient,
    pub(crate) target: &'a TransactionClient,
    pub(crate) range: KeyRange,
    pub(crate) meter: &'a Meter,
}

impl Link<'_> {
    /// Refuses a range or a target that can never be mirrored.
    pub(super) async fn check_possible(&self) -> Result<(), Failure> {
        self.check_target().await?;
        // Without a split, since the mirror may still be refused.
        drop(
            self.source
                .watch(self.range.clone())
                .without_splits()
                .await?,
        );
        Ok(())
    }

    pub(super) async fn check_target(&self) -> Result<(), Failure> {
        // Clusters that were restored from the same disks have the same id, as have simulated ones.
        if Location::of(self.source) == Location::of(self.target) {
            let others = addresses(self.target).await.map_err(of_target)?;
            if !addresses(self.source).await?.is_disjoint(&others) {
                let hint = "check `--target` and `--target-keyspace`";
                return Err(format!("the target is the source itself; {hint}").into());
            }
        }
        Ok(())
    }

    /// Notes in `state` where the source's data comes from, and whether it is complete at the
    /// checkpoint.
    ///
    /// Each mirror calls this after it has read changes, and stores the result together with them.
    /// So the origin of a change is known wherever it arrives, and it is never written back.
    pub(super) async fn read_origins(&self, state: &mut MirrorState) -> Result<(), Failure> {
        let snapshot = self.source.snapshot_at(state.timestamp());
        let (mut present, at_checkpoint) = tokio::try_join!(
            biased;
            records::current(self.source, &self.range),
            records::overlapping(&self.range, |keys| snapshot.scan(keys)),
        )?;
        // A mirror that has written nothing may yet be refused, and must not end one that runs.
        present.retain(|record| !matches!(record, Record::Mirror(it) if it.copied().is_empty()));
        state.origins = self.origins_without_loop(&present)?;
        state.source_incomplete = records::check_complete(&at_checkpoint).is_err();
        let as_of = records::mirrors(&at_checkpoint)
            .map(MirrorState::as_of)
            .min();
        state.source_as_of = as_of.map(|at| Digits(at.as_u64()));
        Ok(())
    }

    /// Refuses a start that would close a loop. Returns the source's present records.
    pub(super) async fn check_direction(
        &self,
        state: &MirrorState,
    ) -> Result<Vec<Record>, Failure> {
        let source = Client::Transactional(self.source.clone());
        let records = match needs_records(state) {
            true => source.records(&self.range).await?,
            false => source.available_records(&self.range, None).await?,
        };
        self.origins_without_loop(&records)?;
        Ok(records)
    }

    fn origins_without_loop(&self, records: &[Record]) -> Result<Vec<Origin>, ReplicationLoop> {
        let origins = origins(records, &self.range);
        match origins
            .iter()
            .any(|origin| origin.source == Location::of(self.target))
        {
            true => Err(ReplicationLoop),
            false => Ok(origins),
        }
    }

    /// Fails unless the source still has the history that led to the checkpoint. A cluster that was
    /// restored or rebuilt keeps its id, and its feed would report nothing of what it has lost.
    ///
    /// Without the mirror's barrier, it compares all data, and notes that in `state`.
    pub(super) async fn check_history(&self, state: &mut MirrorState) -> Result<(), Failure> {
        let status = check_samples(self.source, state).await?;
        if has_barrier(self.source, &status, state) || state.copied().is_empty() {
            return Ok(());
        }
        self.meter.warn(
            "the source has lost the mirror's barrier; comparing both sides at the checkpoint",
        );
        let (tally, _) = self.compare(state, |tally| !tally.is_empty()).await?;
        if let Some(key) = tally.first_key() {
            let cause =
                format!("the source has lost its barrier, and the clusters differ at key {key}");
            return Err(HistoryLost(cause).into());
        }
        state.barrier = Some(Digits(0));
        Ok(())
    }

    /// Compares the copied keys with the source at the checkpoint, which a running mirror may move.
    pub(crate) async fn compare(
        &self,
        state: &MirrorState,
        are_enough: impl Fn(&Tally) -> bool,
    ) -> Result<(Tally, u64), Failure> {
        let snapshots = async || self.at_checkpoint(state).await;
        survey(state.copied(), self.meter, snapshots, are_enough).await
    }

    /// Counts the keys that a mirror changes if it resumes from `state` and catches up.
    pub(super) async fn count_pending(&self, state: &MirrorState) -> Result<Tally, Failure> {
        // The feed brings only the source's changes, whatever the target has by now.
        let changed = async || {
            let (earlier, _) = self.at_checkpoint(state).await?;
            Ok((self.source.snapshot().await?, earlier))
        };
        let (mut tally, _) = survey(state.copied(), self.meter, changed, |_| false).await?;
        if let Some(rest) = state.uncopied() {
            let both = async || {
                Ok((
                    self.source.snapshot().await?,
                    self.target.snapshot().await.map_err(of_target)?,
                ))
            };
            let (copy, _) = survey(rest, self.meter, both, |_| false).await?;
            tally.added += copy.added;
            tally.replaced += copy.replaced;
            tally.deleted += copy.deleted;
        }
        Ok(tally)
    }

    /// The source at the mirror's present checkpoint, and a new snapshot of the target.
    async fn at_checkpoint(&self, state: &MirrorState) -> Result<(Snapshot, Snapshot), Failure> {
        let target = self.target.snapshot().await.map_err(of_target)?;
        match ownership::read(&target, &self.range)
            .await
            .map_err(of_target)?
        {
            Some(Record::Mirror(stored)) if stored.started == state.started => {
                Ok((self.source.snapshot_at(stored.timestamp()), target))
            }
            _ => Err(OwnershipLost::Forgotten.into()),
        }
    }
}

/// Whether a mirror must wait while the source's records are unavailable. An older one at the head
/// of a chain need not: later mirrors see its checkpoint, and refuse to close a loop.
pub(super) fn needs_records(state: &MirrorState) -> bool {
    let is_young = age(state.started.0.into(), state.timestamp()) < Duration::from_secs(10);
    is_young || state.source_incomplete || !state.origins.is_empty()
}

/// Fails unless the source has a snapshot at the checkpoint, with the changes that were copied
/// last.
///
/// A key that is only missing causes a warning while the barrier is intact: a range deletion
/// removes all versions, whereas a restore of the cluster also takes the barrier back.
pub(super) async fn check_samples(
    source: &TransactionClient,
    state: &MirrorState,
) -> Result<GcStatus, Failure> {
    let status = check_readable(source, state).await?;
    let mut missing = None;
    for Sample {
        key: Text(key),
        crc,
    } in &state.samples
    {
        let value = source.snapshot_at(state.timestamp()).get(key).await?;
        if value.is_none() && crc.is_some() && has_barrier(source, &status, state) {
            missing = Some(Escaped::new(word(key)));
        } else if value.as_deref().map(crc32fast::hash) != *crc {
            return Err(HistoryLost(format!(
                "the source has lost a change of key {}, as after a restore of its disks or a range deletion",
                Escaped::new(word(key))
            ))
            .into());
        }
    }
    if let Some(key) = missing {
        warn(format_args!(
            "the source has lost key {key}, as after a range deletion, which is not mirrored; \
             `--verify` compares the clusters"
        ));
    }
    Ok(status)
}

/// Whether the source's PD has seen the mirror's last progress. The barrier may have expired since.
pub(super) fn has_barrier(
    source: &TransactionClient,
    status: &GcStatus,
    state: &MirrorState,
) -> bool {
    // PD 8.5 has a barrier just below its timestamp.
    let barrier = find_barrier(source, status, &state.barrier_name());
    barrier.map_or(0, |it| it.at.next().as_u64()) >= state.barrier.unwrap_or(state.started).0
}

/// Fails unless the source has a snapshot at the checkpoint.
pub(super) async fn check_readable(
    source: &TransactionClient,
    state: &MirrorState,
) -> Result<GcStatus, Failure> {
    let (status, start_ts) = (source.gc().status().await?, state.timestamp());
    if start_ts > status.now {
        return Err(HistoryLost("the checkpoint is ahead of the source's clock".into()).into());
    } else if start_ts < status.safe_point {
        return Err(Error::SnapshotTooOld {
            start_ts,
            safe_point: status.safe_point,
        }
        .into());
    }
    Ok(status)
}

/// The samples after these changes of the source.
pub(super) fn samples(earlier: &[Sample], changes: &[Mutation]) -> Vec<Sample> {
    let (mut seen, mut counts) = (HashSet::new(), [0; 2]);
    let mut is_kept = |key, has_value: bool| {
        let (count, is_latest) = (&mut counts[usize::from(has_value)], seen.insert(key));
        *count += usize::from(is_latest);
        is_latest && *count <= SAMPLES
    };
    let mut samples = Vec::new();
    for (key, value) in changes.iter().rev() {
        if is_kept(key, value.is_some()) {
            samples.push(Sample {
                key: Text((&**key).into()),
                crc: value.as_deref().map(crc32fast::hash),
            });
        }
    }
    samples.extend(
        earlier
            .iter()
            .filter(|&it| is_kept(&it.key.0, it.crc.is_some()))
            .cloned(),
    );
    samples
}

/// The locations from which mirrors bring changes into a range that has these records.
fn origins(records: &[Record], range: &KeyRange) -> Vec<Origin> {
    let all = records::mirrors(records).flat_map(|mirror| {
        let earlier = mirror
            .origins
            .iter()
            .map(|origin| (&origin.bounds, origin.source));
        earlier.chain([(&mirror.bounds, mirror.source)])
    });
    let within = all.map(|(bounds, source)| (bounds.range().intersect(range), source));
    let within = within.filter(|(keys, _)| !keys.is_empty());
    within
        .map(|(keys, source)| Origin {
            bounds: Bounds::of(&keys),
            source,
        })
        .collect()
}

/// The addresses of a cluster's stores.
async fn addresses(client: &TransactionClient) -> tikv::Result<BTreeSet<Arc<str>>> {
    let stores = client.regions().stores().await?;
    Ok(stores.into_iter().map(|store| store.address).collect())
}
