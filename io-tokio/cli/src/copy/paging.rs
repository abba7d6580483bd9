//! Reads with bounded memory, whatever the sizes of the rows.
//!
//! The clients of the commands refuse a large response (`grpc.max_read_bytes`). Its rows are then
//! read again in smaller requests.

use std::time::Duration;

use futures_util::{Stream, stream};
use tikv::{Error, Key, KeyRange, KvPair, Scan};

use crate::scans::{next_rows, page_bytes};
use crate::steps::{Done, StepRunner};

/// The rows of a request after the first response that was too large.
const SMALL_PAGE_ROWS: u32 = 16;
/// Small pages double up to so many rows, while they have fewer than so many bytes.
const GROWN_PAGE_ROWS: usize = 128;
const GROWING_PAGE_BYTES: usize = 1 << 20;
/// The most rows of a page that the library sizes. Pages stay small for so many rows, which
/// includes those that were too large. So a store does not build that response again.
const FULL_PAGE_ROWS: usize = 4096;
/// The size that is assumed for a row before any has been read by its key.
const UNKNOWN_ROW_BYTES: usize = 1 << 20;

/// The pages of a range. No page is read ahead.
pub(crate) fn scan(
    range: KeyRange,
    open: impl Fn(KeyRange) -> Scan + Clone,
    steps: StepRunner,
) -> impl Stream<Item = tikv::Result<Vec<KvPair>>> {
    let start = (open(range).prefetch(0), PageLimit::default());
    stream::try_unfold(start, move |(mut scan, mut limit)| {
        let open = open.clone();
        let steps = steps.clone();
        async move {
            loop {
                let before = limit.rows;
                let read = next_rows(&mut scan, &open, &steps).await;
                let page = match read {
                    Ok(None) => return Ok(None),
                    Ok(Some(page)) => {
                        limit.on_page(page.len(), page_bytes(&page));
                        Some(page)
                    }
                    Err(error) => {
                        (limit.rows, limit.read) = (Some(fewer_rows(before, error)?), 0);
                        None
                    }
                };
                if limit.rows != before {
                    scan = open(scan.remaining()).prefetch(0);
                    if let Some(rows) = limit.rows {
                        scan = scan.page_size(rows);
                    }
                }
                if let Some(page) = page {
                    return Ok(Some((page, (scan, limit))));
                }
            }
        }
    })
}

#[derive(Default)]
struct PageLimit {
    /// `None` while the library sizes the pages.
    rows: Option<u32>,
    /// The rows since the last response that was too large.
    read: usize,
    /// The rows of the longest page so far. Pages do not grow beyond it, which keeps `--page-size`.
    longest: usize,
}

impl PageLimit {
    fn on_page(&mut self, rows: usize, bytes: usize) {
        (self.read, self.longest) = (self.read + rows, self.longest.max(rows));
        let most = self.longest.min(GROWN_PAGE_ROWS) as u32;
        self.rows = match self.rows {
            Some(_) if self.read >= FULL_PAGE_ROWS => None,
            Some(rows) if bytes < GROWING_PAGE_BYTES => Some(most.clamp(rows, 2 * rows)),
            same => same,
        };
    }
}

/// The rows of the keys that exist, in pages. After a timeout, `read` also gets the time for a test.
pub(crate) fn get(
    keys: Vec<Key>,
    read: impl AsyncFn(&[Key], Option<Duration>) -> tikv::Result<Vec<KvPair>>,
    steps: StepRunner,
) -> impl Stream<Item = tikv::Result<Vec<KvPair>>> {
    let gets = Gets {
        keys,
        start: 0,
        rows_max: None,
        row_bytes: UNKNOWN_ROW_BYTES,
        steps,
    };
    stream::try_unfold((gets, read), async |(mut gets, read)| {
        let page = gets.next_page(&read).await?;
        Ok(page.map(|page| (page, (gets, read))))
    })
}

struct Gets {
    keys: Vec<Key>,
    /// The index of the next key.
    start: usize,
    /// Set after a response that was too large.
    rows_max: Option<u32>,
    /// The expected size of the next rows.
    row_bytes: usize,
    steps: StepRunner,
}

impl Gets {
    async fn next_page(
        &mut self,
        read: &impl AsyncFn(&[Key], Option<Duration>) -> tikv::Result<Vec<KvPair>>,
    ) -> tikv::Result<Option<Vec<KvPair>>> {
        while self.start < self.keys.len() {
            let rest = &self.keys[self.start..];
            let len = self
                .rows_max
                .map_or(rest.len(), |rows| rest.len().min(rows as usize));
            let size = |key: &Key| key.len() + self.row_bytes;
            let counted = async |keys: &[Key], timeout| {
                let page = read(keys, timeout).await?;
                let bytes = page_bytes(&page) + keys.iter().map(|key| key.len()).sum::<usize>();
                Ok::<_, Error>(Done {
                    result: page,
                    bytes,
                })
            };
            match self.steps.next_step(&rest[..len], size, &counted).await {
                Ok((len, page)) => {
                    self.start += len;
                    // A few small or missing rows must not make the next page large.
                    self.row_bytes = (page_bytes(&page) / len).max(self.row_bytes / 2);
                    return Ok(Some(page));
                }
                Err(error) => self.rows_max = Some(fewer_rows(self.rows_max, error)?),
            }
        }
        Ok(None)
    }
}

/// The rows of the next request after a response that was too large. Returns any other error.
fn fewer_rows(limit: Option<u32>, error: Error) -> tikv::Result<u32> {
    let is_too_large = matches!(&error, Error::InvalidArgument { message } if message.contains("grpc.max_read_bytes"));
    let fewer = limit.map_or(SMALL_PAGE_ROWS, |rows| rows / 4);
    Some(fewer)
        .filter(|rows| is_too_large && *rows > 0)
        .ok_or(error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_pages_grow_only_with_small_rows_and_within_the_page_size() {
        for (longest, row_bytes, expected) in
            [(4096, 100, 35), (4096, 500_000, 256), (16, 100, 256)]
        {
            let (mut limit, mut pages) = (
                PageLimit {
                    rows: Some(SMALL_PAGE_ROWS),
                    read: 0,
                    longest,
                },
                0,
            );
            while let Some(rows) = limit.rows.map(|it| it as usize) {
                limit.on_page(rows, rows * row_bytes);
                pages += 1;
            }
            assert_eq!(pages, expected, "{longest}, {row_bytes}");
        }
    }
}
