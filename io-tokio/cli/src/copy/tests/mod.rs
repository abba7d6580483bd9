//! Tests that need no process. Those of the commands are in `tests/copy`.

mod backups;
mod deleted_data;
mod files;
mod mirror;
mod released;
mod rows;
mod shared_link;
mod slow_links;
mod workloads;

use std::cell::RefCell;
use std::future::pending;
use std::io::Cursor;
use std::path::Path;
use std::time::Duration;

use clap::{CommandFactory, FromArgMatches};
use futures_util::FutureExt;
use tikv::{KeyRange, KvPair, Timestamp, TransactionClient};
use tikv_mock::{Cluster, ClusterBuilder};

use super::batch::Row;
use super::client::Client;
use super::file::format::Kind;
use super::file::source::{Reader, Saving, Source};
use super::import::Importer;
use super::meter::Meter;
use super::mirror::link::Link;
use super::mirror::ownership;
use super::mirror::replicator::Replicator;
use super::records::{self, MirrorState, Record, Refuses};
use crate::args::{Args, Command};
use crate::failure::Failure;

fn row(key: &str, value: &str) -> Row {
    Row {
        key: key.into(),
        value: value.into(),
        expires_at: None,
    }
}

fn range() -> KeyRange {
    KeyRange::prefix("k/")
}

fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// Starts a cluster whose timestamps and choices are the same in each run.
fn repeatable(builder: ClusterBuilder) -> Cluster {
    const YEAR_2100_MS: u64 = 4_102_444_800_000;
    let cluster = builder.seed(1).start();
    cluster.advance_time(Duration::from_millis(
        YEAR_2100_MS - cluster.with(|_, now_ms| now_ms),
    ));
    cluster
}

/// A cluster with this id, and a client with the timeout of the commands.
async fn site(id: u64) -> (Cluster, TransactionClient) {
    let cluster = repeatable(Cluster::builder().config(|it| it.cluster_id = id));
    let client = cluster.client().await.unwrap().with_timeout(secs(30));
    (cluster, client)
}

/// Writes the keys `k/00` and so on.
async fn fill(client: &TransactionClient, rows: usize, value: &str) -> tikv::Result<()> {
    client
        .batch_put((0..rows).map(|index| (format!("k/{index:02}"), value)))
        .await
        .map(drop)
}

/// All rows, with the records.
async fn all_rows(client: &TransactionClient) -> Vec<KvPair> {
    client
        .snapshot()
        .await
        .unwrap()
        .scan(KeyRange::all())
        .into_vec()
        .await
        .unwrap()
}

async fn rows(client: &TransactionClient) -> tikv::Result<Vec<KvPair>> {
    client.snapshot().await?.scan(range()).into_vec().await
}

/// The age of the oldest barrier that has not expired.
async fn gc_held(client: &TransactionClient) -> tikv::Result<Option<Duration>> {
    let status = client.gc().status().await?;
    let live = status
        .barriers
        .iter()
        .filter(|it| it.ttl != Some(Duration::ZERO));
    Ok(live.map(|it| crate::gc::age(it.at, status.now)).max())
}

#[track_caller]
fn assert_fails<T>(ended: Result<T, Failure>, part: &str) {
    let message = ended.err().expect("the command has succeeded").to_string();
    assert!(message.contains(part), "{message}");
}

fn parse(line: &str) -> Args {
    // The workloads start many commands, and building the parser costs more than using it.
    thread_local!(static PARSER: RefCell<clap::Command> = RefCell::new(Args::command()));
    let words = ["tikv"].into_iter().chain(line.split_whitespace());
    let matches = PARSER.with_borrow_mut(|parser| parser.try_get_matches_from_mut(words));
    Args::from_arg_matches(&matches.unwrap()).unwrap()
}

