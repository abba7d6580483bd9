//! Repeats the reads of a transaction in its own snapshot and in a current one.

use std::future::ready;

use futures_util::future::try_join;
use futures_util::{FutureExt, StreamExt, stream};
use tikv::{Key, KeyRange, KvPair, Result, Scan, Snapshot};

use super::read_set::{Detail, ReadSet, Reads};

/// These limit the requests in flight, and the values in memory.
const KEYS_PER_CALL: usize = 256;
const CALLS_AT_ONCE: usize = 32;

pub(super) struct Comparison {
    pub(super) old: Snapshot,
    pub(super) new: Snapshot,
}

impl Comparison {
    /// Whether the new snapshot gives the results that the transaction has got.
    pub(super) async fn is_unchanged(&self, reads: &Reads) -> Result<bool> {
        Ok(self.agrees_on(&reads.values, Detail::Value).await?
            && self.agrees_on(&reads.existence, Detail::Existence).await?
            && self.still_exist(&reads.duplicates).await?)
    }

    async fn still_exist(&self, reads: &ReadSet) -> Result<bool> {
        for keys in Vec::from_iter(reads.keys().cloned()).chunks(KEYS_PER_CALL) {
            if self.new.batch_get(keys).await?.contains(&None) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Whether both snapshots give the same results.
    async fn agrees_on(&self, reads: &ReadSet, detail: Detail) -> Result<bool> {
        let keys = Vec::from_iter(reads.keys().cloned());
        let of_keys = keys
            .chunks(KEYS_PER_CALL)
            .map(|keys| self.agrees_on_keys(keys, detail).boxed());
        let of_ranges = reads
            .ranges()
            .map(|range| self.agrees_on_range(range, reads, detail).boxed());
        let results = stream::iter(of_keys.chain(of_ranges))
            .buffer_unordered(CALLS_AT_ONCE)
            .boxed();
        let mut failures = results.filter(|result| ready(*result != Ok(true)));
        failures.next().await.unwrap_or(Ok(true))
    }

    async fn agrees_on_keys(&self, keys: &[Key], detail: Detail) -> Result<bool> {
        let (old, new) = try_join(self.old.batch_get(keys), self.new.batch_get(keys)).await?;
        Ok(old.iter().zip(&new).all(|(old, new)| match detail {
            Detail::Existence => old.is_some() == new.is_some(),
            Detail::Value => old == new,
        }))
    }

    async fn agrees_on_range(
        &self,
        range: &KeyRange,
        reads: &ReadSet,
        detail: Detail,
    ) -> Result<bool> {
        let scan = |snapshot: &Snapshot| match detail {
            Detail::Existence => snapshot.scan(range).keys_only(),
            Detail::Value => snapshot.scan(range),
        };
        let mut old = scan(&self.old);
        let mut new = scan(&self.new);
        loop {
            match try_join(next_visible(&mut old, reads), next_visible(&mut new, reads)).await? {
                (None, None) => return Ok(true),
                (old, new) if old != new => return Ok(false),
                _ => {}
            }
        }
    }
}

/// The next row that no write of the transaction has hidden from its scans.
async fn next_visible(scan: &mut Scan, reads: &ReadSet) -> Result<Option<KvPair>> {
    loop {
        match scan.try_next().await? {
            Some(row) if reads.is_hidden(row.key()) => {}
            row => return Ok(row),
        }
    }
}
