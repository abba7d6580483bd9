//! The rows without a header that differ from the cluster, and that a later row of their key may
//! supersede. No I/O.
//!
//! Only the last row of a key counts. So an import that is repeated meets earlier rows that differ
//! from the value which it has left.

use std::collections::BTreeMap;
use std::mem::take;

use tikv::Key;

use crate::copy::batch::Row;
use crate::copy::comparison::Difference;

const BYTES_MAX: usize = 64 << 20;
/// The memory for a key besides its bytes.
const KEY_OVERHEAD: usize = 100;

#[derive(Default)]
pub(super) struct Conflicts {
    /// The expiry of each key's latest row. The values are not needed, since none is written.
    rows: BTreeMap<Key, Option<u64>>,
    bytes: usize,
}

impl Conflicts {
    /// Removes the conflicts whose keys occur again in these rows.
    pub(super) fn supersede(&mut self, later: &[Row]) {
        for row in later {
            if self.rows.remove(&row.key).is_some() {
                self.bytes -= row.key.len() + KEY_OVERHEAD;
            }
        }
    }

    /// Takes the changed rows of these keys out of `differences`, as far as they fit.
    pub(super) fn take_from(
        &mut self,
        differences: &mut Vec<Difference>,
        is_conflict: impl Fn(&Key) -> bool,
    ) {
        differences.retain(|difference| match difference {
            Difference::Changed(row) if self.bytes < BYTES_MAX && is_conflict(&row.key) => {
                // A copy, which does not keep the row's line in memory.
                self.rows.insert(Key::from(&*row.key), row.expires_at);
                self.bytes += row.key.len() + KEY_OVERHEAD;
                false
            }
            _ => true,
        });
    }

    /// The lowest key with a conflict.
    pub(super) fn first_key(&self) -> Option<&Key> {
        self.rows.keys().next()
    }

    /// Returns the conflicts that remain. They are only for counting, and have no values.
    pub(super) fn finish(&mut self) -> Vec<Difference> {
        let changed = |(key, expires_at)| {
            Difference::Changed(Row {
                key,
                value: Default::default(),
                expires_at,
            })
        };
        take(self).rows.into_iter().map(changed).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_conflict_above_the_memory_limit_stays_in_the_list_of_differences() {
        let row = |first: u8| Row {
            key: vec![first; BYTES_MAX / 2].into(),
            value: "".into(),
            expires_at: None,
        };
        let mut conflicts = Conflicts::default();
        let mut differences = (0..3).map(row).map(Difference::Changed).collect();
        conflicts.take_from(&mut differences, |_| true);
        assert_eq!(differences.len(), 1);
        conflicts.supersede(&[row(0)]);
        conflicts.take_from(&mut differences, |_| true);
        assert_eq!((differences.len(), conflicts.finish().len()), (0, 2));
    }
}
