//! Allocates the parts of a file, so that a feed which is always behind reuses them.

use std::collections::{BTreeMap, BTreeSet};

/// The free parts of a file. Adjacent ones are joined.
#[derive(Debug)]
pub(super) struct FileSpace {
    /// The size that the file may have.
    limit: u64,
    /// The end of each part, by its start.
    by_start: BTreeMap<u64, u64>,
    /// The length and the start of each part.
    by_len: BTreeSet<(u64, u64)>,
}

impl FileSpace {
    pub(super) fn new(limit: u64) -> Self {
        let mut space = FileSpace {
            limit,
            by_start: BTreeMap::new(),
            by_len: BTreeSet::new(),
        };
        space.free(0, limit);
        space
    }

    pub(super) fn limit(&self) -> u64 {
        self.limit
    }

    /// Takes `len` bytes from the smallest part that has them, and returns their offset.
    pub(super) fn allocate(&mut self, len: u64) -> Option<u64> {
        let &(_, start) = self.by_len.range((len, 0)..).next()?;
        let end = self.remove(start)?;
        self.insert(start + len, end);
        Some(start)
    }

    pub(super) fn free(&mut self, mut start: u64, len: u64) {
        let end = self.remove(start + len).unwrap_or(start + len);
        if let Some((&previous_start, &previous_end)) = self.by_start.range(..start).next_back()
            && previous_end == start
        {
            self.remove(previous_start);
            start = previous_start;
        }
        self.insert(start, end);
    }

    /// Allocates nothing beyond `limit` any more.
    pub(super) fn lower_limit(&mut self, limit: u64) {
        self.limit = self.limit.min(limit);
        while let Some((&start, &end)) = self.by_start.last_key_value()
            && end > limit
        {
            // `insert` cuts the part at the new limit, or drops it if nothing is left.
            self.remove(start);
            self.insert(start, end);
        }
    }

    fn insert(&mut self, start: u64, end: u64) {
        let end = end.min(self.limit);
        if start < end {
            self.by_start.insert(start, end);
            self.by_len.insert((end - start, start));
        }
    }

    fn remove(&mut self, start: u64) -> Option<u64> {
        let end = self.by_start.remove(&start)?;
        self.by_len.remove(&(end - start, start));
        Some(end)
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::proptest;

    use super::*;

    proptest! {
        /// The model has a flag for each byte.
        #[test]
        fn an_allocation_fails_only_without_room(steps in vec((0..20_u8, 1..16_usize), 1..60)) {
            let mut space = FileSpace::new(64);
            let mut is_used = [false; 64];
            let mut parts = Vec::new();
            for (kind, len) in steps {
                let limit = space.limit() as usize;
                if kind == 0 {
                    space.lower_limit(len as u64 * 4);
                } else if kind < 8 && !parts.is_empty() {
                    let (start, len): (usize, usize) = parts.swap_remove(len % parts.len());
                    is_used[start..start + len].fill(false);
                    space.free(start as u64, len as u64);
                } else if let Some(start) = space.allocate(len as u64) {
                    let part = &mut is_used[..limit][start as usize..][..len];
                    assert!(!part.contains(&true));
                    part.fill(true);
                    parts.push((start as usize, len));
                } else {
                    assert!(is_used[..limit].windows(len).all(|part| part.contains(&true)));
                }
            }
        }
    }
}
