//! Scheduled events in the order of virtual time. Events of one instant keep the order in which
//! they were scheduled.

use std::collections::BTreeMap;

use tikv_core::driver::Instant;

/// The queue of scheduled events.
pub(crate) struct EventQueue<E> {
    /// By time, and then by the order of scheduling.
    events: BTreeMap<(Instant, u64), E>,
    scheduled: u64,
}

impl<E> Default for EventQueue<E> {
    fn default() -> Self {
        EventQueue {
            events: BTreeMap::new(),
            scheduled: 0,
        }
    }
}

impl<E> EventQueue<E> {
    pub(crate) fn push(&mut self, at: Instant, event: E) {
        self.scheduled += 1;
        self.events.insert((at, self.scheduled), event);
    }

    #[cfg(any(feature = "tokio", all(feature = "serve", feature = "workloads")))]
    pub(crate) fn next_time(&self) -> Option<Instant> {
        self.events.keys().next().map(|(at, _)| *at)
    }

    /// The time of the last event that is `wanted`.
    pub(crate) fn last_time(&self, wanted: impl Fn(&E) -> bool) -> Option<Instant> {
        let last = self.events.iter().rfind(|(_, event)| wanted(event));
        last.map(|((at, _), _)| *at)
    }

    pub(crate) fn pop(&mut self) -> Option<(Instant, E)> {
        self.events.pop_first().map(|((at, _), event)| (at, event))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn orders_by_time_then_by_scheduling() {
        let mut queue = EventQueue::default();
        for (at, event) in [(5, 'b'), (3, 'a'), (5, 'c'), (9, 'e'), (5, 'd')] {
            queue.push(Instant::from_millis(at), event);
        }
        let order: String = std::iter::from_fn(|| queue.pop())
            .map(|(_, event)| event)
            .collect();
        assert_eq!(order, "abcde");
    }
}
