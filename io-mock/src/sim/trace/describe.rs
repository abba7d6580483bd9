//! Descriptions of requests and responses for the digest, coverage and the event log, and the raw
//! writes in them.

use std::fmt;

use bytes::Bytes;
use tikv_core::driver::TransportError;
use tikv_core::wire::{Command, Response};
use tikv_core::{Key, Value};
use tikv_proto::errorpb;
use tikv_proto::kvrpcpb::{self, Action, Context, KeyError};

use crate::cluster::request_hook;
use crate::request::region_error;
use crate::sim::digest::Digest;
use crate::sim::trace::coverage::{Coverage, CoveragePoint};

type Outcome = Result<Response, TransportError>;

/// A request and its context.
#[derive(Clone, Copy)]
pub(crate) struct RequestRef<'a> {
    pub(crate) context: Option<&'a Context>,
    pub(crate) command: &'a Command,
}

impl RequestRef<'_> {
    /// The start timestamp of its transaction; for a read, its version.
    pub(crate) fn transaction(&self) -> Option<u64> {
        Some(match self.command {
            Command::Get(get) => get.version,
            Command::BatchGet(get) => get.version,
            Command::Scan(scan) => scan.version,
            Command::Prewrite(prewrite) => prewrite.start_version,
            Command::Commit(commit) => commit.start_version,
            Command::BatchRollback(rollback) => rollback.start_version,
            Command::PessimisticLock(lock) => lock.start_version,
            Command::PessimisticRollback(rollback) => rollback.start_version,
            Command::TxnHeartBeat(beat) => beat.start_version,
            Command::CheckTxnStatus(check) => check.lock_ts,
            Command::CheckSecondaryLocks(check) => check.start_version,
            Command::ResolveLock(resolve) => resolve.start_version,
            _ => return None,
        })
    }
}

/// Adds a request and its result to the digest: enough of them that two different runs have
/// different digests.
pub(crate) fn digest(digest: &mut Digest, asked: RequestRef<'_>, outcome: &Outcome) {
    digest.bytes(asked.command.label().as_bytes());
    if let Some(context) = asked.context {
        digest.word(context.region_id);
        digest.word(context.region_epoch.map_or(0, |epoch| epoch.version));
    }
    match asked.command {
        Command::Get(get) => {
            digest.bytes(&get.key);
            digest.word(get.version);
        }
        Command::Prewrite(prewrite) => {
            digest.word(prewrite.start_version);
            prewrite.mutations.iter().for_each(|mutation| {
                digest.bytes(&mutation.key);
                digest.bytes(&mutation.value);
            });
        }
        Command::PessimisticLock(lock) => {
            digest.word(lock.start_version);
            let mutations = lock.mutations.iter();
            mutations.for_each(|mutation| digest.bytes(&mutation.key));
        }
        Command::Commit(commit) => {
            digest.word(commit.commit_version);
            commit.keys.iter().for_each(|key| digest.bytes(key));
        }
        Command::Scan(scan) => {
            digest.bytes(&scan.start_key);
            digest.word(scan.version);
        }
        Command::RawGet(get) => digest.bytes(&get.key),
        Command::RawPut(put) => {
            digest.bytes(&put.key);
            digest.bytes(&put.value);
        }
        // Label and region are enough for the others: a difference shows in a later event.
        _ => {}
    }
    match outcome {
        Ok(Response::Get(get)) => digest.bytes(&get.value),
        Ok(Response::Scan(scan)) => digest.word(scan.pairs.len() as u64),
        Ok(Response::RawGet(get)) => digest.bytes(&get.value),
        Ok(response) => digest.word(u64::from(region_error(response).is_some())),
        Err(_) => digest.word(2),
    }
}

/// Adds the coverage points that a request and its result show.
pub(crate) fn coverage(coverage: &mut Coverage, command: &Command, outcome: &Outcome) {
    match outcome {
        Ok(response) => match region_error(response) {
            Some(error) => coverage.hit(region_point(error)),
            None => response_coverage(coverage, command, response),
        },
        Err(TransportError::Status { message, .. }) if message.contains("not leader") => {
            coverage.hit(CoveragePoint::PdNotLeader);
        }
        Err(_) => {}
    }
}

