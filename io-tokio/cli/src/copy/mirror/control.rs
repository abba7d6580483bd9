//! The forms of `mirror` that copy nothing: `--status`, `--verify`, `--end` and `--forget`.

use std::time::Duration;

use humantime::{format_duration, format_rfc3339_seconds};
use serde_json::json;
use tikv::error::Escaped;
use tikv::request::proto::kvrpcpb::MvccGetByKeyRequest;
use tikv::{KeyRange, TransactionClient};
use tokio::time::timeout;

use super::link::{Link, check_readable, check_samples, has_barrier};
use super::ownership;
use crate::args::{Args, MirrorArgs};
use crate::background::{self, note, warn};
use crate::copy::records::{self, Ended, Location, MirrorState, Record, Refuses};
use crate::copy::warnings;
use crate::failure::{Failure, ignore_closed_pipe, is_temporary, of_target};
use crate::gc::{age, barrier_suffix, remove_barrier};
use crate::lease::Lease;
use crate::output::{Output, with_strings};

/// The time for which `--status` waits for the source. A monitor needs its result most when that is
/// lost.
const SOURCE_TIME: Duration = Duration::from_secs(5);
const WRONG_SOURCE: &str = "`--pd` and `--keyspace` do not name the source of this mirror";
const MAY_OVERWRITE: &str = "a mirror with `--overwrite` can now replace the target's data; after a move, remove any job \
                             that would start one";

/// The state of the mirror of exactly this range, and whether it has ended.
async fn find(
    target: &TransactionClient,
    range: &KeyRange,
) -> Result<(MirrorState, bool), Failure> {
    let records = all_records(target).await?;
    find_in(&records, range)?.ok_or_else(|| not_found(&records).into())
}

async fn all_records(target: &TransactionClient) -> Result<Vec<Record>, Failure> {
    records::current(target, &KeyRange::all())
        .await
        .map_err(of_target)
}

fn find_in(records: &[Record], range: &KeyRange) -> Result<Option<(MirrorState, bool)>, Failure> {
    let at = |key| records.iter().find(|record| record.key() == key);
    match (
        at(records::checkpoint_key(range)),
        at(records::ended_key(range)),
    ) {
        (Some(Record::Mirror(mirror)), _) if mirror.bounds.range() == *range => {
            Ok(Some((mirror.clone(), false)))
        }
        (Some(Record::Unreadable(key)), _) | (_, Some(Record::Unreadable(key))) => {
            Err(records::unreadable(key))
        }
        (_, Some(Record::Ended(Ended { mirror, .. }))) => Ok(Some((mirror.clone(), true))),
        _ => Ok(None),
    }
}

/// Names the target's other mirrors, which reveal a mistyped range.
fn not_found(records: &[Record]) -> String {
    let others = records.iter().filter_map(|record| match record {
        Record::Mirror(mirror) => Some(("writes", mirror)),
        Record::Ended(ended) => Some(("has ended in", &ended.mirror)),
        _ => None,
    });
    let others: String = others
        .take(5)
        .map(|(verb, it)| format!("; another mirror {verb} {}", Escaped::new(&it.bounds)))
        .collect();
    format!("the target has no mirror of exactly this range{others}")
}

fn check_following(state: &MirrorState, has_ended: bool) -> Result<(), &'static str> {
    match state.copy_from {
        _ if has_ended => Err("the mirror has ended (`--forget` or `--end`)"),
        Some(_) => Err("the first copy is not complete"),
        None if state.source_incomplete => {
            Err("another mirror has not finished writing the source's range")
        }
        None => Ok(()),
    }
}

pub(super) fn state_name(state: &MirrorState) -> &'static str {
    if state.is_complete() {
        "following"
    } else {
        "copying"
    }
}

pub(super) async fn status(
    args: &Args,
    out: Output,
    target: &TransactionClient,
    options: &MirrorArgs,
) -> Result<(), Failure> {
    let (state, has_ended) = find(target, &options.range.nonempty_range()?).await?;
    // Before the wait for the source, which is no lag of the mirror.
    let mut now = target.current_timestamp().await.map_err(of_target)?;
    let inspect = async {
        let source = args.client().await?;
        if Location::of(&source) != state.source {
            return Err(WRONG_SOURCE.into());
        }
        now = source.current_timestamp().await?;
        let status = check_samples(&source, &state).await?;
        let live = Lease::new(&source, state.barrier_name(), options.barrier_ttl).live_in(&status);
        match live.is_some() && has_barrier(&source, &status, &state) {
            true => Ok(()),
            false => Err(
                "the mirror's barrier has expired, or the source has lost it; run the mirror"
                    .into(),
            ),
        }
    };
    let inspected = timeout(SOURCE_TIME, inspect).await.ok();
    let inspected = inspected.filter(|it| !it.as_ref().is_err_and(is_temporary));
    if inspected.is_none() {
        warn("the source does not respond; the lag follows the target's clock");
    }
    let (at, lag) = (state.timestamp(), age(state.timestamp(), now));
    let (name, seconds) = (
        if has_ended {
            "ended"
        } else {
            state_name(&state)
        },
        lag.as_millis() as f64 / 1e3,
    );
    let barrier = state.barrier_name() + &barrier_suffix(state.source.keyspace_id);
    let json = json!({
        "state": name, "checkpoint": at.as_u64(), "lag_seconds": seconds,
        "barrier": barrier, "source_responds": inspected.is_some(),
    });
    let text = format!("lag {seconds:.1}s, checkpoint {at}, barrier {barrier:?}");
    ignore_closed_pipe(
        out.line(name, text, &with_strings(json, &["checkpoint"]))
            .map_err(Into::into),
    )?;
    check_following(&state, has_ended)?;
    match options
        .max_lag
        .filter(|limit| lag > *limit)
        .map(format_duration)
    {
        Some(limit) => Err(format!("the lag of {seconds:.1}s exceeds `--max-lag {limit}`").into()),
        None => inspected.unwrap_or(Ok(())),
    }
}

