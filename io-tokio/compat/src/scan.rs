//! Reads a native scan into a list.

use crate::kv::{Key, KvPair, pair};

/// A scan with a limit up to this is collected by one native call, which takes one request for each
/// region.
pub(crate) const ONE_PAGE_ROWS: u32 = 1024;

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
