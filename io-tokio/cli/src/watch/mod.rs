//! Prints the changes of a range as they are committed.

mod consumer;

use std::io::{self, Write};
use std::time::Duration;

use futures_util::{Stream, StreamExt};
use serde_json::json;
use tikv::feed::{Change, ChangeBatch, ChangeFeed};
use tikv::{Error, Key, KeyRange, Timestamp, TransactionClient, Value};
use tokio::time::Instant;

use self::consumer::{Consumer, unread_bytes};
use crate::args::{Args, WatchArgs};
use crate::failure::{Failure, warn};
use crate::key::word;
use crate::lease::Lease;
use crate::output::{Output, with_strings};
use crate::signal::stop_signal;

/// The time after Ctrl-C in which the reader must take the rest of a batch.
const LAST_BATCH_TIME: Duration = Duration::from_secs(2);

pub(crate) async fn run(args: &Args, out: Output, watch: &WatchArgs) -> Result<(), Failure> {
    let range = watch.range.nonempty_range()?;
    let client = args.feed_client().await?;
    let lease = watch
        .barrier
        .clone()
        .map(|name| Lease::new(&client, name, watch.barrier_ttl));
    let feed = start(&client, range, watch, lease.as_ref()).await;
    let feed = feed.map_err(|error| with_flags(error, None))?;
    let stop = stop_signal(LAST_BATCH_TIME)?;
    let printer = Printer {
        out,
        old_values: watch.old_values,
    };
    let printed = printer.follow(feed.checkpoint(), feed, lease.as_ref());
    let followed = async {
        let Some(lease) = &lease else {
            return printed.await;
        };
        let ended = lease.during(printed).await;
        client.clone().close(LAST_BATCH_TIME).await;
        ended
    };
    tokio::select! {
        // The signal is handled before the first line, and then only between batches.
        biased;
        () = stop => Ok(()),
        ended = followed => ended,
    }
}

async fn start(
    client: &TransactionClient,
    range: KeyRange,
    watch: &WatchArgs,
    lease: Option<&Lease>,
) -> tikv::Result<ChangeFeed> {
    let mut options = watch.feed.apply(client.watch(range));
    if let Some(after) = watch.after {
        options = options.after(after.timestamp(client).await?);
    }
    if watch.old_values {
        options = options.old_values();
    }
    let feed = options.await?;
    // Last, so that a failed start leaves the barrier of an earlier run as it is.
    if let Some(lease) = lease {
        lease.resume(feed.checkpoint()).await?;
    }
    Ok(feed)
}

/// Adds the flags that avoid an error. `checkpoint` is the last one that was printed.
fn with_flags(error: Error, checkpoint: Option<Timestamp>) -> Failure {
    let message = match (&error, checkpoint) {
        (Error::ChangesTooLarge { commit_ts, limit }, Some(checkpoint)) => format!(
            "the changes committed at {commit_ts} exceed the limit of {limit} bytes; resume with \
             `--after {checkpoint}` and a higher `--max-bytes`, or skip them with \
             `--after {commit_ts}`"
        ),
        (
            Error::SnapshotTooOld {
                start_ts,
                safe_point,
            },
            _,
        ) => format!(
            "the changes after {start_ts} are incomplete, since the GC safe point is \
             {safe_point}; start with a later `--after` or without one, and hold back GC with \
             `--barrier`"
        ),
        (Error::InvalidArgument { message }, _) if message.contains("is in the future") => {
            format!("{error}; on the command line, `--after` sets the start")
        }
        _ => return error.into(),
    };
    message.into()
}

#[derive(Clone, Copy)]
struct Printer {
    out: Output,
    old_values: bool,
}

impl Printer {
    /// Prints the start and then each batch, until an error that is not temporary.
    async fn follow(
        self,
        mut checkpoint: Timestamp,
        mut batches: impl Stream<Item = tikv::Result<ChangeBatch>> + Unpin,
        lease: Option<&Lease>,
    ) -> Result<(), Failure> {
        self.checkpoint(checkpoint)?;
        let mut barrier = lease.map(|it| (it, Consumer::new(checkpoint, it.interval())));
        while let Some(batch) = batches.next().await {
            match batch {
                Ok(batch) => {
                    let mut bytes = 0;
                    for change in batch.changes {
                        bytes += self.change(change)?;
                    }
                    checkpoint = batch.checkpoint;
                    bytes += self.checkpoint(checkpoint)?;
                    if let Some((lease, consumer)) = &mut barrier {
                        let needed =
                            consumer.on_batch(checkpoint, bytes, unread_bytes(), Instant::now());
                        lease.on_progress(needed);
                    }
                }
                Err(error) if error.is_temporary() => {
                    warn(format_args!("the feed goes on after an error: {error}"))
                }
                Err(error) => return Err(with_flags(error, Some(checkpoint))),
            }
            // During a backlog the next batch is always ready, and Ctrl-C must be noticed.
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    /// Prints a checkpoint, and returns its bytes.
    fn checkpoint(self, checkpoint: Timestamp) -> io::Result<usize> {
        let json = json!({ "checkpoint": checkpoint.as_u64() });
        let json = with_strings(json, &["checkpoint"]);
        let bytes = self.out.measured_line("checkpoint", checkpoint, &[json])?;
        io::stdout().flush().map(|()| bytes)
    }

    /// Prints a change, and returns its bytes.
    fn change(self, change: Change) -> io::Result<usize> {
        let escaped = |value: Value| Key::from(value.into_bytes()).to_string();
        let (value, old_value) = (change.value.map(escaped), change.old_value.map(escaped));
        let (key, commit_ts) = (change.key, change.commit_ts);
        if self.out.json {
            let mut row = vec![json!({ "key": key.to_string(), "value": value })];
            row.extend(self.old_values.then(|| json!({ "old_value": old_value })));
            let times =
                json!({ "commit_ts": commit_ts.as_u64(), "start_ts": change.start_ts.as_u64() });
            row.push(with_strings(times, &["commit_ts", "start_ts"]));
            return self.out.measured_line("", "", &row);
        }
        let key = word(&key);
        let line = |name, rest: String| {
            let rest = format!("{commit_ts}  {key}{rest}");
            self.out.measured_line(name, rest, &[])
        };
        let old = old_value.map_or(Ok(0), |value| line("old", format!("  {value}")))?;
        let new = match value {
            Some(value) => line("put", format!("  {value}"))?,
            None => line("delete", String::new())?,
        };
        Ok(old + new)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::stream;

    use super::*;

    /// A real feed has such an error only after an outage of many seconds.
    #[tokio::test]
    async fn a_temporary_error_does_not_end_the_command() {
        let errors = [Error::NoReplica { region: 7 }, Error::TransactionEnded];
        let printer = Printer {
            out: Output { json: false },
            old_values: false,
        };
        let ended = printer.follow(Timestamp::ZERO, stream::iter(errors.map(Err)), None);
        let failure = ended.await.unwrap_err();
        assert_eq!(failure.downcast_ref(), Some(&Error::TransactionEnded));
    }
}
