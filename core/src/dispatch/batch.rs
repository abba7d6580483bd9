//! Cuts the items of one region into requests of bounded size.

/// Cuts items where their weights add up to `limit`. The item that crosses the limit stays in, so
/// one large item makes one batch. (client-go: `batchBuilder`)
pub(crate) fn cut(
    items: &[usize],
    limit: usize,
    weight: impl Fn(usize) -> usize,
) -> impl Iterator<Item = &[usize]> {
    let mut size = 0;
    items.split_inclusive(move |item| {
        size += weight(*item);
        let is_full = size >= limit;
        if is_full {
            size = 0;
        }
        is_full
    })
}

#[cfg(test)]
mod tests {
    use quickcheck::quickcheck;

    use super::*;

    #[test]
    fn the_item_that_crosses_the_limit_stays_in() {
        let sizes = [4, 4, 4, 20, 1, 1];
        let batches: Vec<_> = cut(&[0, 1, 2, 3, 4, 5], 8, |item| sizes[item]).collect();
        assert_eq!(batches, [&[0, 1][..], &[2, 3], &[4, 5]]);
        assert_eq!(cut(&[], 8, |_| 1).count(), 0);
    }

    quickcheck! {
        fn every_item_is_in_exactly_one_batch(sizes: Vec<u8>, limit: u8) -> bool {
            let items: Vec<usize> = (0..sizes.len()).collect();
            let batches: Vec<_> = cut(&items, usize::from(limit) + 1, |item| usize::from(sizes[item])).collect();
            batches.concat() == items && batches.iter().all(|batch| !batch.is_empty())
        }
    }
}
