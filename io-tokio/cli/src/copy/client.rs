//! The rows of a cluster, transactional or raw.

use std::rc::Rc;
use std::time::Duration;

use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use tikv::stats::Stats;
use tikv::{Config, Error, Key, KeyRange, KeyspaceCodec, KvPair, RawClient, Snapshot, Transaction};
use tikv::{Timestamp, TransactionClient, Ttl};

use super::batch::{Batch, Mutation, RESERVED, ROW_OVERHEAD, Row, Rows, unix_time};
use super::comparison::Difference;
use super::file::format::Kind;
use super::records::{self, Record};
use super::{CLEAN_UP_TIME, WRITE_BACKOFF_WEIGHT, paging};
use crate::args::Args;
use crate::background::warn;
use crate::failure::{Failure, of_raw_write};
use crate::scans::{Scanner, past_empty_regions};
use crate::steps::{Done, StepRunner, time_after_test};

/// TiKV has no call that reads the TTLs of several keys.
const TTL_READS: usize = 256;
/// The time for a read after another has used up its timeout.
const PROBE_TIME: Duration = Duration::from_secs(5);

/// The rows of a range in a snapshot.
pub(crate) fn rows_of(snapshot: Snapshot, range: KeyRange) -> Rows {
    let open = move |rest| snapshot.scan(rest);
    without_ttls(paging::scan(range, open, StepRunner::default()))
}

fn without_ttls(pages: impl Stream<Item = tikv::Result<Vec<KvPair>>> + 'static) -> Rows {
    let rows = pages.map_ok(|page| stream::iter(page.into_iter().filter_map(row).map(Ok)));
    rows.try_flatten().boxed_local()
}

/// Returns `None` for a reserved key.
fn row(pair: KvPair) -> Option<Row> {
    let (key, value) = pair.into_parts();
    (!key.starts_with(RESERVED)).then(|| Row {
        key,
        value: value.into(),
        expires_at: None,
    })
}

#[derive(Clone)]
pub(crate) enum Client {
    Transactional(TransactionClient),
    Raw { client: RawClient, has_ttl: bool },
}

impl Client {
    pub(crate) async fn connect(args: &Args, kind: Kind, range: &KeyRange) -> tikv::Result<Self> {
        Self::connect_with(args, args.config(), kind, range).await
    }

    pub(crate) async fn connect_with(
        args: &Args,
        config: Config,
        kind: Kind,
        range: &KeyRange,
    ) -> tikv::Result<Self> {
        if kind == Kind::Transactional {
            return args.client_with(config).await.map(Client::Transactional);
        }
        let client = args.raw_client_with(config).await?;
        let has_ttl = match client.ttl(range.start()).await {
            Err(Error::Aborted { message }) if message.contains("TtlNotEnabled") => false,
            other => other.map(|_| true)?,
        };
        Ok(Client::Raw { client, has_ttl })
    }

    /// Waits for the removal of locks and barriers, and returns the command's result.
    pub(crate) async fn close(
        self,
        args: &Args,
        ended: Result<(), Failure>,
    ) -> Result<(), Failure> {
        if let Client::Transactional(client) = self {
            let grace = ended.as_ref().map_or(CLEAN_UP_TIME, |()| args.timeout);
            client.close(grace).await;
        }
        ended
    }

    pub(crate) fn with_timeout(&self, timeout: Duration) -> Self {
        match self {
            Client::Transactional(client) => Client::Transactional(client.with_timeout(timeout)),
            Client::Raw { client, has_ttl } => Client::Raw {
                client: client.with_timeout(timeout),
                has_ttl: *has_ttl,
            },
        }
    }

    /// The present records about any part of a range.
    pub(crate) async fn records(&self, range: &KeyRange) -> tikv::Result<Vec<Record>> {
        match self {
            Client::Transactional(client) => records::current(client, range).await,
            Client::Raw { client, .. } => {
                records::overlapping(range, |keys| client.scan(keys)).await
            }
        }
    }

