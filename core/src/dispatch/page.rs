//! The rows of one response to a scan.

use std::cmp::Ordering;
use std::collections::VecDeque;
use std::fmt;
use std::ops::Range;

use bytes::Bytes;

use crate::base::{Error, Key, KeyRange, KvPair, Result};
use crate::wire::command::EncodedRows;

/// Consecutive rows of a scan, from [`Scan::next_page`](crate::Scan::next_page).
///
/// [`iter`](Self::iter) borrows keys and values from TiKV's response, which takes less CPU time
/// than making a [`KvPair`] of each row (client-go: `Iterator.Key`, `Iterator.Value`).
///
/// ```
/// # async fn example(snapshot: tikv_core::Snapshot) -> tikv_core::Result<()> {
/// let mut scan = snapshot.scan(tikv_core::KeyRange::prefix("order/"));
/// let mut bytes = 0;
/// while let Some(page) = scan.next_page().await? {
///     for (key, value) in &page {
///         bytes += key.len() + value.len();
///     }
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Page(Rows);

#[derive(Clone)]
enum Rows {
    Encoded(EncodedRows),
    /// Some rows were locked or come from the transaction's writes, or the driver has decoded the
    /// response.
    Owned(VecDeque<KvPair>),
}

impl Page {
    pub(crate) fn encoded(rows: EncodedRows) -> Self {
        Page(Rows::Encoded(rows))
    }

    pub(crate) fn owned(rows: Vec<KvPair>) -> Self {
        Page(Rows::Owned(rows.into()))
    }

    /// The number of rows.
    #[inline]
    pub fn len(&self) -> usize {
        match &self.0 {
            Rows::Encoded(rows) => rows.len(),
            Rows::Owned(rows) => rows.len(),
        }
    }

    /// Whether the page has no rows. [`Scan::next_page`](crate::Scan::next_page) never returns such
    /// a page.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The key and the value of each row, in the order of the scan.
    #[inline]
    pub fn iter(&self) -> PageIter<'_> {
        PageIter {
            page: self,
            indexes: 0..self.len(),
        }
    }

    /// Converts the page into owned rows. Nothing is copied: each row keeps the response in memory,
    /// unlike the result of [`KvPair::copied`].
    pub fn into_vec(self) -> Vec<KvPair> {
        match self.0 {
            Rows::Encoded(rows) => {
                let pairs = rows.to_pairs();
                pairs.map(|(key, value)| KvPair::new(key, value)).collect()
            }
            Rows::Owned(rows) => rows.into(),
        }
    }

    /// The approximate size of the rows in bytes.
    pub(crate) fn size(&self) -> usize {
        let row_size = |(key, value): (&[u8], &[u8])| key.len() + value.len();
        match &self.0 {
            Rows::Encoded(rows) => rows.message().len(),
            Rows::Owned(_) => self.iter().map(row_size).sum(),
        }
    }

    #[inline(always)]
    fn row(&self, index: usize) -> (&[u8], &[u8]) {
        match &self.0 {
            Rows::Encoded(rows) => rows.row(index),
            Rows::Owned(rows) => (rows[index].key(), rows[index].value()),
        }
    }

    /// The key of a row, or `None` if `index` is out of bounds.
    pub(crate) fn key(&self, index: usize) -> Option<Key> {
        (index < self.len()).then(|| match &self.0 {
            Rows::Encoded(rows) => rows.key(index).into(),
            Rows::Owned(rows) => rows[index].key().clone(),
        })
    }

    pub(crate) fn last_key(&self) -> Option<Key> {
        self.key(self.len().checked_sub(1)?)
    }

    #[inline]
    pub(crate) fn pop_front(&mut self) -> Option<KvPair> {
        match &mut self.0 {
            Rows::Encoded(rows) => rows.pop_front().map(|(key, value)| KvPair::new(key, value)),
            Rows::Owned(rows) => rows.pop_front(),
        }
    }

    pub(crate) fn truncate(&mut self, len: usize) {
        match &mut self.0 {
            Rows::Encoded(rows) => rows.truncate(len),
            Rows::Owned(rows) => rows.truncate(len),
        }
    }

    pub(crate) fn clear_values(&mut self) {
        match &mut self.0 {
            Rows::Encoded(rows) => rows.clear_values(),
            Rows::Owned(rows) => {
                for row in rows {
                    *row = KvPair::new(row.key().clone(), Bytes::new());
                }
            }
        }
    }

    /// Checks the response to a request for at most `limit` rows of `part`. Too many rows, rows
    /// outside of the part or rows out of order would make a scan repeat rows, skip rows, or never
    /// end.
    pub(crate) fn check(&self, part: &KeyRange, reverse: bool, limit: u32) -> Result<()> {
        let reject = |key: Option<Key>, what: &str| match key {
            Some(key) => Err(Error::protocol(format!(
                "a scan of {part:?} returned {key}, which {what}"
            ))),
            None => Ok(()),
        };
        let beyond = self.key(limit as usize);
        reject(beyond, "is beyond the requested row limit")?;

        let unordered = self.first_unordered(reverse);
        let unordered = unordered.and_then(|index| self.key(index));
        reject(unordered, "is out of order")?;

        // The rows are in order, so it is enough to check the first and the last.
        let mut ends = self.key(0).into_iter().chain(self.last_key());
        let outside = ends.find(|key| !part.contains(key));
        reject(outside, "lies outside the requested range")
    }

    /// The index of the first row whose key is not past the previous key, in the scan's direction.
    fn first_unordered(&self, reverse: bool) -> Option<usize> {
        let order = if reverse {
            Ordering::Greater
        } else {
            Ordering::Less
        };
        let (mut previous, _) = self.iter().next()?;
        // An enumerated iterator is not inlined here, which costs about 20 instructions a row.
        for index in 1..self.len() {
            let (key, _) = self.row(index);
            if previous.cmp(key) != order {
                return Some(index);
            }
            previous = key;
        }
        None
    }
}

