//! Decides whether a mirror may start, and from which state. Writes nothing.

use tikv::Timestamp;

use super::ended;
use super::link::Link;
use super::ownership::{self, Claim};
use super::survey::survey;
use crate::args::MirrorArgs;
use crate::copy::client::Client;
use crate::copy::records::{self, Location, MirrorState, Record};
use crate::copy::tally::{Consent, NoConsent, Tally};
use crate::copy::text::Digits;
use crate::copy::warnings;
use crate::failure::{Failure, of_target};

const OCCUPIED: &str = "the target holds data in this range; `--overwrite` replaces it, and deletes the keys that the source lacks";

pub(super) enum Admission {
    /// The claim, and the writes of the first copy as far as they had to be counted.
    Start(Box<Claim>, Tally),
    /// The first copy would make these writes without consent.
    Refuse(Failure, Tally),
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
    } else {
        for record in &records {
            if let Record::Ended(ended) = record {
                ended::check(link, options, ended).await?;
            }
        }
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
    state.consent =
        Some(consent(options, Some(&state))).filter(|it| it.overwrite && state.copy_from.is_some());
    if options.guard.max_deletes.is_some() && state.consent.is_none() {
        link.meter.warn(
            "`--max-deletes` has no effect: it limits only a first copy with `--overwrite`, and \
             later deletions of the source are all followed",
        );
    }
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
    let Some(rest) = rest.filter(|_| is_dry_run || !consent(options, stored).is_unlimited()) else {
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
        false => check_consent(options, stored, tally),
    };
    let (tally, _) = survey(rest, link.meter, snapshots, |it| {
        !is_dry_run && judge(it).is_err()
    })
    .await?;
    let verdict = judge(&tally);
    Ok((tally, verdict))
}

/// Fails if the first copy may not make these writes.
pub(super) fn check_consent(
    options: &MirrorArgs,
    stored: Option<&MirrorState>,
    tally: &Tally,
) -> Result<(), Failure> {
    consent(options, stored).check(tally, |_| OCCUPIED.into())
}

/// A first copy that is resumed without `--overwrite` keeps the consent of its earlier process.
fn consent(options: &MirrorArgs, stored: Option<&MirrorState>) -> Consent {
    let earlier = stored
        .and_then(|it| it.consent)
        .filter(|_| !options.overwrite);
    Consent {
        overwrite: options.overwrite || earlier.is_some(),
        max_deletes: options
            .guard
            .max_deletes
            .or(earlier.and_then(|it| it.max_deletes)),
    }
}
