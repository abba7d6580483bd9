//! The differences between the rows of a cluster and those that it should have.

use std::iter::Peekable;

use futures_util::TryStreamExt;
use tikv::Key;

use super::batch::{Mutation, ROW_OVERHEAD, Row, Rows, unix_time};

/// TTLs are relative, so the time of a request and its retries moves an expiry. In seconds.
pub(crate) const EXPIRY_TOLERANCE: u64 = 60;
pub(crate) const DIFFERENCES_PER_CHUNK: usize = 4096;

/// A key at which a cluster differs from the wanted rows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Difference {
    Missing(Row),
    Changed(Row),
    Extra(Key),
}

impl Difference {
    pub(crate) fn key(&self) -> &Key {
        match self {
            Difference::Missing(row) | Difference::Changed(row) => &row.key,
            Difference::Extra(key) => key,
        }
    }

    pub(crate) fn mutation(&self) -> Mutation {
        let value = self.wanted().map(|row| row.value.clone());
        (self.key().clone(), value)
    }

    /// The bytes that its write counts for.
    pub(crate) fn size(&self) -> usize {
        self.wanted().map_or(self.key().len(), Row::size) + ROW_OVERHEAD
    }

    /// Whether writing it replaces or deletes a value.
    pub(crate) fn destroys(&self) -> bool {
        !matches!(self, Difference::Missing(_))
    }

    pub(crate) fn wanted(&self) -> Option<&Row> {
        match self {
            Difference::Missing(row) | Difference::Changed(row) => Some(row),
            Difference::Extra(_) => None,
        }
    }
}

/// Merges wanted and found rows, both in key order. A span can have any number of extra keys, so
/// the differences come in chunks.
pub(crate) struct Comparison {
    wanted: Peekable<std::vec::IntoIter<Row>>,
    found: Rows,
    is_finished: bool,
}

impl Comparison {
    pub(crate) fn new(wanted: Vec<Row>, found: Rows) -> Self {
        Comparison {
            wanted: wanted.into_iter().peekable(),
            found,
            is_finished: false,
        }
    }

    /// Whether the last chunk has been returned.
    pub(crate) fn is_finished(&self) -> bool {
        self.is_finished
    }

    /// The next differences, in key order. There is at least one chunk, and only the last can be
    /// empty.
    pub(crate) async fn next_chunk(&mut self) -> tikv::Result<Option<Vec<Difference>>> {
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
