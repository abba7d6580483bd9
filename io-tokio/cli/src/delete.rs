//! Deletes keys, or all rows of a prefix.

use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use serde_json::json;
use tikv::error::Escaped;
use tikv::stats::Stats;
use tikv::{DiskFullPolicy, Key, KeyRange, RawClient, TransactionOptions};

use crate::args::{Args, DeleteArgs};
use crate::background;
use crate::failure::{Failure, Interrupted, of_raw_write};
use crate::key::word;
use crate::output::{Output, counted};
use crate::question::{can_ask, is_confirmed};
use crate::scans::{past_empty_regions, scanner};
use crate::signal::stop_signal;

/// The time for the batch that is being committed at Ctrl-C, and for the removal of its locks.
const CLOSE_TIME: Duration = Duration::from_secs(5);
/// The interval of the progress if standard error is no terminal.
const NOTE_INTERVAL: Duration = Duration::from_secs(10);

pub(crate) async fn run(args: &Args, out: Output, delete: &DeleteArgs) -> Result<(), Failure> {
    let Some(prefix) = &delete.prefix else {
        return delete_keys(args, &delete.keys).await;
    };
    if prefix.is_empty() {
        // An unset variable of a script would otherwise delete everything.
        return Err("`--prefix` is empty, and would match all keys; nothing is deleted".into());
    }
    if !delete.yes && !can_ask() {
        return Err(
            "`delete --prefix` needs `--yes` without a terminal; nothing is deleted".into(),
        );
    }
    if !delete.yes {
        confirm(args, prefix).await?;
    }
    match args.raw {
        true => {
            raw_write(args, async |raw| {
                raw.delete_range(KeyRange::prefix(prefix)).await
            })
            .await
        }
        false => delete_in_batches(args, out, prefix).await,
    }
}

async fn delete_keys(args: &Args, keys: &[Key]) -> Result<(), Failure> {
    if args.raw {
        return raw_write(args, async |raw| raw.batch_delete(keys).await).await;
    }
    let delete = async |txn: tikv::Transaction| txn.batch_delete(keys).await;
    let options = TransactionOptions::optimistic().disk_full(DiskFullPolicy::AllowedOnAlmostFull);
    Ok(args
        .with_client(async |client| client.transact_with(options, delete).await)
        .await?)
}

async fn raw_write(
    args: &Args,
    write: impl AsyncFnOnce(RawClient) -> tikv::Result<()>,
) -> Result<(), Failure> {
    let stats = Stats::new();
    let written = write(args.raw_client().await?.with_stats(&stats)).await;
    written.map_err(|error| of_raw_write(error, &stats))
}

/// Shows the cluster and the first key, which reveal a wrong `PD_ADDRS` or prefix, and asks.
async fn confirm(args: &Args, prefix: &Key) -> Result<(), Failure> {
    let open = scanner(args, None).await?;
    let mut scan = open(KeyRange::prefix(prefix)).keys_only().limit(1);
    let rows = past_empty_regions(&mut scan).await?;
    let first = match rows.unwrap_or_default().first() {
        Some(row) => format!("The first one is {}", word(row.key())),
        None => "There is none now".to_owned(),
    };
    let effect = format!(
        "This deletes all keys that begin with {} in the cluster at {}. {first}.\n\
         It is not atomic, and an interruption undoes nothing.",
        word(prefix),
        // The client has accepted the addresses, so they contain no secret.
        Escaped::new(&args.pd),
    );
    match is_confirmed(effect)? {
        true => Ok(()),
        false => Err("not confirmed; nothing is deleted".into()),
    }
}

async fn delete_in_batches(args: &Args, out: Output, prefix: &Key) -> Result<(), Failure> {
    // The first read of a repeated command steps over all rows that are already deleted.
    let client = args.client().await?.with_timeout(args.copy_timeout());
    let (stop, mut progress) = (stop_signal(CLOSE_TIME * 2)?, Progress::new());
    let deletion =
        client.delete_range_in_batches(KeyRange::prefix(prefix), |rows, _| progress.set(rows));
    let ended: Result<u64, Failure> = tokio::select! {
        ended = deletion => ended.map_err(Into::into),
        () = stop => Err(Interrupted.into()),
    };
    client.close(CLOSE_TIME).await;
    let summary = progress.finish();
    let rows = ended.inspect_err(|_| {
        background::note(format!(
            "at least {summary}; repeat the command to delete the rest"
        ));
    })?;
    let json = json!({ "prefix": prefix.to_string(), "deleted": rows });
    Ok(out.line(word(prefix), summary, &json)?)
}

/// Shows the number of deleted rows. A blocked terminal does not stop the deletion.
struct Progress {
    /// `None` without a terminal.
    bar: Option<ProgressBar>,
    noted: Instant,
    summary: String,
}

impl Progress {
    fn new() -> Self {
        let bar = Some(ProgressBar::new_spinner()).filter(|bar| !bar.is_hidden());
        let bar = bar.inspect(|bar| bar.enable_steady_tick(Duration::from_millis(200)));
        let mut progress = Progress {
            bar,
            noted: Instant::now(),
            summary: String::new(),
        };
        progress.set(0);
        progress
    }

    fn set(&mut self, rows: u64) {
        let summary = format!("{} deleted", counted(rows, "row"));
        self.summary.clone_from(&summary);
        if let Some(bar) = self.bar.clone() {
            background::update(move || bar.set_message(summary));
        } else if self.noted.elapsed() >= NOTE_INTERVAL {
            self.noted = Instant::now();
            background::note(summary);
        }
    }

    /// Removes the progress from the terminal, and returns its last text.
    fn finish(self) -> String {
        if let Some(bar) = self.bar {
            background::print(move || bar.finish_and_clear());
            background::flush();
        }
        self.summary
    }
}
