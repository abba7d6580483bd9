//! Decides what the record of an ended mirror means for a later command. Writes nothing.

use humantime::format_rfc3339_seconds;
use tikv::error::Escaped;
use tikv::{Error, KeyRange, Snapshot, Timestamp};

use super::link::Link;
use super::survey::survey;
use crate::args::MirrorArgs;
use crate::copy::client::Client;
use crate::copy::records::{self, Ended, Location, Record, Refuses};
use crate::copy::tally::NoConsent;
use crate::failure::{Failure, cause, of_target};

/// Fails if the record refuses a new mirror.
pub(super) async fn check(
    link: &Link<'_>,
    options: &MirrorArgs,
    ended: &Ended,
) -> Result<(), Failure> {
    let is_allowed = match ended.refuses {
        Refuses::Nothing => true,
        Refuses::Overwrite if !options.overwrite => true,
        Refuses::Overwrite => {
            ended.may_copy_again && options.once && is_refresh(link, ended).await?
        }
        Refuses::All => false,
    };
    if is_allowed {
        return Ok(());
    }
    let advice = match options.end {
        true => "to repeat `--end`, leave out `--once`",
        false => "to allow a new mirror, first pass `--forget` with that range and its source",
    };
    Err(NoConsent(format!(
        "a mirror of {} was ended at {}, and the target may have newer data; {advice}",
        Escaped::new(&ended.mirror.bounds),
        format_rfc3339_seconds(Timestamp::from(ended.at.0).to_time()),
    ))
    .into())
}

/// Whether `--end` has finished this very mirror, and the target still equals the source. Then a
/// repeated `--once --end` has done its work.
pub(super) async fn is_finished(link: &Link<'_>) -> Result<bool, Failure> {
    let (range, source) = (&link.range, Location::of(link.source));
    let records = records::current(link.target, range)
        .await
        .map_err(of_target)?;
    let has_ended = records.iter().any(|record| match record {
        Record::Ended(Ended {
            mirror,
            refuses: Refuses::All,
            ..
        }) => record.range() == *range && mirror.source == source && mirror.is_complete(),
        _ => false,
    });
    // An unchanged source would not do: the target may have been emptied after a rehearsal.
    Ok(has_ended && has_equal_sides(link, range).await?)
}

/// Whether a new copy destroys nothing that the target has received since the end, and does not
/// empty it.
///
/// The `--forget` of the release `3f0a4b35` leaves a record that allows such a copy. So a job that
/// copies and forgets every night meets that record once after its upgrade.
async fn is_refresh(link: &Link<'_>, ended: &Ended) -> Result<bool, Failure> {
    if ended.mirror.source != Location::of(link.source) {
        return Ok(false);
    }
    let keys = link.range.intersect(&ended.mirror.bounds.range());
    let source = Client::Transactional(link.source.clone());
    let present = link.target.snapshot().await.map_err(of_target)?;
    let at_end = link.target.snapshot_at(ended.at.0.into());
    let is_update = !source.is_empty(keys.clone()).await?
        && is_known_equal(link, &keys, &at_end, &present)
            .await
            .map_err(of_target)?;
    Ok(is_update || has_equal_sides(link, &keys).await?)
}

async fn has_equal_sides(link: &Link<'_>, range: &KeyRange) -> Result<bool, Failure> {
    let target = link.target.snapshot().await.map_err(of_target)?;
    is_known_equal(link, range, &link.source.snapshot().await?, &target).await
}

/// Whether two snapshots have the same rows; `false` if GC has passed one.
async fn is_known_equal(
    link: &Link<'_>,
    range: &KeyRange,
    a: &Snapshot,
    b: &Snapshot,
) -> Result<bool, Failure> {
    let snapshots = async || Ok((a.clone(), b.clone()));
    match survey(range.clone(), link.meter, snapshots, |tally| {
        !tally.is_empty()
    })
    .await
    {
        Err(failure) if matches!(cause(&failure), Some(Error::SnapshotTooOld { .. })) => Ok(false),
        compared => Ok(compared?.0.is_empty()),
    }
}