    /// The records about a range, at a timestamp unless the data is raw. Warns and returns none
    /// if they are unavailable although the range is not.
    pub(crate) async fn available_records(
        &self,
        range: &KeyRange,
        at: Option<Timestamp>,
    ) -> tikv::Result<Vec<Record>> {
        let read = async |client: &Client| match (client, at) {
            (Client::Transactional(client), Some(at)) => {
                records::overlapping(range, |keys| client.snapshot_at(at).scan(keys)).await
            }
            _ => client.records(range).await,
        };
        let mut records = read(self).await;
        if records.as_ref().is_err_and(Error::is_temporary) {
            // An outage of the whole cluster may just have ended.
            let brief = self.with_timeout(PROBE_TIME);
            brief.is_empty(range.clone()).await?;
            records = read(&brief).await;
        }
        match records {
            Err(error) if error.is_temporary() => {
                warn(records::unavailable(error));
                Ok(Vec::new())
            }
            other => other,
        }
    }

    pub(crate) fn codec(&self) -> KeyspaceCodec {
        match self {
            Client::Transactional(client) => client.codec(),
            Client::Raw { client, .. } => client.codec(),
        }
    }

    /// The present rows of a range.
    pub(crate) async fn scan(&self, range: KeyRange, steps: &StepRunner) -> tikv::Result<Rows> {
        let scanner = Rc::new(self.scanner().await?);
        // No page is read ahead, so that a value and its TTL are read at almost the same time.
        let pages = paging::scan(range, move |rest| scanner(rest), steps.clone());
        Ok(self.with_ttls(pages))
    }

    async fn scanner(&self) -> tikv::Result<Scanner> {
        Ok(match self.clone() {
            Client::Transactional(client) => {
                let snapshot = client.snapshot().await?;
                Box::new(move |range| snapshot.scan(range))
            }
            Client::Raw { client, .. } => Box::new(move |range| client.scan(range)),
        })
    }