fn region_point(error: &errorpb::Error) -> CoveragePoint {
    match error {
        error
            if error
                .not_leader
                .as_ref()
                .is_some_and(|it| it.leader.is_some()) =>
        {
            CoveragePoint::NotLeader
        }
        error if error.not_leader.is_some() => CoveragePoint::NoLeader,
        error if error.epoch_not_match.is_some() => CoveragePoint::EpochNotMatch,
        error if error.region_not_found.is_some() => CoveragePoint::RegionNotFound,
        error if error.proposal_in_merging_mode.is_some() => CoveragePoint::Merging,
        error if error.server_is_busy.is_some() => CoveragePoint::StoreBusy,
        error if error.disk_full.is_some() => CoveragePoint::DiskFull,
        error if error.recovery_in_progress.is_some() => CoveragePoint::RecoveryInProgress,
        error if error.is_witness.is_some() => CoveragePoint::IsWitness,
        error if error.flashback_in_progress.is_some() => CoveragePoint::FlashbackInProgress,
        error if error.store_not_match.is_some() => CoveragePoint::StoreNotMatch,
        error if error.stale_command.is_some() => CoveragePoint::StaleCommand,
        _ => CoveragePoint::OtherRegionError,
    }
}

fn response_coverage(coverage: &mut Coverage, command: &Command, response: &Response) {
    let is_locked = |error: Option<&KeyError>| error.is_some_and(|error| error.locked.is_some());
    match (command, response) {
        (_, Response::Get(get)) if is_locked(get.error.as_deref()) => {
            coverage.hit(CoveragePoint::ReadFoundLock);
        }
        (_, Response::Scan(kvrpcpb::ScanResponse { pairs, error, .. }))
        | (_, Response::BatchGet(kvrpcpb::BatchGetResponse { pairs, error, .. }))
            if is_locked(error.as_deref())
                || pairs.iter().any(|pair| is_locked(pair.error.as_deref())) =>
        {
            coverage.hit(CoveragePoint::ReadFoundLock);
        }
        (_, Response::Prewrite(prewrite)) => {
            for error in &prewrite.errors {
                if error.locked.is_some() {
                    coverage.hit(CoveragePoint::PrewriteFoundLock);
                }
                if error.conflict.is_some() {
                    coverage.hit(CoveragePoint::WriteConflict);
                }
            }
        }
        (_, Response::PessimisticLock(lock)) => {
            for error in &lock.errors {
                if error.conflict.is_some() {
                    coverage.hit(CoveragePoint::WriteConflict);
                }
                if error.deadlock.is_some() {
                    coverage.hit(CoveragePoint::Deadlock);
                }
            }
        }
        (_, Response::Commit(commit))
            if commit
                .error
                .as_ref()
                .is_some_and(|error| error.txn_lock_not_found.is_some()) =>
        {
            coverage.hit(CoveragePoint::CommitLockGone);
        }
        (_, Response::CheckTxnStatus(status)) => coverage.hit(status_point(status)),
        (Command::ResolveLock(resolve), Response::ResolveLock(answer))
            if answer.error.is_none() =>
        {
            coverage.hit(if resolve.commit_version > 0 {
                CoveragePoint::LockCommittedByOther
            } else {
                CoveragePoint::LockRolledBackByOther
            });
        }
        (_, Response::CheckSecondaryLocks(_)) => coverage.hit(CoveragePoint::SecondariesAsked),
        (_, Response::TxnHeartBeat(_)) => coverage.hit(CoveragePoint::Heartbeat),
        (_, Response::BatchScanRegions(found))
            if found.regions.is_empty()
                && found.header.as_ref().is_some_and(|it| it.error.is_none()) =>
        {
            coverage.hit(CoveragePoint::PdUnknownRegion);
        }
        _ => {}
    }
}

fn status_point(status: &kvrpcpb::CheckTxnStatusResponse) -> CoveragePoint {
    match status.action() {
        Action::TtlExpireRollback | Action::TtlExpirePessimisticRollback => {
            CoveragePoint::LockExpired
        }
        Action::LockNotExistRollback | Action::LockNotExistDoNothing => CoveragePoint::OwnerMissing,
        Action::NoAction | Action::MinCommitTsPushed if status.commit_version > 0 => {
            CoveragePoint::OwnerCommitted
        }
        Action::NoAction | Action::MinCommitTsPushed if status.error.is_some() => {
            CoveragePoint::OwnerMissing
        }
        Action::NoAction | Action::MinCommitTsPushed if status.lock_ttl == 0 => {
            CoveragePoint::OwnerRolledBack
        }
        Action::NoAction | Action::MinCommitTsPushed => CoveragePoint::LockAlive,
    }
}

