//! The order in which TiKV returns the members of a shared lock.
//!
//! TiKV keeps them in a hash table with a fixed hash function, and fills it in the order of the
//! stored data. To return the same order, this module computes the same table.

/// The factor of the hash function.
const SEED: u64 = 0x517c_c1b7_2722_0a95;

/// The members in TiKV's order. `written` is the order of the stored data and may contain former
/// members; `joined` are new members.
pub fn listed(written: &[u64], joined: &[u64]) -> Vec<u64> {
    // TiKV reserves a slot for one more member when it reads the data.
    let count = (written.len() + 1).max(written.len() + joined.len());
    let mut table = vec![None; places(count)];
    let last = table.len() - 1;
    for &start_ts in written.iter().chain(joined) {
        // The length is a power of two, so the mask is a valid index.
        let mut place = start_ts.wrapping_mul(SEED) as usize & last;
        while table.get(place).is_some_and(Option::is_some) {
            place = (place + 1) & last;
        }
        if let Some(free) = table.get_mut(place) {
            *free = Some(start_ts);
        }
    }
    table.into_iter().flatten().collect()
}

/// Number of slots of a hash table for this many members.
fn places(count: usize) -> usize {
    match count {
        0..4 => 4,
        4..8 => 8,
        8..15 => 16,
        _ => (count * 8 / 7).next_power_of_two(),
    }
}

#[cfg(test)]
mod tests {
    use super::listed;

    /// A start version with these low bits.
    fn ts(physical: u64, logical: u64) -> u64 {
        physical << 18 | logical
    }

    #[test]
    fn hash_collisions_use_the_next_free_slot() {
        let starts = [ts(10, 1), ts(11, 1)];
        assert_eq!(listed(&starts, &[]), starts);
        assert_eq!(
            listed(&starts, &[ts(12, 1)]),
            [ts(10, 1), ts(11, 1), ts(12, 1)]
        );
        let starts = [ts(10, 3), ts(11, 3)];
        let turned = [starts[1], starts[0]];
        assert_eq!(listed(&starts[..1], &starts[1..]), turned);
        // The order changes each time the data is written and read.
        assert_eq!(listed(&turned, &[]), starts);
    }

    #[test]
    fn timestamps_without_a_collision_are_ordered_by_their_low_bits() {
        let starts = [ts(10, 2), ts(11, 1)];
        assert_eq!(listed(&starts, &[]), [ts(11, 1), ts(10, 2)]);
        assert!(listed(&[], &[]).is_empty());
        let many: Vec<u64> = (1..=100).collect();
        let mut sorted = listed(&many, &[]);
        assert_ne!(sorted, many);
        sorted.sort_unstable();
        assert_eq!(sorted, many);
    }
}