/// Runs a mirror, by default of `k/`. Dropping this or the next two is as if a process is killed.
async fn mirror(
    source: &TransactionClient,
    target: &TransactionClient,
    flags: &str,
) -> Result<(), Failure> {
    let keys = if flags.contains("--from") {
        ""
    } else {
        "--prefix k/"
    };
    let Command::Mirror(options) = parse(&format!("mirror {keys} --target none {flags}")).command
    else {
        unreachable!();
    };
    let (meter, range) = (
        &Meter::new("", options.limit.rate, false),
        options.range.range(),
    );
    Replicator::new(
        Link {
            source,
            target,
            range,
            meter,
        },
        &options,
    )
    .await?
    .run()
    .await
}

/// Exports `k/`, and returns the timestamp of the snapshot.
async fn export(
    client: &TransactionClient,
    file: &Path,
    flags: &str,
) -> Result<Timestamp, Failure> {
    export_within(client, file, flags, secs(30)).await
}

async fn export_within(
    client: &TransactionClient,
    file: &Path,
    flags: &str,
    timeout: Duration,
) -> Result<Timestamp, Failure> {
    export_from(&Client::Transactional(client.clone()), file, flags, timeout).await
}

async fn export_from(
    client: &Client,
    file: &Path,
    flags: &str,
    timeout: Duration,
) -> Result<Timestamp, Failure> {
    let Command::Export(mut options) = parse(&format!("export --prefix k/ {flags}")).command else {
        unreachable!();
    };
    options.output = file.into();
    let exported = super::export::export(client, &options, timeout, || Ok(pending()));
    Ok(Box::pin(exported).await?.timestamp)
}

/// Imports a pipe.
async fn import(
    client: &TransactionClient,
    input: impl Into<Vec<u8>>,
    flags: &str,
) -> Result<(), Failure> {
    import_from(client, piped(input)?, flags).await
}

fn piped(input: impl Into<Vec<u8>>) -> Result<(Reader, Source), Failure> {
    let spill = Saving::Spill(std::env::temp_dir(), 0);
    Ok(Source::of_pipe(Box::new(Cursor::new(input.into())), spill)?)
}

async fn import_from(
    client: &TransactionClient,
    input: (Reader, Source),
    flags: &str,
) -> Result<(), Failure> {
    let client = Client::Transactional(client.clone());
    import_with(client.clone(), client, input, flags).await
}

async fn import_with(
    client: Client,
    second_client: Client,
    (reader, source): (Reader, Source),
    flags: &str,
) -> Result<(), Failure> {
    let args = parse(&format!("import - {flags}"));
    let Command::Import(options) = &args.command else {
        unreachable!();
    };
    let kind = match client {
        Client::Transactional(_) => Kind::Transactional,
        Client::Raw { .. } => Kind::Raw,
    };
    let importer = Importer {
        limits: super::import::limits(&client, kind, &args),
        client,
        second_client: async { Ok(second_client) }.boxed_local().shared(),
        timeout: args.timeout,
        options,
        stop: pending().boxed_local().shared(),
    };
    Box::pin(importer.import(super::import::open("f", reader, options)?, source))
        .await
        .map(drop)
}

/// The text of an export of `k/`.
async fn backup(client: &TransactionClient) -> Result<String, Failure> {
    let folder = tempfile::tempdir()?;
    export(client, &folder.path().join("f"), "").await?;
    Ok(std::fs::read_to_string(folder.path().join("f"))?)
}

async fn checkpoint(target: &TransactionClient) -> tikv::Result<Option<MirrorState>> {
    Ok(records::mirrors(&records::current(target, &range()).await?)
        .next()
        .cloned())
}

/// The writes of `--end` in the target, if it has a mirror of `k/`.
async fn end(target: &TransactionClient) -> Result<(), Failure> {
    if let Some(state) = checkpoint(target).await? {
        ownership::end(target, &state, Refuses::All).await?;
    }
    Ok(())
}

/// The writes of `--forget` in the target, if it has a mirror of `k/` or the record of its end.
async fn forget(target: &TransactionClient) -> Result<(), Failure> {
    let state = match records::current(target, &range()).await?.into_iter().next() {
        Some(Record::Mirror(state)) => state,
        Some(Record::Ended(ended)) => ended.mirror,
        _ => return Ok(()),
    };
    ownership::forget(
        target,
        ownership::end(target, &state, Refuses::Nothing).await?,
    )
    .await
}
