//! Turns a read set into the reads that validate it, and compares their results. No I/O.
//!
//! A key is *locked* if the commit prewrites it. The prewrite has found no commit since the start,
//! and the lock keeps others out, so such a key is not compared.
//!
//! The rows of a scanned range are known, so it is cut in advance into parts of one request each,
//! which can all be sent at once. A part is read with values only if all its values were read
//! before: the others may be of any size. Point reads then check the values that it leaves out.

use std::iter::Peekable;

use super::{Observed, ReadSet};
use crate::base::{Key, KeyRange, Timestamp};
use crate::dispatch::Page;
use crate::txn::snapshot::ReadValue;

/// The maximum number of rows in a part.
pub(super) const PART_ROWS_MAX: usize = 1024;
/// A part ends with the row at which it reaches this size.
pub(super) const PART_BYTES: usize = 1 << 20;
/// The factor by which the row limit grows with each page of a part.
const ROW_LIMIT_GROWTH: usize = 16;

/// A key, and the state that it must still have.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ExpectedRow {
    pub(crate) key: Key,
    observed: Observed,
}

impl ExpectedRow {
    pub(crate) fn matches(&self, found: Option<&ReadValue>) -> bool {
        self.observed
            .matches(found.map(|it| (&it.value[..], it.commit_ts)))
    }
}

/// A part of a scanned range, and the only rows that it may have.
#[derive(Debug, PartialEq)]
pub(crate) struct ExpectedRange {
    pub(crate) range: KeyRange,
    pub(crate) keys_only: bool,
    /// Sorted.
    rows: Vec<ExpectedRow>,
}

impl ExpectedRange {
    /// The row limit with which one response shows that there is no further row.
    ///
    /// The locks of other transactions count as rows, too. So the limit grows with the number of
    /// `earlier` pages: otherwise a validation would wait for these locks one by one.
    pub(crate) fn row_limit(&self, earlier: u32) -> u32 {
        let limit = (self.rows.len() + 1).saturating_mul(ROW_LIMIT_GROWTH.saturating_pow(earlier));
        limit.min(PART_ROWS_MAX + 1) as u32
    }

    /// A key that was added, changed or deleted, given the `page` with all rows of `covered`.
    pub(crate) fn changed_key(
        &self,
        covered: &KeyRange,
        page: &Page,
        is_locked: impl Fn(&[u8]) -> bool,
    ) -> Option<Key> {
        let from = self.rows.partition_point(|row| row.key < *covered.start());
        let expected = self.rows[from..]
            .iter()
            .take_while(|row| covered.contains(&row.key));
        let mut found = page.iter().filter(|(key, _)| !is_locked(key)).peekable();
        for row in expected.filter(|row| !is_locked(&row.key)) {
            if let Some((added, _)) = found.next_if(|(key, _)| **key < *row.key) {
                return Some(added.to_vec().into());
            }
            let current = found
                .next_if(|(key, _)| **key == *row.key)
                .map(|(_, value)| (value, Timestamp::ZERO));
            if !row.observed.matches(current) {
                return Some(row.key.clone());
            }
        }
        found.next().map(|(added, _)| added.to_vec().into())
    }
}

/// The reads of one validation. Each list is sorted.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct ValidationPlan {
    pub(crate) values: Vec<ExpectedRow>,
    /// The keys whose commit timestamps are compared too.
    pub(crate) versions: Vec<ExpectedRow>,
    pub(crate) ranges: Vec<ExpectedRange>,
}

/// Takes the next rows that are in `range`, and returns those that exist. If they reach the limits
/// of one request, the end of `range` is moved to just after the last row that was taken.
fn take_part(
    rows: &mut Peekable<impl Iterator<Item = ExpectedRow>>,
    range: &mut KeyRange,
) -> Vec<ExpectedRow> {
    let mut part = Vec::new();
    let mut bytes = 0;
    while let Some(row) = rows.next_if(|row| range.contains(&row.key)) {
        bytes += row.key.len() + row.observed.value_len();
        if part.len() + 1 >= PART_ROWS_MAX || bytes >= PART_BYTES {
            *range = KeyRange::new(range.start(), Some(row.key.next()));
        }
        if row.observed != Observed::Absent {
            part.push(row);
        }
    }
    part
}

impl ValidationPlan {
    /// Plans the validation of a set; `None` if the locks cover all of it. `in_first_region`
    /// returns the part of a range that is in the region of its start, if that is known.
    pub(crate) fn of(
        set: ReadSet,
        is_locked: impl Fn(&[u8]) -> bool,
        in_first_region: impl Fn(&KeyRange) -> Option<KeyRange>,
    ) -> Option<Self> {
        let mut plan = ValidationPlan::default();
        let rows = set.rows.into_iter();
        let mut rows = rows
            .map(|(key, observed)| ExpectedRow {
                key: key.into(),
                observed,
            })
            .peekable();

        for mut rest in set.ranges.into_ranges() {
            while let Some(row) = rows.next_if(|row| row.key < *rest.start()) {
                plan.add_point(row);
            }
            while !rest.is_empty() {
                let mut range = in_first_region(&rest).unwrap_or_else(|| rest.clone());
                let part = take_part(&mut rows, &mut range);
                let after = |end| KeyRange::new(end, rest.end().cloned());
                rest = range.end().map_or(KeyRange::empty(), after);
                plan.add_part(range, part);
            }
        }
        for row in rows {
            plan.add_point(row);
        }

        plan.values.retain(|row| !is_locked(&row.key));
        plan.versions.retain(|row| !is_locked(&row.key));
        (plan != ValidationPlan::default()).then_some(plan)
    }

    /// Adds a point read of the row, unless any state of it is valid.
    fn add_point(&mut self, row: ExpectedRow) {
        match row.observed {
            Observed::Hidden => {}
            Observed::Value(_, commit_ts) if !commit_ts.is_zero() => self.versions.push(row),
            _ => self.values.push(row),
        }
    }

    /// Adds the scan of a part. If it reads only keys, also adds point reads of the known values.
    fn add_part(&mut self, range: KeyRange, mut rows: Vec<ExpectedRow>) {
        let is_plain =
            |it: &ExpectedRow| matches!(it.observed, Observed::Value(_, Timestamp::ZERO));
        let keys_only = rows.is_empty() || !rows.iter().all(is_plain);
        for row in &mut rows {
            if keys_only && matches!(row.observed, Observed::Value(..)) {
                self.add_point(row.clone());
                row.observed = Observed::Present;
            }
        }
        self.ranges.push(ExpectedRange {
            range,
            keys_only,
            rows,
        });
    }
}