    pub(crate) async fn is_empty(&self, range: KeyRange) -> tikv::Result<bool> {
        let open = self.scanner().await?;
        let mut scan = open(range).keys_only().page_size(2).prefetch(1);
        while let Some(pairs) = past_empty_regions(&mut scan).await? {
            if pairs.into_iter().any(|pair| row(pair).is_some()) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Tests the store of a key with a tiny read.
    ///
    /// The read is a scan, so it has connections of its own, and waits behind no write.
    pub(crate) async fn test_store(&self, key: &Key) -> tikv::Result<()> {
        // The key itself may have the lock of an abandoned write.
        let after = key.next();
        let end = after.next();
        self.is_empty(KeyRange::new(after, Some(end)))
            .await
            .map(drop)
    }

    /// The present rows of the batch's span, or of its keys if it has none.
    pub(crate) async fn current_rows(
        &self,
        batch: &Batch,
        steps: &StepRunner,
    ) -> tikv::Result<Rows> {
        if let Some(span) = &batch.span {
            return self.scan(span.clone(), steps).await;
        }
        Ok(self.get(
            batch.rows.iter().map(|row| row.key.clone()).collect(),
            steps,
        ))
    }

    /// The present rows of keys, in their order.
    pub(crate) fn get(&self, keys: Vec<Key>, steps: &StepRunner) -> Rows {
        let client = self.clone();
        let read = async move |keys: &[Key], test_time: Option<Duration>| {
            let client = match (test_time, keys) {
                (Some(time), [key]) => {
                    client.with_timeout(time_after_test(time, client.test_store(key)).await)
                }
                _ => client.clone(),
            };
            let values = match &client {
                Client::Transactional(client) => client.snapshot().await?.batch_get(keys).await?,
                Client::Raw { client, .. } => client.batch_get(keys).await?,
            };
            let found = |(key, value): (&Key, Option<_>)| Some(KvPair::new(key, value?));
            Ok(keys.iter().zip(values).filter_map(found).collect())
        };
        self.with_ttls(paging::get(keys, read, steps.clone()))
    }

    /// Reads all TTLs of a page before it returns a row. A TTL that arrived while the consumer
    /// waits would be added to a later time.
    fn with_ttls(&self, pages: impl Stream<Item = tikv::Result<Vec<KvPair>>> + 'static) -> Rows {
        let client = match self {
            Client::Raw { client, has_ttl } if *has_ttl => client.clone(),
            _ => return without_ttls(pages),
        };
        // Unlike the pages, these reads also fill the link towards the stores.
        let steps = StepRunner::default();
        let pages = pages.and_then(move |page| {
            let rows = page.into_iter().filter_map(row).collect();
            read_ttls(client.clone(), rows, steps.clone())
        });
        let rows = pages.map_ok(|rows| stream::iter(rows.into_iter().map(Ok)));
        rows.try_flatten().boxed_local()
    }

    /// Writes the wanted rows and deletes the others; in one transaction, unless the data is raw.
    /// Unless it may `overwrite`, the transaction fails if a missing key exists by now. Returns the
    /// number of written rows. The requests of a raw write are counted in `stats`.
    pub(crate) async fn write(
        &self,
        differences: &[Difference],
        overwrite: bool,
        stats: &Stats,
    ) -> Result<usize, Failure> {
        let client = match self {
            Client::Transactional(client) => {
                let write = async |txn: Transaction| {
                    for difference in differences {
                        match difference {
                            Difference::Missing(row) if !overwrite => {
                                txn.insert(&row.key, &row.value).await?
                            }
                            other => write_in(&txn, &[other.mutation()]).await?,
                        }
                    }
                    Ok::<_, Error>(())
                };
                client
                    .with_backoff_weight(WRITE_BACKOFF_WEIGHT)
                    .transact(write)
                    .await?;
                return Ok(differences.iter().filter_map(Difference::wanted).count());
            }
            Client::Raw { client, .. } => client,
        };
        let now = unix_time();
        let (mut puts, mut deletions) = (Vec::new(), Vec::new());
        for difference in differences {
            match difference.wanted().filter(|row| !row.is_expired(now)) {
                Some(row) => {
                    let left = row.expires_at.map(|at| Duration::from_secs(at - now));
                    puts.push((&row.key, &row.value, left.map_or(Ttl::Never, Ttl::In)));
                }
                None => deletions.push(difference.key()),
            }
        }
        let (client, count) = (client.with_stats(stats), puts.len());
        let written = async {
            client.batch_put_with_expiry(puts).await?;
            client.batch_delete(deletions).await.map(|()| count)
        };
        written.await.map_err(|error| of_raw_write(error, stats))
    }
}

/// The rows that still exist, with their TTLs.
async fn read_ttls(client: RawClient, rows: Vec<Row>, steps: StepRunner) -> tikv::Result<Vec<Row>> {
    let size = |row: &Row| row.key.len() + ROW_OVERHEAD;
    let read = async |rows: &[Row], timeout: Option<Duration>| {
        let client = timeout.map_or_else(|| client.clone(), |it| client.with_timeout(it));
        let reads = stream::iter(rows).map(|row| with_ttl(client.clone(), row.clone()));
        let result: Vec<_> = reads.buffered(TTL_READS).try_collect().await?;
        let bytes = rows.iter().map(size).sum();
        Ok::<_, Error>(Done { result, bytes })
    };
    let mut found = Vec::new();
    while found.len() < rows.len() {
        let (_, part) = steps.next_step(&rows[found.len()..], size, &read).await?;
        found.extend(part);
    }
    Ok(found.into_iter().flatten().collect())
}

/// Returns `None` for a row that has expired or was deleted since it was read.
async fn with_ttl(client: RawClient, mut row: Row) -> tikv::Result<Option<Row>> {
    let ttl = client.ttl(&row.key).await?;
    if let Some(Ttl::In(left)) = ttl {
        row.expires_at = Some(unix_time().saturating_add(left.as_secs()));
    }
    Ok(ttl.map(|_| row))
}

pub(crate) async fn write_in(txn: &Transaction, mutations: &[Mutation]) -> tikv::Result<()> {
    for (key, value) in mutations {
        match value {
            Some(value) => txn.put(key, value).await?,
            None => txn.delete(key).await?,
        }
    }
    Ok(())
}
