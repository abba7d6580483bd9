//! Runs the parts of a call, so that no store has more than a limit of them in flight.

use std::collections::{BTreeMap, VecDeque};
use std::task::{Poll, ready};

use futures_core::Stream;
use futures_util::stream;
use futures_util::{FutureExt, StreamExt};

use super::concurrency::concurrency;
use super::over_range::RegionPart;
use crate::cluster::Cluster;
use crate::task::Unordered;

/// The id under which parts without a store are counted. No store has it.
pub(super) const NO_STORE: u64 = 0;

/// Runs `work` on each part, and yields the results as they complete. At most `wanted` run at once,
/// and at most `per_store` on one store. A part counts for the store that is its cached leader when
/// this function is called.
pub(crate) fn run_parts_per_store<W, F>(
    cluster: &Cluster,
    (wanted, per_store): (usize, usize),
    parts: Vec<RegionPart>,
    mut work: W,
) -> impl Stream<Item = F::Output> + use<W, F>
where
    W: FnMut(RegionPart) -> F,
    F: Future<Output: Send> + Send + 'static,
{
    let leader = |part: &RegionPart| {
        let region = cluster.regions.cached(&part.next_key()?)?;
        Some(region.peers()[region.leader_index()].store.id())
    };
    // The parts whose leader is unknown share one limit.
    let parts = parts
        .into_iter()
        .map(|part| (leader(&part).unwrap_or(NO_STORE), part));
    let mut waiting = StoreQueues::new(parts, per_store);
    let at_once = concurrency(&cluster.call_options.config, wanted);
    let mut running = Unordered::new();
    stream::poll_fn(move |cx| {
        while running.len() < at_once
            && let Some((store, part)) = waiting.begin()
        {
            running.push(work(part).map(move |result| (store, result)));
        }
        let Some((store, result)) = ready!(running.poll_next_unpin(cx)) else {
            return Poll::Ready(None);
        };
        waiting.on_end(store);
        Poll::Ready(Some(result))
    })
}

/// The parts of a call that have not begun. A store at its limit holds up only its own parts.
struct StoreQueues<P> {
    /// The parts that may begin, with their stores.
    ready: VecDeque<(u64, P)>,
    /// The parts that wait for another one of their store to end.
    held: BTreeMap<u64, VecDeque<P>>,
}

impl<P> StoreQueues<P> {
    /// Queues parts, each with the id of its store. Those of one store begin in their order.
    fn new(parts: impl IntoIterator<Item = (u64, P)>, per_store: usize) -> Self {
        let mut ready = VecDeque::new();
        let mut held = BTreeMap::<_, VecDeque<_>>::new();
        let mut counts = BTreeMap::<u64, usize>::new();
        for (store, part) in parts {
            let count = counts.entry(store).or_default();
            *count += 1;
            if *count <= per_store {
                ready.push_back((store, part));
            } else {
                held.entry(store).or_default().push_back(part);
            }
        }
        StoreQueues { ready, held }
    }

    /// Returns a part that may begin now, with its store.
    fn begin(&mut self) -> Option<(u64, P)> {
        self.ready.pop_front()
    }

    /// Records that a part of `store` has ended, so that its next part may begin.
    fn on_end(&mut self, store: u64) {
        if let Some(held) = self.held.get_mut(&store)
            && let Some(part) = held.pop_front()
        {
            self.ready.push_back((store, part));
        }
    }
}

/// Parts that begin on the store with the fewest in flight, so that a store that hangs keeps only
/// its share of a call's concurrency.
pub(super) struct FairQueues<P> {
    /// No queue is empty.
    waiting: BTreeMap<u64, VecDeque<P>>,
    in_flight: BTreeMap<u64, usize>,
}

impl<P> FairQueues<P> {
    pub(super) fn new() -> Self {
        FairQueues {
            waiting: BTreeMap::new(),
            in_flight: BTreeMap::new(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    pub(super) fn push(&mut self, store: u64, part: P) {
        self.waiting.entry(store).or_default().push_back(part);
    }

    /// Returns the next part, with its store.
    pub(super) fn begin(&mut self) -> Option<(u64, P)> {
        let count = |store: &u64| self.in_flight.get(store).copied().unwrap_or(0);
        let (&store, queue) = self
            .waiting
            .iter_mut()
            .min_by_key(|(store, _)| count(store))?;
        let part = queue.pop_front()?;
        if queue.is_empty() {
            self.waiting.remove(&store);
        }
        *self.in_flight.entry(store).or_default() += 1;
        Some((store, part))
    }

    /// Records that a part of `store` has ended.
    pub(super) fn on_end(&mut self, store: u64) {
        self.in_flight
            .entry(store)
            .and_modify(|it| *it = it.saturating_sub(1));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn begin_all(queues: &mut StoreQueues<char>) -> String {
        std::iter::from_fn(|| queues.begin())
            .map(|(_, part)| part)
            .collect()
    }

    #[test]
    fn a_store_at_its_limit_holds_up_only_its_own_parts() {
        let parts = || [1, 1, 1, 1, 2, 2, 2].into_iter().zip('a'..);
        let mut queues = StoreQueues::new(parts(), 2);
        assert_eq!(begin_all(&mut queues), "abef");
        for (ended, next) in [(2, "g"), (2, ""), (1, "c"), (2, ""), (1, "d"), (1, "")] {
            queues.on_end(ended);
            assert_eq!(begin_all(&mut queues), next);
        }
        let mut unlimited = StoreQueues::new(parts(), usize::MAX);
        assert_eq!(begin_all(&mut unlimited), "abcdefg");
    }
}
