//! Decides whether a mirror may start, and from which state. Writes nothing.

use humantime::format_rfc3339_seconds;
use tikv::{Error, KeyRange, Snapshot, Timestamp};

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

const OCCUPIED: &str = "the target holds data in this range; `--overwrite` replaces it, and deletes the keys that the source lacks";

pub(super) enum Admission {
    /// The claim, and the writes of the first copy as far as they had to be counted.
    Start(Box<Claim>, Tally),
    /// The first copy would make these writes without consent.
    Refuse(Failure, Tally),
    /// These records say that the mirror has ended, and the target equals the source. A job that is
    /// repeated after a move must not follow the old cluster again.
    StayEnded(Vec<Record>),
}

/// `owner` identifies the process.
pub(super) async fn admit(
    link: &Link<'_>,
    options: &MirrorArgs,
    owner: Timestamp,
) -> Result<Admission, Failure> {
    let records = records::current(link.target, &link.range)
        .await
        .map_err(of_target)?;
    let (source, now) = (
        Location::of(link.source),
        link.source.current_timestamp().await?,
    );
    let new = MirrorState::new(&link.range, source, now);
    let stored = ownership::continued(&records, &new)?;
    let upstream = link.check_direction(stored.unwrap_or(&new)).await?;
    warnings::of_source_records(&upstream, now);
    if options.once || options.overwrite && stored.is_none() {
        records::check_complete(&upstream)?;
    }
    let mut stored = stored.cloned();
    if let Some(stored) = &mut stored {
        link.check_history(stored).await?;
    } else if options.overwrite
        && let Some(unchanged) = check_ended(link, options, &records).await?
        && is_known_equal(
            link,
            link.range.clone(),
            &link.source.snapshot_at(now),
            &unchanged,
        )
        .await?
    {
        return Ok(Admission::StayEnded(records));
    }
    let (tally, verdict) = count(link, options, stored.as_ref()).await?;
    if let Err(refusal) = verdict {
        return Ok(Admission::Refuse(refusal, tally));
    }
    let mut state = match stored {
        Some(stored) => stored,
        None => {
            // No barrier has protected the earlier timestamp, and counting can take hours.
            let mut state =
                MirrorState::new(&link.range, source, link.source.current_timestamp().await?);
            state.without_overwrite = true;
            link.read_origins(&mut state).await?;
            state
        }
    };
    state.owner = Digits(owner.as_u64());
    state.without_overwrite &= !options.overwrite;
    Ok(Admission::Start(Box::new(Claim { state, records }), tally))
}

/// Counts the writes of the first copy, if they could be refused or are to be printed. Returns
/// them, and their refusal if any.
async fn count(
    link: &Link<'_>,
    options: &MirrorArgs,
    stored: Option<&MirrorState>,
) -> Result<(Tally, Result<(), Failure>), Failure> {
    let (rest, is_dry_run) = (
        stored.map_or(Some(link.range.clone()), MirrorState::uncopied),
        options.guard.dry_run,
    );
    let Some(rest) = rest.filter(|_| is_dry_run || !consent(options).is_unlimited()) else {
        return Ok((Tally::default(), Ok(())));
    };
    let target = Client::Transactional(link.target.clone());
    let is_empty = target.is_empty(rest.clone()).await.map_err(of_target)?;
    if is_empty && !is_dry_run {
        return Ok((Tally::default(), Ok(())));
    }
    let snapshots = async || {
        let source = match stored {
            Some(stored) => link.source.snapshot_at(stored.timestamp()),
            None => link.source.snapshot().await?,
        };
        Ok((source, link.target.snapshot().await.map_err(of_target)?))
    };
    // Even equal rows may be those of an application, which later changes would replace.
    let judge = |tally: &Tally| match !is_empty && stored.is_none() && !options.overwrite {
        true => Err(NoConsent(format!("{OCCUPIED}: it would {}", tally.losses())).into()),
        false => check_consent(options, tally),
    };
    let (tally, _) = survey(rest, link.meter, snapshots, |it| {
        !is_dry_run && judge(it).is_err()
    })
    .await?;
    let verdict = judge(&tally);
    Ok((tally, verdict))
}

/// Fails if the first copy may not make these writes.
pub(super) fn check_consent(options: &MirrorArgs, tally: &Tally) -> Result<(), Failure> {
    consent(options).check(tally, |_| OCCUPIED.into())
}

fn consent(options: &MirrorArgs) -> Consent {
    Consent {
        overwrite: options.overwrite,
        max_deletes: options.guard.max_deletes,
    }
}

/// Refuses `--overwrite` where it may be the restart of an ended mirror. If there is such a mirror,
/// returns a snapshot of the target that has not changed since its end.
async fn check_ended(
    link: &Link<'_>,
    options: &MirrorArgs,
    records: &[Record],
) -> Result<Option<Snapshot>, Failure> {
    let (present, mut unchanged) = (link.target.snapshot().await.map_err(of_target)?, None);
    for record in records {
        let Record::Ended(ended) = record else {
            continue;
        };
        let (at, keys) = (
            Timestamp::from(ended.at.0),
            link.range.intersect(&record.range()),
        );
        let reason = match obstacle(ended, Location::of(link.source), options.once) {
            Some(reason) => reason,
            None if is_cleared(link, &keys).await? => "the source has no rows there",
            None if is_known_equal(link, keys, &link.target.snapshot_at(at), &present)
                .await
                .map_err(of_target)? =>
            {
                unchanged = Some(present.clone());
                continue;
            }
            None => "the target may have been written since",
        };
        let (time, removal) = (
            format_rfc3339_seconds(at.to_time()),
            record.removal(&options.target.as_options()),
        );
        return Err(NoConsent(format!(
            "a mirror of this range was ended at {time} (`--forget`), and {reason}; to replace the \
             target's data in any case, run {removal}, and repeat the command"
        ))
        .into());
    }
    Ok(unchanged)
}

/// Whether only the target has rows, as after the source was rebuilt or cleared.
async fn is_cleared(link: &Link<'_>, keys: &KeyRange) -> Result<bool, Failure> {
    let [source, target] = [link.source, link.target].map(|it| Client::Transactional(it.clone()));
    Ok(source.is_empty(keys.clone()).await?
        && !target.is_empty(keys.clone()).await.map_err(of_target)?)
}

/// The reason why a command may not copy again, even if the target is unchanged.
fn obstacle(ended: &Ended, source: Location, is_once: bool) -> Option<&'static str> {
    if ended.mirror.source != source {
        Some("it had another source")
    } else if !ended.may_copy_again {
        Some("its command was still running or repeated, or its source was lost or had lost data")
    } else if !is_once {
        // A service is restarted within seconds, before the application has written anything.
        Some("only a command with `--once` copies again")
    } else {
        None
    }
}

/// Whether two snapshots have the same rows; `false` if GC has passed one.
async fn is_known_equal(
    link: &Link<'_>,
    range: KeyRange,
    a: &Snapshot,
    b: &Snapshot,
) -> Result<bool, Failure> {
    let snapshots = async || Ok((a.clone(), b.clone()));
    match survey(range, link.meter, snapshots, |tally| !tally.is_empty()).await {
        Err(failure) if matches!(cause(&failure), Some(Error::SnapshotTooOld { .. })) => Ok(false),
        compared => Ok(compared?.0.is_empty()),
    }
}
