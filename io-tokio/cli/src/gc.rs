//! Runs one round of garbage collection, shows its state, or removes a barrier.

use std::time::Duration;

use indicatif::ProgressBar;
use serde_json::{Value, json};
use tikv::error::Escaped;
use tikv::gc::{BarrierInfo, GcStatus};
use tikv::{Timestamp, TransactionClient};

use crate::args::{Args, GcArgs};
use crate::failure::Failure;
use crate::output::{Output, with_strings};
use crate::question::{can_ask, is_confirmed};

/// The retention time without `--keep`.
const KEEP: Duration = Duration::from_secs(600);

pub(crate) async fn run(args: &Args, out: Output, gc: &GcArgs) -> Result<(), Failure> {
    let client = args.client().await?;
    let keep = match gc.keep {
        Some(keep) => keep,
        None if can_ask() && !gc.yes => confirm(&client).await?,
        None => KEEP,
    };
    let progress =
        ProgressBar::new_spinner().with_message("until all clients know the new safe point");
    progress.enable_steady_tick(Duration::from_millis(200));
    let report = client.gc().run(keep).await;
    progress.finish_and_clear();
    let report = report?;
    let kept = match &report.blocker {
        Some(blocker) => format!(", kept lower by {}", Escaped::new(blocker)),
        None => String::new(),
    };
    let text = format!(
        "is the safe point{kept}; {} locks removed in {} regions",
        report.resolved_locks, report.regions
    );
    let json = json!({
        "safe_point": report.safe_point.as_u64(),
        "blocker": report.blocker,
        "resolved_locks": report.resolved_locks,
        "regions": report.regions,
    });
    out.line(
        report.safe_point,
        text,
        &with_strings(json, &["safe_point"]),
    )?;
    Ok(())
}

/// Shows the default safe point and asks for it. Returns the retention time that leads to it.
async fn confirm(client: &TransactionClient) -> Result<Duration, Failure> {
    let now_ms = client.current_timestamp().await?.physical_ms();
    let safe_point = Timestamp::new(now_ms.saturating_sub(KEEP.as_secs() * 1000), 0);
    let effect = format!(
        "This advances the safe point of the whole cluster to about {safe_point} ({}, {} ago).\n\
         Older versions are lost, and older transactions are rolled back. An interruption undoes nothing.\n\
         Do not do this on a cluster of TiDB. `--keep` sets another retention time.",
        humantime::format_rfc3339_seconds(safe_point.to_time()),
        humantime::format_duration(KEEP),
    );
    if !is_confirmed(effect)? {
        return Err("not confirmed; the safe point is unchanged".into());
    }
    // The time that the user took to answer must not advance the safe point further.
    let now_ms = client.current_timestamp().await?.physical_ms();
    let keep_ms = now_ms.saturating_sub(safe_point.physical_ms());
    Ok(Duration::from_millis(keep_ms))
}

/// Removes a barrier that another process has left, and closes the client. Returns whether there
/// was one.
pub(crate) async fn remove_barrier(client: TransactionClient, name: &str) -> Result<bool, Failure> {
    let status = client.gc().status().await?;
    let suffix = barrier_suffix(client.codec().keyspace_id());
    let name = name.strip_suffix(&suffix).unwrap_or(name);
    let exists = find_barrier(&client, &status, name).is_some();
    if exists {
        drop_barrier(&client, name).await?;
        client.close(Duration::from_secs(4)).await;
    }
    Ok(exists)
}

/// Begins to remove a barrier, which closing the client waits for.
pub(crate) async fn drop_barrier(client: &TransactionClient, name: &str) -> tikv::Result<()> {
    // It replaces the barrier, and expires soon if its removal fails.
    let (now, ttl) = (client.current_timestamp().await?, Duration::from_secs(1));
    client.gc().barrier(name, now, ttl).await.map(drop)
}

