//! Decides whether a mirror may start, and from which state. Writes nothing.

use humantime::format_rfc3339_seconds;
use tikv::{Error, Timestamp};

use super::link::Link;
use super::ownership::{self, Claim};
use super::survey::survey;
use crate::args::MirrorArgs;
use crate::copy::client::Client;
use crate::copy::records::{self, Ended, Location, MirrorState, Record};
use crate::copy::tally::{Consent, NoConsent, Tally};
use crate::copy::text::Digits;
use crate::copy::warnings;
use crate::failure::{Failure, cause, of_target};

/// Returns the claim, and the writes of its first copy as far as they had to be counted. The caller
/// must [check](check_consent) those. `owner` identifies the process.
pub(super) async fn admit(
    link: &Link<'_>,
    options: &MirrorArgs,
    owner: Timestamp,
) -> Result<(Claim, Tally), Failure> {
    let records = records::current(link.target, &link.range)
        .await
        .map_err(of_target)?;
    let now = link.source.current_timestamp().await?;
    let mut state = MirrorState::new(&link.range, Location::of(link.source), now);
    let stored = ownership::continued(&records, &state)?;
    let ends = records.iter().filter_map(|record| match record {
        Record::Ended(ended) if stored.is_none() && ended.mirror.source == state.source => {
            Some(ended)
        }
        _ => None,
    });
    let ends: Vec<&Ended> = ends.collect();
    let upstream = link.check_direction().await?;
    link.trace(&mut state).await?;
    warnings::of_source_records(&upstream, now);
    match stored {
        Some(stored) => {
            state = stored.clone();
            link.check_history(&mut state).await?;
        }
        // The command of an ended mirror must still be refused after the end of this one.
        None => state.overwrite = ends.is_empty().then_some(false),
    }
    state.owner = Digits(owner.as_u64());
    state.overwrite = state.overwrite.max(options.overwrite.then_some(true));
    if options.once || options.overwrite && stored.is_none() {
        records::check_complete(&upstream)?;
    }
    if options.overwrite && !ends.is_empty() {
        for ended in ends {
            check_restart(link, ended, options.once).await?;
        }
        // The application may start on the target at any moment, and a first copy would erase its
        // writes. After a move there is nothing to copy.
        let target = link.target.snapshot().await.map_err(of_target)?;
        if is_known_equal(link, link.source.snapshot_at(now), target).await? {
            (state.copy_from, state.barrier) = (None, Some(Digits(0)));
            return Ok((Claim { state, records }, Tally::default()));
        }
    }
    let tally = count(link, options, &state, stored.is_some()).await?;
    if stored.is_none() {
        // No barrier has protected the earlier timestamp, and counting can take hours.
        state = state.at(
            link.source.current_timestamp().await?,
            Some(link.range.start().clone()),
        );
        state.started = Digits(state.timestamp().as_u64());
    }
    Ok((Claim { state, records }, tally))
}

/// Counts the writes of the first copy, if they could be refused or are to be printed.
async fn count(
    link: &Link<'_>,
    options: &MirrorArgs,
    state: &MirrorState,
    is_resumed: bool,
) -> Result<Tally, Failure> {
    let (consent, is_dry_run) = (consent(options, state), options.guard.dry_run);
    let Some(rest) = state
        .uncopied()
        .filter(|_| is_dry_run || !consent.is_unlimited())
    else {
        return Ok(Tally::default());
    };
    let target = Client::Transactional(link.target.clone());
    let is_empty = target.is_empty(rest.clone()).await.map_err(of_target)?;
    if is_empty && !is_dry_run {
        return Ok(Tally::default());
    }
    let snapshots = async || {
        let source = match is_resumed {
            true => link.source.snapshot_at(state.timestamp()),
            false => link.source.snapshot().await?,
        };
        Ok((source, link.target.snapshot().await.map_err(of_target)?))
    };
    // Even equal rows may be those of an application, which later changes would replace.
    let is_occupied = !is_empty && !is_resumed && !consent.overwrite;
    let is_refused = |tally: &Tally| {
        !is_dry_run && (is_occupied || check_consent(options, state, tally).is_err())
    };
    let (tally, _) = survey(rest, link.meter, snapshots, is_refused).await?;
    match is_occupied {
        true => Err(NoConsent(format!("{OCCUPIED}: it would {}", tally.losses())).into()),
        false => Ok(tally),
    }
}

const OCCUPIED: &str = "the target holds data in this range; `--overwrite` replaces it, and deletes the keys that the source lacks";

/// Fails if the first copy may not make these writes.
pub(super) fn check_consent(
    options: &MirrorArgs,
    state: &MirrorState,
    tally: &Tally,
) -> Result<(), Failure> {
    consent(options, state).check(tally, |_| OCCUPIED.into())
}

fn consent(options: &MirrorArgs, state: &MirrorState) -> Consent {
    Consent {
        overwrite: state.overwrite == Some(true),
        max_deletes: options.guard.max_deletes,
    }
}

/// `--forget` and then `--overwrite` copies again. But a service that is restarted after a move has
/// the same command, so that is allowed only if it can erase nothing that was written since.
async fn check_restart(link: &Link<'_>, ended: &Ended, is_once: bool) -> Result<(), Failure> {
    let at = Timestamp::from(ended.at.0);
    let link = Link {
        range: link.range.intersect(&ended.mirror.bounds.range()),
        ..*link
    };
    let present = link.target.snapshot().await.map_err(of_target)?;
    let reason = if ended.was_running {
        " while it was running"
    } else if !ended.was_broken && !is_once {
        // It would follow the source again, also when that is cleared later.
        " with a complete copy"
    } else if !is_known_equal(&link, link.target.snapshot_at(at), present)
        .await
        .map_err(of_target)?
    {
        ", and the target may have been written since"
    } else {
        return Ok(());
    };
    let (time, removal) = (
        format_rfc3339_seconds(at.to_time()),
        Record::Ended(ended.clone()).removal(),
    );
    Err(NoConsent(format!(
        "this mirror was ended at {time} (`--forget`){reason}; to replace the target's data after \
         all, run {removal} at the target, and repeat the command"
    ))
    .into())
}

/// Whether two snapshots have the same rows; `false` if GC has passed one.
async fn is_known_equal(
    link: &Link<'_>,
    a: tikv::Snapshot,
    b: tikv::Snapshot,
) -> Result<bool, Failure> {
    let snapshots = async || Ok((a.clone(), b.clone()));
    match survey(link.range.clone(), link.meter, snapshots, |tally| {
        !tally.is_empty()
    })
    .await
    {
        Err(failure) if matches!(cause(&failure), Some(Error::SnapshotTooOld { .. })) => Ok(false),
        compared => Ok(compared?.0.is_empty()),
    }
}