/// The raw writes of a successful request, `None` as the value of a deletion.
pub(crate) fn raw_writes(command: &Command, response: &Response) -> Vec<(Key, Option<Value>)> {
    let value = |value: &Bytes| Some(Value::from(value.clone()));
    match (command, response) {
        (_, response) if region_error(response).is_some() => Vec::new(),
        (Command::RawPut(put), Response::RawPut(answer)) if answer.error.is_empty() => {
            vec![(put.key.clone().into(), value(&put.value))]
        }
        (Command::RawBatchPut(puts), Response::RawBatchPut(answer)) if answer.error.is_empty() => {
            puts.pairs
                .iter()
                .map(|pair| (pair.key.clone().into(), value(&pair.value)))
                .collect()
        }
        (Command::RawCompareAndSwap(swap), Response::RawCompareAndSwap(answer))
            if answer.succeed =>
        {
            let written = if swap.delete {
                None
            } else {
                value(&swap.value)
            };
            vec![(swap.key.clone().into(), written)]
        }
        (Command::RawDelete(delete), Response::RawDelete(answer)) if answer.error.is_empty() => {
            vec![(delete.key.clone().into(), None)]
        }
        (Command::RawBatchDelete(deletes), Response::RawBatchDelete(answer))
            if answer.error.is_empty() =>
        {
            deletes
                .keys
                .iter()
                .map(|key| (key.clone().into(), None))
                .collect()
        }
        _ => Vec::new(),
    }
}

/// Whether a request is about raw data.
pub(crate) fn is_raw(command: &Command) -> bool {
    matches!(
        command,
        Command::RawGet(_)
            | Command::RawBatchGet(_)
            | Command::RawPut(_)
            | Command::RawBatchPut(_)
            | Command::RawDelete(_)
            | Command::RawBatchDelete(_)
            | Command::RawDeleteRange(_)
            | Command::RawCompareAndSwap(_)
            | Command::RawScan(_)
            | Command::RawBatchScan(_)
    )
}

/// The keys that a request lists, and whether they are raw.
pub(crate) fn keys(command: &Command) -> (Vec<Bytes>, bool) {
    use Command::*;
    match command {
        Get(_) | BatchGet(_) | Prewrite(_) | Commit(_) | BatchRollback(_) | ResolveLock(_)
        | CheckTxnStatus(_) => (request_hook::keys(command), false),
        RawGet(_) | RawPut(_) | RawBatchPut(_) => (request_hook::keys(command), true),
        _ => (Vec::new(), false),
    }
}

/// The request in a line of the event log.
impl fmt::Display for RequestRef<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let command = self.command;
        write!(f, "{}", command.label())?;
        if let Some(context) = self.context {
            let version = context.region_epoch.map_or(0, |epoch| epoch.version);
            write!(f, " r{}@{version}", context.region_id)?;
        }
        match command {
            Command::Get(get) => write!(f, " {} at {}", show(&get.key), get.version)?,
            Command::Scan(scan) => write!(
                f,
                " {}..{} at {}, {} at most{}",
                show(&scan.start_key),
                show(&scan.end_key),
                scan.version,
                scan.limit,
                if scan.reverse { ", reverse" } else { "" }
            )?,
            Command::Prewrite(prewrite) => {
                write!(
                    f,
                    " {} primary {}",
                    prewrite.start_version,
                    show(&prewrite.primary_lock)
                )?;
                for mutation in &prewrite.mutations {
                    write!(
                        f,
                        " {} {}",
                        mutation.op().as_str_name(),
                        show(&mutation.key)
                    )?;
                }
            }
            Command::PessimisticLock(lock) => {
                write!(f, " {} at {}", lock.start_version, lock.for_update_ts)?;
                for mutation in &lock.mutations {
                    write!(f, " {}", show(&mutation.key))?;
                }
            }
            Command::Commit(commit) => {
                write!(f, " {} at {}", commit.start_version, commit.commit_version)?;
            }
            Command::BatchRollback(rollback) => write!(f, " {}", rollback.start_version)?,
            Command::CheckTxnStatus(check) => {
                write!(f, " of {} at {}", check.lock_ts, check.current_ts)?;
            }
            Command::ResolveLock(resolve) => {
                write!(
                    f,
                    " {} at {}",
                    resolve.start_version, resolve.commit_version
                )?;
            }
            Command::RawPut(put) => write!(f, " {:?}", put.value)?,
            _ => {}
        }
        let (keys, _) = keys(command);
        if !matches!(command, Command::Get(_) | Command::Prewrite(_)) {
            for key in &keys {
                write!(f, " {}", show(key))?;
            }
        }
        Ok(())
    }
}

