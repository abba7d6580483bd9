//! Runs one round of garbage collection.

use std::io::{self, IsTerminal, Write};
use std::time::Duration;

use indicatif::ProgressBar;
use serde_json::json;
use tikv::{Timestamp, TransactionClient};

use crate::args::{Args, GcArgs};
use crate::failure::Failure;
use crate::output::{Output, with_strings};

/// The retention time without `--keep`.
const KEEP: Duration = Duration::from_secs(600);

pub(crate) async fn run(args: &Args, out: Output, gc: &GcArgs) -> Result<(), Failure> {
    let client = args.client().await?;
    let can_ask = io::stdin().is_terminal() && io::stderr().is_terminal();
    let keep = match gc.keep {
        Some(keep) => keep,
        None if can_ask && !gc.yes => confirm(&client).await?,
        None => KEEP,
    };
    let progress =
        ProgressBar::new_spinner().with_message("until all clients know the new safe point");
    progress.enable_steady_tick(Duration::from_millis(200));
    let report = client.gc().run(keep).await;
    progress.finish_and_clear();
    let report = report?;
    let kept = match &report.blocker {
        Some(blocker) => format!(", kept lower by {blocker}"),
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
    write!(
        io::stderr(),
        "This advances the safe point of the whole cluster to about {safe_point} ({}, {} ago).\n\
         Older versions are lost, and older transactions are rolled back. An interruption undoes nothing.\n\
         Do not do this on a cluster of TiDB. `--keep` sets another retention time.\n\
         Continue? [y/N] ",
        humantime::format_rfc3339_seconds(safe_point.to_time()),
        humantime::format_duration(KEEP),
    )?;
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    if !["y", "yes"].contains(&&*answer.trim().to_lowercase()) {
        return Err("not confirmed; the safe point is unchanged".into());
    }
    // The time that the user took to answer must not advance the safe point further.
    let now_ms = client.current_timestamp().await?.physical_ms();
    let keep_ms = now_ms.saturating_sub(safe_point.physical_ms());
    Ok(Duration::from_millis(keep_ms))
}
