//! Reads a native scan into a list.

use tikv::KeyRange;

use crate::kv::{Key, KvPair, pair};

/// A scan with a limit up to this is collected by one native call, which takes one request for each
/// region.
pub(crate) const ONE_PAGE_ROWS: u32 = 1024;

#[derive(Clone, Copy)]
pub(crate) enum Order {
    Forward,
    Reverse,
}

impl Order {
    pub(crate) fn apply(self, scan: tikv::Scan) -> tikv::Scan {
        match self {
            Order::Forward => scan,
            Order::Reverse => scan.reverse(),
        }
    }

    /// The part of `range` on which the result of a scan depends.
    pub(crate) fn covered(self, range: KeyRange, rows: &[impl AsRef<Key>], limit: u32) -> KeyRange {
        if rows.len() < limit as usize {
            return range;
        }
        let Some(Key(last)) = rows.last().map(AsRef::as_ref) else {
            return KeyRange::empty();
        };
        range.intersect(&match self {
            Order::Forward => KeyRange::from(..=last),
            Order::Reverse => KeyRange::from(last..),
        })
    }
}

pub(crate) async fn pairs(scan: tikv::Scan, limit: u32) -> tikv::Result<Vec<KvPair>> {
    rows(scan, limit, pair).await
}

pub(crate) async fn keys(scan: tikv::Scan, limit: u32) -> tikv::Result<Vec<Key>> {
    rows(scan.keys_only(), limit, |key, _| Key(key.to_vec())).await
}

/// Reads larger scans page by page, so that their rows are not in memory twice.
async fn rows<T>(
    scan: tikv::Scan,
    limit: u32,
    row: impl Fn(&[u8], &[u8]) -> T,
) -> tikv::Result<Vec<T>> {
    let mut scan = scan.limit(limit as usize);
    if limit <= ONE_PAGE_ROWS {
        let found = scan.into_vec().await?;
        return Ok(found.iter().map(|it| row(it.key(), it.value())).collect());
    }
    let mut rows = Vec::new();
    while let Some(page) = scan.next_page().await? {
        rows.extend(page.iter().map(|(key, value)| row(key, value)));
    }
    Ok(rows)
}
