//! The rows of a cluster, transactional or raw, and their differences from a batch.

use std::iter::Peekable;
use std::time::Duration;

use futures_util::future::ready;
use futures_util::stream::{self, LocalBoxStream};
use futures_util::{StreamExt, TryStreamExt};
use tikv::stats::Stats;
use tikv::{Error, Key, KeyRange, KeyspaceCodec, KvPair, RawClient, Scan, Transaction};
use tikv::{TransactionClient, Ttl};

use super::batch::{Batch, RESERVED, Row, unix_time};
use crate::failure::{Failure, of_raw_write};

/// TiKV has no call that reads the TTLs of several keys.
const TTL_READS: usize = 256;
/// TTLs are relative, so the time of a request and its retries moves an expiry. In seconds.
const EXPIRY_TOLERANCE: u64 = 60;
const DIFFERENCES_PER_CHUNK: usize = 4096;

pub(super) type Rows = LocalBoxStream<'static, tikv::Result<Row>>;

/// The rows of a scan, without TTLs.
pub(super) fn rows_of(scan: Scan) -> Rows {
    let rows = scan.try_filter(|row| ready(!row.key().starts_with(RESERVED)));
    rows.map_ok(row).boxed_local()
}

fn row(pair: KvPair) -> Row {
    let (key, value) = pair.into_parts();
    Row {
        key,
        value: value.into(),
        expires_at: None,
    }
}

#[derive(Clone)]
pub(super) enum Store {
    Transactional(TransactionClient),
    Raw { client: RawClient, has_ttl: bool },
}

impl Store {
    pub(super) async fn raw(client: RawClient, range: &KeyRange) -> tikv::Result<Self> {
        let has_ttl = match client.ttl(range.start()).await {
            Err(Error::Aborted { message }) if message.contains("TtlNotEnabled") => false,
            other => other.map(|_| true)?,
        };
        Ok(Store::Raw { client, has_ttl })
    }

    pub(super) fn codec(&self) -> KeyspaceCodec {
        match self {
            Store::Transactional(client) => client.codec(),
            Store::Raw { client, .. } => client.codec(),
        }
    }

    /// The present rows of a range.
    pub(super) async fn scan(&self, range: KeyRange) -> tikv::Result<Rows> {
        Ok(self.with_ttls(rows_of(match self {
            Store::Transactional(client) => client.snapshot().await?.scan(range),
            Store::Raw { client, .. } => client.scan(range).prefetch(1),
        })))
    }

    pub(super) async fn is_empty(&self, range: KeyRange) -> tikv::Result<bool> {
        let scan = match self {
            Store::Transactional(client) => client.snapshot().await?.scan(range),
            Store::Raw { client, .. } => client.scan(range),
        };
        Ok(rows_of(scan.keys_only()).try_next().await?.is_none())
    }

    /// The present rows of the batch's span, or of its keys if it has none.
    pub(super) async fn counterpart(&self, batch: &Batch) -> tikv::Result<Rows> {
        if let Some(span) = &batch.span {
            return self.scan(span.clone()).await;
        }
        let keys: Vec<Key> = batch.rows.iter().map(|row| row.key.clone()).collect();
        let values = match self {
            Store::Transactional(client) => client.snapshot().await?.batch_get(&keys).await?,
            Store::Raw { client, .. } => client.batch_get(&keys).await?,
        };
        let found = |(key, value): (Key, Option<_>)| Some(Ok(row(KvPair::new(key, value?))));
        let rows = keys.into_iter().zip(values).filter_map(found);
        Ok(self.with_ttls(stream::iter(rows).boxed_local()))
    }

    fn with_ttls(&self, rows: Rows) -> Rows {
        let Store::Raw {
            client,
            has_ttl: true,
        } = self.clone()
        else {
            return rows;
        };
        let reads = rows.map_ok(move |row| {
            let client = client.clone();
            async move {
                // A row that has expired or was deleted since the scan is left out.
                Ok(client.ttl(&row.key).await?.map(|ttl| Row {
                    expires_at: match ttl {
                        Ttl::In(left) => Some(unix_time().saturating_add(left.as_secs())),
                        Ttl::Never => None,
                    },
                    ..row
                }))
            }
        });
        let rows = reads.try_buffered(TTL_READS);
        rows.try_filter_map(|row| ready(Ok(row))).boxed_local()
    }

    /// Removes differences; in one transaction, unless the data is raw.
    pub(super) async fn apply(&self, differences: &[Difference]) -> Result<(), Failure> {
        let client = match self {
            Store::Transactional(client) => {
                return Ok(client
                    .transact(async |txn| apply_in(&txn, differences).await)
                    .await?);
            }
            Store::Raw { client, .. } => client,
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
        let client = client.with_stats(&stats);
        let written = async {
            client.batch_put_with_expiry(puts).await?;
            client.batch_delete(deletions).await
        };
        written.await.map_err(|error| of_raw_write(error, &stats))
    }
}

/// Removes differences when the transaction commits.
pub(super) async fn apply_in(txn: &Transaction, differences: &[Difference]) -> tikv::Result<()> {
    for difference in differences {
        match difference.wanted() {
            Some(row) => txn.put(&row.key, &row.value).await?,
            None => txn.delete(difference.key()).await?,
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

    pub(super) fn wanted(&self) -> Option<&Row> {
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
    pub(super) is_finished: bool,
}

impl Comparison {
    pub(super) fn new(wanted: Vec<Row>, found: Rows) -> Self {
        Comparison {
            wanted: wanted.into_iter().peekable(),
            found,
            is_finished: false,
        }
    }

    /// The next differences, in key order. Only the last chunk can be empty.
    pub(super) async fn next_chunk(&mut self) -> tikv::Result<Vec<Difference>> {
        let mut chunk = Vec::new();
        while !self.is_finished && chunk.len() < DIFFERENCES_PER_CHUNK {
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
        Ok(chunk)
    }
}

fn is_same(a: &Row, b: &Row) -> bool {
    a.value == b.value
        && match (a.expires_at, b.expires_at) {
            (Some(a), Some(b)) => a.abs_diff(b) <= EXPIRY_TOLERANCE,
            (a, b) => a == b,
        }
}
