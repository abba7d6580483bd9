//! The deadlines of everything in flight at one endpoint, behind one timer.
//!
//! Nearly every deadline passes long after its request has ended. So nothing is sorted and no timer
//! is armed per request: insertion and removal change one slot, and all slots are scanned when the
//! earliest of them may have passed.

use tikv_core::driver::Instant;

/// Deadlines, each with a value that identifies its request.
#[derive(Debug)]
pub(crate) struct Deadlines<K> {
    slots: Vec<Option<KeyedDeadline<K>>>,
    free: Vec<u32>,
    /// No deadline is earlier.
    first: Instant,
}

#[derive(Debug)]
struct KeyedDeadline<K> {
    deadline: Instant,
    key: K,
}

impl<K: Copy> Deadlines<K> {
    pub(crate) fn new() -> Self {
        Deadlines {
            slots: Vec::new(),
            free: Vec::new(),
            first: Instant::FAR_FUTURE,
        }
    }

    /// The slot that the next [`insert`](Self::insert) fills.
    pub(crate) fn next_slot(&self) -> u32 {
        self.free.last().copied().unwrap_or(self.slots.len() as u32)
    }

    pub(crate) fn insert(&mut self, deadline: Instant, key: K) {
        self.first = self.first.min(deadline);
        let entry = Some(KeyedDeadline { deadline, key });
        match self.free.pop() {
            Some(slot) => self.slots[slot as usize] = entry,
            None => self.slots.push(entry),
        }
    }

    /// Frees a slot. Does nothing if it is already free.
    pub(crate) fn remove(&mut self, slot: u32) {
        let Some(entry) = self.slots.get_mut(slot as usize) else {
            return;
        };
        if entry.is_some() {
            *entry = None;
            self.free.push(slot);
        }
    }

    /// A time that is not after the earliest deadline.
    pub(crate) fn first(&self) -> Instant {
        self.first
    }

    /// Returns the values whose deadlines have passed, and moves [`first`](Self::first) to the
    /// earliest deadline that has not. The values stay in their slots until they are removed.
    pub(crate) fn scan_expired(&mut self, now: Instant) -> Vec<K> {
        if self.first > now {
            return Vec::new();
        }
        let mut expired = Vec::new();
        self.first = Instant::FAR_FUTURE;
        for KeyedDeadline { deadline, key } in self.slots.iter().flatten() {
            if *deadline <= now {
                expired.push(*key);
            } else {
                self.first = self.first.min(*deadline);
            }
        }
        expired
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Instant {
        Instant::from_millis(millis)
    }

    #[test]
    fn only_expired_deadlines_are_returned() {
        let mut deadlines = Deadlines::new();
        let mut slots = Vec::new();
        for millis in [30, 10, 20] {
            slots.push(deadlines.next_slot());
            deadlines.insert(at(millis), millis);
        }
        assert_eq!(deadlines.first(), at(10));
        assert!(deadlines.scan_expired(at(9)).is_empty());
        assert_eq!(deadlines.scan_expired(at(20)), [10, 20]);
        assert_eq!(deadlines.first(), at(30));

        for slot in slots {
            deadlines.remove(slot);
            deadlines.remove(slot);
        }
        assert!(deadlines.scan_expired(at(30)).is_empty());
        assert_eq!(deadlines.first(), Instant::FAR_FUTURE);
        assert_eq!(deadlines.free.len(), 3);
    }
}