pub(super) async fn verify(link: &Link<'_>, out: Output) -> Result<(), Failure> {
    let (state, has_ended) = find(link.target, &link.range).await?;
    if Location::of(link.source) != state.source {
        return Err(WRONG_SOURCE.into());
    }
    check_following(&state, has_ended)?;
    link.check_target().await?;
    let now = check_readable(link.source, &state).await?.now;
    warnings::of_source_records(&[Record::Mirror(state.clone())], now);
    let (tally, rows) = link.compare(&state, |_| false).await?;
    link.meter.finish();
    tally.print_verification(
        out,
        "at its checkpoint, the target differs from the source",
        rows,
        Some(state.timestamp()),
    )
}

/// Ends the mirror, and removes its barrier. `--forget` then removes the record of the end.
///
/// In this order, a failover needs no source, and a repeated command still finds the barrier.
pub(super) async fn end(
    args: &Args,
    out: Output,
    target: &TransactionClient,
    options: &MirrorArgs,
) -> Result<(), Failure> {
    let (range, records) = (options.range.nonempty_range()?, all_records(target).await?);
    let Some((state, _)) = find_in(&records, &range)? else {
        let overlaps = |it: &MirrorState| !it.bounds.range().intersect(&range).is_empty();
        let is_repeated = options.forget
            && !records::mirrors(&records).any(overlaps)
            && has_had_mirror(target, &range).await.map_err(of_target)?;
        if !is_repeated {
            return Err(not_found(&records).into());
        }
        note("the mirror was forgotten before".into());
        background::flush();
        let json = json!({ "checkpoint": null, "checkpoint_str": null, "complete": null });
        return Ok(out.line(
            "forgotten",
            "the target has nothing to remove; `tikv gc --status` lists the source's barriers",
            &json,
        )?);
    };
    if options.end && !options.source_lost {
        check_following(&state, false)
            .map_err(|cause| format!("{cause}; finish it, or give it up with `--forget`"))?;
    }
    let source = match options.source_lost {
        true => None,
        false => match args.client().await {
            Ok(source) if Location::of(&source) != state.source => {
                return Err(format!(
                    "{WRONG_SOURCE}; if that no longer exists, add `--source-lost`"
                )
                .into());
            }
            Err(error) if !error.is_temporary() => return Err(error.into()),
            source => Some(source),
        },
    };
    let (label, flag, refuses) = match options.end {
        true => ("ended", "--end", Refuses::All),
        false => ("forgotten", "--forget", Refuses::Nothing),
    };
    let ended = ownership::end(target, &state, refuses)
        .await
        .map_err(of_target)?;
    // An output that fails must not keep the barrier.
    let printed = print_end(out, label, &ended.mirror);
    let (name, suffix) = (
        state.barrier_name(),
        barrier_suffix(state.source.keyspace_id),
    );
    let removal = format!("`tikv gc --remove-barrier '{name}{suffix}'`");
    if let Some(source) = source {
        let removed = async { remove_barrier(source?, &name).await };
        removed.await.inspect_err(|_| {
            note(format!(
                "the mirror has ended, but its barrier may still hold back the source's GC \
                 ({removal}); repeat `{flag}` to remove it, or pass `--end --source-lost` if the source is gone"
            ));
        })?;
    } else {
        warn(format_args!(
            "the barrier was not removed; if the source still exists, run {removal} there"
        ));
    }
    if options.forget {
        let may_be_repeated = ended.refuses > refuses || !state.without_overwrite;
        ownership::forget(target, ended).await.map_err(of_target)?;
        if may_be_repeated {
            note(MAY_OVERWRITE.into());
        }
    }
    Ok(printed?)
}

/// Whether the target still has old versions of this range's checkpoint. `--forget` leaves no
/// record, so only they tell its repetition from a mistyped range or target.
async fn has_had_mirror(target: &TransactionClient, range: &KeyRange) -> tikv::Result<bool> {
    let key = records::checkpoint_key(range);
    let request = MvccGetByKeyRequest {
        key: key.as_bytes().clone(),
        ..Default::default()
    };
    let versions = target.send(request).to_key(key).await?.message.info;
    Ok(versions.is_some_and(|it| !it.writes.is_empty()))
}

fn print_end(out: Output, label: &str, state: &MirrorState) -> std::io::Result<()> {
    let (at, is_complete) = (state.timestamp(), state.is_complete());
    note(format!(
        "the checkpoint is from {}",
        format_rfc3339_seconds(at.to_time())
    ));
    background::flush();
    let json = json!({ "checkpoint": at.as_u64(), "complete": is_complete });
    let text = match is_complete {
        true => format!("the target has the source's data up to checkpoint {at}"),
        false if state.copy_from.is_none() => format!(
            "the target has the source's data, with an unfinished copy, up to checkpoint {at}"
        ),
        false => "the target has an incomplete first copy".into(),
    };
    out.line(label, text, &with_strings(json, &["checkpoint"]))
}
