//! Cuts the items of one region into requests of bounded size.

use crate::plant;

/// The most bytes that a store may write for one request. It refuses an entry of its Raft log that
/// has more than 8 MiB (`raftstore.raft-entry-max-size`).
const STORED_BYTES_MAX: usize = 7 << 20;
/// A lock or a commit record has at most this many bytes besides its keys. That includes a value of
/// up to 255 bytes, which a commit copies from the lock.
const RECORD_BYTES_MAX: usize = 400;
/// No key is longer (`storage.max-key-size`).
const KEY_BYTES_MAX: usize = 8 << 10;

/// The size at which a batch is full.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BatchLimit {
    /// The sum of the weights. The item that crosses it stays in, so one large item makes one batch.
    weight: usize,
    /// For a write of a transaction, the bytes that a store adds to each item.
    added_bytes: Option<usize>,
}

impl BatchLimit {
    /// A limit of the weights only.
    pub(crate) const fn of_weight(weight: usize) -> Self {
        BatchLimit {
            weight,
            added_bytes: None,
        }
    }

    /// The limit for a transaction's request, whose items weigh the bytes that are sent for them. It
    /// also bounds what the store writes, which can be a thousand times as much.
    ///
    /// `primary_len` is the length of the primary key if the request takes locks, since each lock
    /// has a copy of that key, and zero otherwise.
    pub(crate) fn of_writes(sent_bytes: usize, primary_len: usize) -> Self {
        BatchLimit {
            weight: sent_bytes,
            added_bytes: Some(primary_len + RECORD_BYTES_MAX),
        }
    }

    /// The most bytes that a store writes for an item of this weight.
    fn stored_bytes(self, weight: usize) -> usize {
        plant!(CountOnlySentBytes => 0);
        // A key may be written to two column families, and its encoding adds an eighth.
        let key_copies = weight.min(KEY_BYTES_MAX) * 5 / 4;
        self.added_bytes
            .map_or(0, |added| weight.saturating_add(key_copies + added))
    }

    /// Cuts items into batches. (client-go: `batchBuilder`)
    pub(crate) fn cut(
        self,
        mut items: &[usize],
        weight_of: impl Fn(usize) -> usize,
    ) -> impl Iterator<Item = &[usize]> {
        std::iter::from_fn(move || {
            let mut len = 0;
            let mut weight = 0;
            let mut stored = 0;
            while len < items.len() && (len == 0 || weight < self.weight) {
                let item_weight = weight_of(items[len]);
                stored = self.stored_bytes(item_weight).saturating_add(stored);
                if len > 0 && stored > STORED_BYTES_MAX {
                    break;
                }
                weight = item_weight.saturating_add(weight);
                len += 1;
            }
            items.split_off(..len).filter(|batch| !batch.is_empty())
        })
    }
}

#[cfg(test)]
mod tests {
    use quickcheck::quickcheck;

    use super::*;

    #[test]
    fn the_item_that_crosses_the_limit_stays_in() {
        let sizes = [4, 4, 4, 20, 1, 1];
        let batches: Vec<_> = BatchLimit::of_weight(8)
            .cut(&[0, 1, 2, 3, 4, 5], |item| sizes[item])
            .collect();
        assert_eq!(batches, [&[0, 1][..], &[2, 3], &[4, 5]]);
        assert_eq!(BatchLimit::of_weight(8).cut(&[], |_| 1).count(), 0);
    }

    #[test]
    fn a_batch_of_writes_ends_before_the_store_would_write_too_much() {
        let items = Vec::from_iter(0..40_000);
        for (sent_bytes, primary_len, large_weight, expected) in [
            (16 << 10, 10, 10, 1_639),
            (16 << 10, 6_000, 10, 1_142),
            (1 << 20, 0, 10, 17_393),
            (16 << 10, 7_000, 13 << 19, 100),
        ] {
            let weight = |item| if item == 100 { large_weight } else { 10 };
            let mut batches = BatchLimit::of_writes(sent_bytes, primary_len).cut(&items, weight);
            let first = batches.next().unwrap().len();
            assert_eq!(first, expected, "{sent_bytes} {primary_len} {large_weight}");
        }
    }

    quickcheck! {
        fn every_item_is_in_exactly_one_batch(sizes: Vec<u8>, limit: u8) -> bool {
            let items: Vec<usize> = (0..sizes.len()).collect();
            let batches: Vec<_> = BatchLimit::of_weight(usize::from(limit) + 1).cut(&items, |item| usize::from(sizes[item])).collect();
            batches.concat() == items && batches.iter().all(|batch| !batch.is_empty())
        }
    }
}
