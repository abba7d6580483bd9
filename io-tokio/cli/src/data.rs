//! Reads and writes keys.

use std::fs::{File, Metadata};
use std::io::{self, Write};
use std::path::Path;

use serde_json::json;
use tikv::error::Escaped;
use tikv::stats::Stats;
use tikv::{Key, Value};

use crate::args::{Args, PutArgs, ScanArgs};
use crate::failure::{Failure, ignore_closed_pipe, note, of_raw_write};
use crate::key::word;
use crate::output::Output;
use crate::scans::next_rows;
use crate::stream::open_stream;
use crate::value_limit::ValueLimit;

pub(crate) async fn get(
    args: &Args,
    out: Output,
    keys: &[Key],
    allow_missing: bool,
    value_file: Option<&Path>,
) -> Result<(), Failure> {
    let found = match args.raw {
        true => args.raw_client().await?.batch_get(keys).await?,
        false => {
            args.client()
                .await?
                .snapshot()
                .await?
                .batch_get(keys)
                .await?
        }
    };
    let (mut missing, mut printed) = (Vec::new(), Ok(()));
    for (key, value) in keys.iter().zip(found) {
        match (value, value_file) {
            (Some(value), Some(path)) => write_value(path, &value)?,
            (Some(value), None) => {
                printed = printed.and_then(|()| print_row(out, key, &value.into()))
            }
            (None, _) => missing.push(word(key)),
        }
    }
    ignore_closed_pipe(printed.map_err(Into::into))?;
    match allow_missing || missing.is_empty() {
        true => Ok(()),
        false => Err(format!("not found: {}", missing.join(", ")).into()),
    }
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
    let mut rows = args.scan(wanted.range.range()).await?;
    if !wanted.all {
        rows = rows.limit(wanted.limit);
    }
    if wanted.reverse {
        rows = rows.reverse();
    }
    if wanted.keys_only {
        rows = rows.keys_only();
    }
    let mut count = 0;
    while let Some(page) = next_rows(&mut rows).await? {
        count += page.len();
        for row in page {
            match wanted.keys_only {
                true => out.name(word(row.key()), &json!({ "key": row.key().to_string() }))?,
                false => print_row(out, row.key(), &row.value().clone().into())?,
            }
        }
    }
    if !wanted.all && count == wanted.limit {
        note(format_args!("{count} rows; there may be more (`--limit`)"));
    }
    Ok(())
}

fn print_row(out: Output, key: &Key, value: &Key) -> io::Result<()> {
    let json = json!({ "key": key.to_string(), "value": value.to_string() });
    out.line(word(key), value, &json)
}
