//! Reads with bounded memory, whatever the sizes of the rows.
//!
//! The clients of the commands refuse a large response (`grpc.max_read_bytes`). Its rows are then
//! read again in smaller requests.

use futures_util::{Stream, stream};
use tikv::{Error, Key, KeyRange, KvPair, Scan};

/// The rows of a request after the first response that was too large.
const SMALL_PAGE_ROWS: u32 = 16;
/// The most rows of a page that the library sizes. Pages stay small for so many rows, which
/// includes those that were too large. So a store does not build that response again.
const FULL_PAGE_ROWS: usize = 4096;

/// The pages of a range. No page is read ahead.
pub(crate) fn scan(
    range: KeyRange,
    open: impl Fn(KeyRange) -> Scan + Clone,
) -> impl Stream<Item = tikv::Result<Vec<KvPair>>> {
    let start = (open(range).prefetch(0), None, 0);
    stream::try_unfold(start, move |(mut scan, mut limit, mut rows)| {
        let open = open.clone();
        async move {
            if limit.is_some() && rows >= FULL_PAGE_ROWS {
                (scan, limit) = (open(scan.remaining()).prefetch(0), None);
            }
            loop {
                match scan.next_page().await {
                    Ok(None) => return Ok(None),
                    Ok(Some(page)) => {
                        rows += page.len();
                        return Ok(Some((page.into_vec(), (scan, limit, rows))));
                    }
                    Err(error) => {
                        let fewer = fewer_rows(limit, error)?;
                        scan = open(scan.remaining()).prefetch(0).page_size(fewer);
                        (limit, rows) = (Some(fewer), 0);
                    }
                }
            }
        }
    })
}

/// The rows of the keys that exist, in pages.
pub(crate) fn get(
    keys: Vec<Key>,
    read: impl AsyncFn(&[Key]) -> tikv::Result<Vec<KvPair>>,
) -> impl Stream<Item = tikv::Result<Vec<KvPair>>> {
    stream::try_unfold(
        (keys, read, 0, None),
        async |(keys, read, start, mut limit)| {
            while start < keys.len() {
                let end = limit.map_or(keys.len(), |rows| keys.len().min(start + rows as usize));
                match read(&keys[start..end]).await {
                    Ok(page) => return Ok(Some((page, (keys, read, end, limit)))),
                    Err(error) => limit = Some(fewer_rows(limit, error)?),
                }
            }
            Ok(None)
        },
    )
}

/// The rows of the next request after a response that was too large. Returns any other error.
fn fewer_rows(limit: Option<u32>, error: Error) -> tikv::Result<u32> {
    let is_too_large = matches!(&error, Error::InvalidArgument { message } if message.contains("grpc.max_read_bytes"));
    let fewer = limit.map_or(SMALL_PAGE_ROWS, |rows| rows / 4);
    Some(fewer)
        .filter(|rows| is_too_large && *rows > 0)
        .ok_or(error)
}