/// The result in a line of the event log.
pub(crate) struct ResponseDisplay<'a>(pub(crate) &'a Outcome);

impl fmt::Display for ResponseDisplay<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Ok(response) => describe(f, response),
            Err(error) => write!(f, "{error}"),
        }
    }
}

fn describe(f: &mut fmt::Formatter<'_>, response: &Response) -> fmt::Result {
    if let Some(error) = region_error(response) {
        return write!(f, "{} ({})", region_point(error), error.message);
    }
    let refused = |f: &mut fmt::Formatter<'_>, error: &KeyError| match error {
        KeyError {
            locked: Some(lock), ..
        } => write!(
            f,
            "{} is locked by {}, ttl {}",
            show(&lock.key),
            lock.lock_version,
            lock.lock_ttl
        ),
        KeyError {
            conflict: Some(conflict),
            ..
        } => write!(
            f,
            "{} conflicts with {} at {}",
            show(&conflict.key),
            conflict.conflict_ts,
            conflict.conflict_commit_ts
        ),
        KeyError {
            deadlock: Some(deadlock),
            ..
        } => {
            f.write_str("deadlock:")?;
            deadlock.wait_chain.iter().try_for_each(|wait| {
                let key = show(&wait.key);
                write!(f, " {} waits for {} on {key}", wait.txn, wait.wait_for_txn)
            })
        }
        other => write!(f, "{other:?}"),
    };
    match response {
        Response::Get(get) => match &get.error {
            Some(error) => refused(f, error),
            None if get.not_found => f.write_str("nothing"),
            None => write!(f, "{:?}", get.value),
        },
        Response::Scan(kvrpcpb::ScanResponse { pairs, .. })
        | Response::BatchGet(kvrpcpb::BatchGetResponse { pairs, .. }) => {
            for pair in pairs {
                match &pair.error {
                    Some(error) => refused(f, error)?,
                    None => write!(f, "{}={:?} ", show(&pair.key), pair.value)?,
                }
            }
            Ok(())
        }
        Response::Prewrite(prewrite) if prewrite.one_pc_commit_ts != 0 => {
            f.write_str("committed in one phase")
        }
        Response::Prewrite(kvrpcpb::PrewriteResponse { errors, .. })
        | Response::Flush(kvrpcpb::FlushResponse { errors, .. })
        | Response::PessimisticLock(kvrpcpb::PessimisticLockResponse { errors, .. }) => {
            match errors.as_slice() {
                [] => f.write_str("locked"),
                errors => errors.iter().try_for_each(|error| refused(f, error)),
            }
        }
        Response::Commit(commit) => match &commit.error {
            Some(error) => refused(f, error),
            None => f.write_str("committed"),
        },
        Response::CheckTxnStatus(status) => write!(
            f,
            "{}, ttl {}, commit {}",
            status_point(status),
            status.lock_ttl,
            status.commit_version
        ),
        Response::RawGet(get) => write!(f, "{:?}", get.value),
        _ => f.write_str("done"),
    }
}

fn show(key: &Bytes) -> Key {
    Key::from(key.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_swap_that_deletes_is_recorded_as_a_deletion() {
        for (delete, written) in [(false, Some("v".into())), (true, None)] {
            let swap = Command::RawCompareAndSwap(kvrpcpb::RawCasRequest {
                key: "k".into(),
                value: "v".into(),
                delete,
                ..Default::default()
            });
            let response = Response::RawCompareAndSwap(kvrpcpb::RawCasResponse {
                succeed: true,
                ..Default::default()
            });
            assert_eq!(raw_writes(&swap, &response), [("k".into(), written)]);
        }
    }
}
