//! Reads and writes keys.

use std::time::Duration;

use serde_json::json;
use tikv::{Key, Scan};

use crate::Failure;
use crate::args::{Args, ScanArgs};
use crate::output::Output;

pub(crate) async fn get(args: &Args, out: Output, keys: &[Key]) -> Result<(), Failure> {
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
    let mut missing = Vec::new();
    for (key, value) in keys.iter().zip(found) {
        match value {
            Some(value) => print_row(out, key, &value.into())?,
            None => missing.push(key.to_string()),
        }
    }
    match missing.is_empty() {
        true => Ok(()),
        false => Err(format!("not found: {}", missing.join(", ")).into()),
    }
}

pub(crate) async fn put(
    args: &Args,
    key: &Key,
    value: &Key,
    ttl: Option<Duration>,
) -> Result<(), Failure> {
    let value = value.as_bytes().clone();
    match (args.raw, ttl) {
        (true, Some(ttl)) => {
            args.raw_client()
                .await?
                .put_with_ttl(key, value, ttl)
                .await?
        }
        (true, None) => args.raw_client().await?.put(key, value).await?,
        (false, _) => {
            let write = async |txn: tikv::Transaction| txn.put(key, value.clone()).await;
            args.with_client(async |client| client.transact(write).await)
                .await?;
        }
    }
    Ok(())
}

pub(crate) async fn delete(args: &Args, keys: &[Key]) -> Result<(), Failure> {
    if args.raw {
        args.raw_client().await?.batch_delete(keys).await?;
        return Ok(());
    }
    let delete = async |txn: tikv::Transaction| txn.batch_delete(keys).await;
    args.with_client(async |client| client.transact(delete).await)
        .await?;
    Ok(())
}

pub(crate) async fn scan(args: &Args, out: Output, wanted: &ScanArgs) -> Result<(), Failure> {
    let range = wanted.range.range();
    let mut rows: Scan = match args.raw {
        true => args.raw_client().await?.scan(range),
        false => args.client().await?.snapshot().await?.scan(range),
    };
    rows = rows.limit(wanted.limit);
    if wanted.reverse {
        rows = rows.reverse();
    }
    if wanted.keys_only {
        rows = rows.keys_only();
    }
    let mut count = 0;
    while let Some(row) = rows.try_next().await? {
        count += 1;
        match wanted.keys_only {
            true => out.line(row.key(), "", &json!({ "key": row.key().to_string() }))?,
            false => print_row(out, row.key(), &row.value().clone().into())?,
        }
    }
    if count == wanted.limit {
        anstream::eprintln!("{count} rows; there may be more (`--limit`)");
    }
    Ok(())
}

fn print_row(out: Output, key: &Key, value: &Key) -> std::io::Result<()> {
    let json = json!({ "key": key.to_string(), "value": value.to_string() });
    out.line(key, value, &json)
}