/// The barrier that this client would set under this name. It may have expired.
pub(crate) fn find_barrier<'a>(
    client: &TransactionClient,
    status: &'a GcStatus,
    name: &str,
) -> Option<&'a BarrierInfo> {
    let name = name.to_owned() + &barrier_suffix(client.codec().keyspace_id());
    status
        .barriers
        .iter()
        .find(|it| it.name == name && !it.is_global)
}

/// The text that a client in this keyspace appends to the names of its barriers.
pub(crate) fn barrier_suffix(keyspace_id: Option<u32>) -> String {
    keyspace_id.map(|id| format!("@{id}")).unwrap_or_default()
}

pub(crate) async fn status(args: &Args, out: Output) -> Result<(), Failure> {
    let status = args.client().await?.gc().status().await?;
    if out.json {
        return Ok(out.name("", &status_json(&status))?);
    }
    let line = |name: &str, text: String| out.line(name, text, &Value::Null);
    line("safe point", with_age(status.safe_point, status.now))?;
    let mut collected = with_age(status.collected, status.now);
    if is_unfinished(status.collected, status.safe_point) {
        collected += "; a later round is running, or has failed";
    }
    line("last complete round", collected)?;
    if status.barriers.is_empty() {
        line("barriers", "none".to_owned())?;
    }
    for barrier in &status.barriers {
        let end = match barrier.ttl {
            None => "never expires".to_owned(),
            Some(Duration::ZERO) => "expired".to_owned(),
            Some(ttl) => format!("expires in {}", humantime::format_duration(ttl)),
        };
        let scope = if barrier.is_global { ", global" } else { "" };
        let at = with_age(barrier.at, status.now);
        let name = Escaped::new(format!("{:?}", barrier.name));
        line("barrier", format!("{at}  {name}{scope}, {end}"))?;
    }
    Ok(())
}

fn status_json(status: &GcStatus) -> Value {
    let barrier = |barrier: &BarrierInfo| {
        let json = json!({
            "name": barrier.name,
            "at": barrier.at.as_u64(),
            "at_age_seconds": age_seconds(barrier.at, status.now),
            "ttl_seconds": barrier.ttl.map(|ttl| ttl.as_secs()),
            "global": barrier.is_global,
        });
        with_strings(json, &["at"])
    };
    let json = json!({
        "safe_point": status.safe_point.as_u64(),
        "safe_point_age_seconds": age_seconds(status.safe_point, status.now),
        "collected": status.collected.as_u64(),
        "collected_age_seconds": age_seconds(status.collected, status.now),
        "barriers": status.barriers.iter().map(barrier).collect::<Value>(),
    });
    with_strings(json, &["safe_point", "collected"])
}

/// Whether the safe point is that of another round than `collected`. A worker that loses the race
/// for a round moves it a little further, and runs none.
fn is_unfinished(collected: Timestamp, safe_point: Timestamp) -> bool {
    const RACE_MS: u64 = 30_000;
    safe_point.physical_ms() > collected.physical_ms() + RACE_MS
}

/// The time from `at` to `now`; zero if `at` is later.
pub(crate) fn age(at: Timestamp, now: Timestamp) -> Duration {
    Duration::from_millis(now.physical_ms().saturating_sub(at.physical_ms()))
}

/// `None` for a timestamp that was never set.
fn age_seconds(at: Timestamp, now: Timestamp) -> Option<u64> {
    (!at.is_zero()).then(|| age(at, now).as_secs())
}

fn with_age(at: Timestamp, now: Timestamp) -> String {
    let Some(age) = age_seconds(at, now) else {
        return "none".to_owned();
    };
    let time = humantime::format_rfc3339_seconds(at.to_time());
    let age = humantime::format_duration(Duration::from_secs(age));
    format!("{at} ({time}, {age} ago)")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_gap_between_the_safe_points_is_not_an_unfinished_round() {
        let at = |ms| Timestamp::new(ms, 0);
        assert!(!is_unfinished(at(600_000), at(600_015)));
        assert!(is_unfinished(at(600_000), at(1_200_000)));
        assert!(is_unfinished(Timestamp::ZERO, at(600_000)));
    }
}
