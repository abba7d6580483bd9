//! Reads and writes keys.

use std::fs::{File, Metadata};
use std::io::{self, IsTerminal, Write};
use std::path::Path;
use std::time::Duration;

use serde_json::json;
use tikv::error::Escaped;
use tikv::stats::Stats;
use tikv::{Key, KeyRange, Value};

use crate::args::{Args, GetArgs, PutArgs, ScanArgs};
use crate::failure::{Failure, ignore_closed_pipe, note, of_raw_write, warn};
use crate::key::word;
use crate::output::Output;
use crate::scans::{next_rows, scanner};
use crate::snapshot::snapshot;
use crate::steps::StepRunner;
use crate::stream::{is_standard_error_discarded, open_stream};
use crate::value_limit::ValueLimit;

/// The longest time that `get` spends on a hint about raw data.
const HINT_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) async fn get(args: &Args, out: Output, get: &GetArgs) -> Result<(), Failure> {
    let mut past = None;
    let found = if args.raw {
        args.raw_client().await?.batch_get(&get.keys).await?
    } else {
        let snapshot = snapshot(&args.client().await?, get.at).await?;
        past = get.at.map(|_| snapshot.timestamp().to_time());
        snapshot.batch_get(&get.keys).await?
    };
    let (mut missing, mut printed) = (Vec::new(), Ok(()));
    for (key, value) in get.keys.iter().zip(found) {
        match (value, &get.value_file) {
            (Some(value), Some(path)) => write_value(path, &value)?,
            (Some(value), None) => {
                printed = printed.and_then(|()| print_row(out, key, &value.into()))
            }
            (None, _) => missing.push(key),
        }
    }
    ignore_closed_pipe(printed.map_err(Into::into))?;
    let Some(first) = missing.first().filter(|_| !get.allow_missing) else {
        return Ok(());
    };
    // A script that tests for a key should not wait for a hint that it discards.
    let wants_hint = !args.raw && get.at.is_none() && !is_standard_error_discarded();
    if wants_hint && has_raw_value(args, first).await {
        warn(format_args!(
            "{} exists as raw data, which `--raw` reads",
            word(first)
        ));
    }
    // In a line of its own, since scripts read the keys from that of the error.
    if let Some(time) = past.map(humantime::format_rfc3339_seconds) {
        note(format_args!("note: read at {time}"));
    }
    let missing = Vec::from_iter(missing.into_iter().map(word));
    Err(format!("not found: {}", missing.join(", ")).into())
}

/// Whether a key is known to have a raw value. It is only for a hint, so errors count as no.
async fn has_raw_value(args: &Args, key: &Key) -> bool {
    let read = async { args.config().connect_raw(&*args.pd).await?.get(key).await };
    let read = tokio::time::timeout(HINT_TIMEOUT.min(args.timeout), read).await;
    matches!(read, Ok(Ok(Some(_))))
}

pub(crate) async fn put(args: &Args, put: &PutArgs) -> Result<(), Failure> {
    let key = &put.key;
    let value: Value = match &put.value_file {
        Some(path) => read_value(path, &args.value_limit(key))?.into(),
        None => put.value.clone().unwrap_or_default().into_bytes().into(),
    };
    if args.raw {
        args.value_limit(key).check(value.len() as u64)?;
        let stats = Stats::new();
        let client = args.raw_client().await?.with_stats(&stats);
        let written = match put.ttl {
            Some(ttl) => client.put_with_ttl(key, value, ttl).await,
            None => client.put(key, value).await,
        };
        return written.map_err(|error| of_raw_write(error, &stats));
    }
    let write = async |txn: tikv::Transaction| txn.put(key, value.clone()).await;
    args.with_client(async |client| client.transact(write).await)
        .await?;
    Ok(())
}

fn read_value(path: &Path, limit: &ValueLimit) -> Result<Vec<u8>, Failure> {
    if path == Path::new("-") {
        let read = limit.read(io::stdin());
        return read.map_err(|error| format!("can't read standard input: {error}"))?;
    }
    let failed = |error| format!("can't read {}: {error}", Escaped::new(path.display()));
    let file = File::open(path).map_err(failed)?;
    // A pipe or a device has no length, and a file may grow.
    if let Some(metadata) = file.metadata().ok().filter(Metadata::is_file) {
        limit.check(metadata.len())?;
    }
    limit.read(file).map_err(failed)?
}

fn write_value(path: &Path, value: &[u8]) -> Result<(), Failure> {
    if path != Path::new("-") {
        let written = open_stream(path).and_then(|stream| match stream {
            Some(mut stream) => stream.write_all(value),
            None => std::fs::write(path, value),
        });
        return written.map_err(|error| {
            format!("can't write {}: {error}", Escaped::new(path.display())).into()
        });
    }
    // Not by `anstream`, which removes escape sequences.
    let mut out = io::stdout();
    out.write_all(value)?;
    Ok(out.flush()?)
}

pub(crate) async fn scan(args: &Args, out: Output, wanted: &ScanArgs) -> Result<(), Failure> {
    let range = wanted.range.range();
    let wants_hint = wants_raw_hint(args, wanted, &range) && io::stderr().is_terminal();
    let scanner = scanner(args, wanted.at).await?;
    let open = |range| {
        let scan = scanner(range);
        if wanted.reverse { scan.reverse() } else { scan }
    };
    let mut rows = open(range);
    let limit = wanted.limit.filter(|_| !wanted.all);
    if let Some(limit) = limit {
        rows = rows.limit(limit);
    }
    if wanted.keys_only || wanted.count {
        rows = rows.keys_only();
    }
    let mut count = 0;
    let steps = StepRunner::default();
    // Not `Scan::count`, whose timeout would cover the whole range.
    while let Some(page) = next_rows(&mut rows, &open, &steps).await? {
        count += page.len();
        if wanted.count {
            continue;
        }
        for row in page {
            match wanted.keys_only {
                true => out.name(word(row.key()), &json!({ "key": row.key().to_string() }))?,
                false => print_row(out, row.key(), &row.value().clone().into())?,
            }
        }
    }
    if wanted.count {
        out.name(count, &json!({ "count": count }))?;
    }
    if limit == Some(count) {
        note(format_args!("{count} rows; there may be more (`--limit`)"));
    } else if count == 0 && wants_hint {
        note("no rows; to read raw data, pass `--raw`");
    }
    Ok(())
}

/// Whether a scan without rows should suggest `--raw` on a terminal.
///
/// A raw scan could not confirm this hint, since it also finds the old versions of transactions.
/// So only a person gets it, and only if no warning explains the empty output.
fn wants_raw_hint(args: &Args, scan: &ScanArgs, range: &KeyRange) -> bool {
    let is_plain_scan = !args.raw && !args.json && !scan.count && scan.at.is_none();
    let has_warning = range.is_empty() || !args.warnings.is_empty();
    is_plain_scan && !has_warning
}

fn print_row(out: Output, key: &Key, value: &Key) -> io::Result<()> {
    let json = json!({ "key": key.to_string(), "value": value.to_string() });
    out.line(word(key), value, &json)
}