impl IntoIterator for Page {
    type Item = KvPair;
    type IntoIter = std::vec::IntoIter<KvPair>;

    fn into_iter(self) -> Self::IntoIter {
        self.into_vec().into_iter()
    }
}

impl<'a> IntoIterator for &'a Page {
    type Item = (&'a [u8], &'a [u8]);
    type IntoIter = PageIter<'a>;

    fn into_iter(self) -> PageIter<'a> {
        self.iter()
    }
}

/// The keys and values of a page, from [`Page::iter`].
#[derive(Clone, Debug)]
pub struct PageIter<'a> {
    page: &'a Page,
    indexes: Range<usize>,
}

impl<'a> Iterator for PageIter<'a> {
    type Item = (&'a [u8], &'a [u8]);

    #[inline(always)]
    fn next(&mut self) -> Option<Self::Item> {
        Some(self.page.row(self.indexes.next()?))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.indexes.size_hint()
    }
}

impl DoubleEndedIterator for PageIter<'_> {
    #[inline]
    fn next_back(&mut self) -> Option<Self::Item> {
        Some(self.page.row(self.indexes.next_back()?))
    }
}

impl ExactSizeIterator for PageIter<'_> {}

impl fmt::Debug for Page {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.clone()).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_is_rejected_if_its_rows_are_unordered_out_of_range_or_too_many() {
        for (reverse, keys, fits) in [
            (false, &["b", "c", "x"][..], true),
            (true, &["x", "c", "b"], true),
            (false, &[], true),
            (false, &["c", "b"], false),
            (false, &["c", "c"], false),
            (true, &["c", "x"], false),
            (true, &["c", "c"], false),
            (false, &["a", "c"], false),
            (false, &["c", "y"], false),
            (false, &["b", "c", "d", "e"], false),
        ] {
            let page = Page::owned(keys.iter().map(|key| KvPair::new(*key, "")).collect());
            let checked = page.check(&KeyRange::from("b".."y"), reverse, 3);
            assert_eq!(checked.is_ok(), fits, "{reverse} {keys:?}");
        }
    }
}
