//! The rows of a cluster, transactional or raw, and their differences from a batch.

use std::iter::Peekable;
use std::time::Duration;

use futures_util::future::ready;
use futures_util::stream::{self, LocalBoxStream};
use futures_util::{Stream, StreamExt, TryStreamExt};
use tikv::stats::Stats;
use tikv::{Error, Key, KeyRange, KeyspaceCodec, KvPair, RawClient, Scan, Transaction};
use tikv::{TransactionClient, Ttl, Value};

use super::CLEAN_UP_TIME;
use super::batch::{Batch, RESERVED, Row, unix_time};
use super::format::Kind;
use crate::args::Args;
use crate::failure::{Failure, of_raw_write};

/// TiKV has no call that reads the TTLs of several keys.
const TTL_READS: usize = 256;
/// TTLs are relative, so the time of a request and its retries moves an expiry. In seconds.
pub(super) const EXPIRY_TOLERANCE: u64 = 60;
const DIFFERENCES_PER_CHUNK: usize = 4096;

/// A key with its new value, or with `None` for a deletion.
pub(super) type Mutation = (Key, Option<Value>);
pub(super) type Rows = LocalBoxStream<'static, tikv::Result<Row>>;

/// The rows of a scan, without TTLs.
pub(super) fn rows_of(scan: Scan) -> Rows {
    scan.try_filter_map(|it| ready(Ok(row(it)))).boxed_local()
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

pub(super) enum Client {
    Transactional(TransactionClient),
    Raw { client: RawClient, has_ttl: bool },
}

impl Client {
    pub(super) async fn connect(args: &Args, kind: Kind, range: &KeyRange) -> tikv::Result<Self> {
        if kind == Kind::Transactional {
            return args.client().await.map(Client::Transactional);
        }
        let client = args.raw_client().await?;
        let has_ttl = match client.ttl(range.start()).await {
            Err(Error::Aborted { message }) if message.contains("TtlNotEnabled") => false,
            other => other.map(|_| true)?,
        };
        Ok(Client::Raw { client, has_ttl })
    }

    /// Waits for the removal of locks and barriers, and returns the command's result.
    pub(super) async fn close(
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

    pub(super) fn codec(&self) -> KeyspaceCodec {
        match self {
            Client::Transactional(client) => client.codec(),
            Client::Raw { client, .. } => client.codec(),
        }
    }

    /// The present rows of a range.
    pub(super) async fn scan(&self, range: KeyRange) -> tikv::Result<Rows> {
        Ok(match self {
            Client::Transactional(client) => rows_of(client.snapshot().await?.scan(range)),
            // No page is read ahead, so that a value and its TTL are read at almost the same time.
            Client::Raw { client, .. } => {
                let next = async |mut scan: Scan| {
                    Ok(scan.next_page().await?.map(|it| (it.into_vec(), scan)))
                };
                self.with_ttls(stream::try_unfold(client.scan(range).prefetch(0), next))
            }
        })
    }

    pub(super) async fn is_empty(&self, range: KeyRange) -> tikv::Result<bool> {
        let scan = match self {
            Client::Transactional(client) => client.snapshot().await?.scan(range),
            Client::Raw { client, .. } => client.scan(range),
        };
        Ok(rows_of(scan.keys_only()).try_next().await?.is_none())
    }

    /// The present rows of the batch's span, or of its keys if it has none.
    pub(super) async fn current_rows(&self, batch: &Batch) -> tikv::Result<Rows> {
        if let Some(span) = &batch.span {
            return self.scan(span.clone()).await;
        }
        let keys: Vec<Key> = batch.rows.iter().map(|row| row.key.clone()).collect();
        let values = match self {
            Client::Transactional(client) => client.snapshot().await?.batch_get(&keys).await?,
            Client::Raw { client, .. } => client.batch_get(&keys).await?,
        };
        let found = |(key, value): (Key, Option<_>)| Some(KvPair::new(key, value?));
        let page = keys.into_iter().zip(values).filter_map(found).collect();
        Ok(self.with_ttls(stream::iter([Ok(page)])))
    }

    /// Reads all TTLs of a page before it returns a row. A TTL that arrived while the consumer waits would be added to
    /// a later time.
    fn with_ttls(&self, pages: impl Stream<Item = tikv::Result<Vec<KvPair>>> + 'static) -> Rows {
        let client = match self {
            Client::Raw { client, has_ttl } if *has_ttl => Some(client.clone()),
            _ => None,
        };
        let pages = pages.and_then(move |page| {
            let (rows, client) = (page.into_iter().filter_map(row), client.clone());
            let reads = stream::iter(rows).map(move |row| with_ttl(client.clone(), row));
            reads.buffered(TTL_READS).try_collect::<Vec<_>>()
        });
        let rows = pages.map_ok(|rows| stream::iter(rows.into_iter().flatten().map(Ok)));
        rows.try_flatten().boxed_local()
    }

    /// Writes the wanted rows and deletes the others; in one transaction, unless the data is raw. Returns the number of
    /// written rows.
    pub(super) async fn write(&self, differences: &[Difference]) -> Result<usize, Failure> {
        let client = match self {
            Client::Transactional(client) => {
                let mutations: Vec<_> = differences.iter().map(Difference::mutation).collect();
                let write = async |txn| write_in(&txn, &mutations).await;
                client.transact(write).await?;
                return Ok(differences.iter().filter_map(Difference::wanted).count());
            }
            Client::Raw { client, .. } => client,
        };
        let (now, stats) = (unix_time(), Stats::new());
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
        let (client, count) = (client.with_stats(&stats), puts.len());
        let written = async {
            client.batch_put_with_expiry(puts).await?;
            client.batch_delete(deletions).await.map(|()| count)
        };
        written.await.map_err(|error| of_raw_write(error, &stats))
    }
}

/// Returns `None` for a row that has expired or was deleted since it was read.
async fn with_ttl(client: Option<RawClient>, mut row: Row) -> tikv::Result<Option<Row>> {
    let Some(client) = client else {
        return Ok(Some(row));
    };
    let ttl = client.ttl(&row.key).await?;
    if let Some(Ttl::In(left)) = ttl {
        row.expires_at = Some(unix_time().saturating_add(left.as_secs()));
    }
    Ok(ttl.map(|_| row))
}

pub(super) async fn write_in(txn: &Transaction, mutations: &[Mutation]) -> tikv::Result<()> {
    for (key, value) in mutations {
        match value {
            Some(value) => txn.put(key, value).await?,
            None => txn.delete(key).await?,
        }
    }
    Ok(())
}

/// A key at which a cluster differs from the wanted rows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Difference {
    Missing(Row),
    Changed(Row),
    Extra(Key),
}

impl Difference {
    pub(super) fn key(&self) -> &Key {
        match self {
            Difference::Missing(row) | Difference::Changed(row) => &row.key,
            Difference::Extra(key) => key,
        }
    }

    pub(super) fn mutation(&self) -> Mutation {
        let value = self.wanted().map(|row| row.value.clone());
        (self.key().clone(), value)
    }

    fn wanted(&self) -> Option<&Row> {
        match self {
            Difference::Missing(row) | Difference::Changed(row) => Some(row),
            Difference::Extra(_) => None,
        }
    }
}

/// Merges wanted and found rows, both in key order. A span can have any number of extra keys, so the differences come
/// in chunks.
pub(super) struct Comparison {
    wanted: Peekable<std::vec::IntoIter<Row>>,
    found: Rows,
    is_finished: bool,
}

impl Comparison {
    pub(super) fn new(wanted: Vec<Row>, found: Rows) -> Self {
        Comparison {
            wanted: wanted.into_iter().peekable(),
            found,
            is_finished: false,
        }
    }

    /// Whether the last chunk has been returned.
    pub(super) fn is_finished(&self) -> bool {
        self.is_finished
    }

    /// The next differences, in key order. There is at least one chunk, and only the last can be empty.
    pub(super) async fn next_chunk(&mut self) -> tikv::Result<Option<Vec<Difference>>> {
        if self.is_finished {
            return Ok(None);
        }
        let mut chunk = Vec::new();
        while chunk.len() < DIFFERENCES_PER_CHUNK {
            let (found, now) = (self.found.try_next().await?, unix_time());
            let is_before = |row: &Row| found.as_ref().is_none_or(|found| row.key < found.key);
            while let Some(row) = self.wanted.next_if(is_before) {
                chunk.extend((!row.is_expired(now)).then_some(Difference::Missing(row)));
            }
            let Some(found) = found else {
                self.is_finished = true;
                break;
            };
            match self.wanted.next_if(|row| row.key == found.key) {
                Some(row) if is_same(&row, &found) => {}
                Some(row) => chunk.push(Difference::Changed(row)),
                // A copy, which does not keep the page of the scan in memory.
                None => chunk.push(Difference::Extra(Key::from(&*found.key))),
            }
        }
        Ok(Some(chunk))
    }
}

fn is_same(a: &Row, b: &Row) -> bool {
    a.value == b.value
        && match (a.expires_at, b.expires_at) {
            (Some(a), Some(b)) => a.abs_diff(b) <= EXPIRY_TOLERANCE,
            (a, b) => a == b,
        }
}
