//! The send queue: highest priority first, and first in, first out within a priority.

use super::slab::{Slab, SlotList};

/// The queued requests, in one list per priority level.
#[derive(Debug)]
pub(super) struct SendQueue {
    pub(super) lists: [SlotList; LEVELS],
    /// One bit per list that is not empty.
    pub(super) occupied: u32,
    pub(super) len: usize,
}

impl SendQueue {
    pub(super) fn new() -> Self {
        SendQueue {
            lists: [SlotList::EMPTY; LEVELS],
            occupied: 0,
            len: 0,
        }
    }

    /// The highest level that is waiting.
    pub(super) fn highest(&self) -> Option<usize> {
        self.occupied.checked_ilog2().map(|level| level as usize)
    }

    /// The next request to send.
    pub(super) fn front(&self) -> Option<u32> {
        self.lists[self.highest()?].front()
    }

    pub(super) fn push<V>(&mut self, slab: &mut Slab<V>, index: u32, level: usize) {
        slab.push_back(&mut self.lists[level], index);
        self.occupied |= 1 << level;
        self.len += 1;
    }

    pub(super) fn unlink<V>(&mut self, slab: &mut Slab<V>, index: u32, level: usize) {
        slab.unlink(&mut self.lists[level], index);
        if self.lists[level].is_empty() {
            self.occupied &= !(1 << level);
        }
        self.len -= 1;
    }
}

/// The queue level of a priority; below [`LEVELS`].
pub(super) const fn level(priority: u32) -> usize {
    let highest = (LEVELS - 1) as u32;
    if priority < highest {
        priority as usize
    } else {
        LEVELS - 1
    }
}

/// Resource control knows the priorities 0 to 16.
pub(super) const LEVELS: usize = 17;
