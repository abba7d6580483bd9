//! A sum with a limit, to which threads add without writing to the same memory.
//!
//! Each thread has a counter and a share of the limit. While all counters are below their share, the sum is below the
//! limit, and nobody has to compute it.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use crate::base::per_thread::{Padded, SLOTS, slot};

/// A number of tasks or bytes.
pub(super) struct Gauge {
    limit: usize,
    counters: [Arc<Padded<GaugeShard>>; SLOTS],
    /// How many counters are above their share.
    above_share: Arc<AtomicUsize>,
}

struct GaugeShard {
    value: AtomicUsize,
    share: usize,
    above_share: Arc<AtomicUsize>,
}

/// A part of the sum, until it is dropped.
pub(crate) struct Counted {
    counter: Arc<Padded<GaugeShard>>,
    amount: usize,
}

impl Gauge {
    pub(super) fn new(limit: usize) -> Self {
        let above_share = Arc::<AtomicUsize>::default();
        let counter = |_| {
            Arc::new(Padded::new(GaugeShard {
                value: AtomicUsize::new(0),
                share: limit.saturating_sub(1) / SLOTS,
                above_share: above_share.clone(),
            }))
        };
        Gauge {
            limit,
            counters: std::array::from_fn(counter),
            above_share,
        }
    }

    pub(super) fn limit(&self) -> usize {
        self.limit
    }

    /// Whether the sum has reached the limit. Threads that ask at the same moment may all get `false`.
    pub(super) fn is_full(&self) -> bool {
        let values = self.counters.iter().map(|it| it.value.load(Relaxed));
        self.above_share.load(Relaxed) != 0 && values.sum::<usize>() >= self.limit
    }

    /// Adds to the sum, also beyond the limit.
    pub(super) fn add(&self, amount: usize) -> Counted {
        let counter = self.counters[slot()].clone();
        let before = counter.value.fetch_add(amount, Relaxed);
        if (before..before + amount).contains(&counter.share) {
            counter.above_share.fetch_add(1, Relaxed);
        }
        Counted { counter, amount }
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        let before = self.counter.value.fetch_sub(self.amount, Relaxed);
        if (before - self.amount..before).contains(&self.counter.share) {
            self.counter.above_share.fetch_sub(1, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use quickcheck::quickcheck;

    use super::*;
    use crate::base::per_thread::set_slot;

    quickcheck! {
        fn it_is_full_from_its_limit_on_however_threads_share_the_sum(limit: u16, parts: Vec<(u8, u8)>) -> bool {
            let limit = usize::from(limit % 4096) + 1;
            let (gauge, mut counted, mut sum) = (Gauge::new(limit), Vec::new(), 0);
            let mut is_right = true;
            for (thread, amount) in parts {
                set_slot(usize::from(thread) % SLOTS);
                counted.push(gauge.add(amount.into()));
                sum += usize::from(amount);
                is_right &= gauge.is_full() == (sum >= limit);
            }
            for part in counted {
                sum -= part.amount;
                drop(part);
                is_right &= gauge.is_full() == (sum >= limit);
            }
            is_right && gauge.above_share.load(Relaxed) == 0
        }
    }
}
