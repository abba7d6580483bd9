//! Reusable slots, each in at most one linked list. With them, the multiplexer does not allocate in
//! a steady state, and removes a request in constant time.
//!
//! The caller must know which list a slot is in when it unlinks the slot.

/// No slot.
const NIL: u32 = u32::MAX;

/// Identifies one use of a slot, so that a stale id matches nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct SlotId {
    pub(super) index: u32,
    generation: u32,
}

impl SlotId {
    pub(super) fn to_u64(self) -> u64 {
        (u64::from(self.generation) << 32) | u64::from(self.index)
    }

    pub(super) fn from_u64(number: u64) -> Self {
        SlotId {
            index: number as u32,
            generation: (number >> 32) as u32,
        }
    }
}

#[derive(Debug)]
struct SlabSlot<V> {
    generation: u32,
    prev: u32,
    next: u32,
    value: Option<V>,
}

#[derive(Debug)]
pub(super) struct Slab<V> {
    slots: Vec<SlabSlot<V>>,
    /// The first free slot; the others follow by `next`.
    first_free: u32,
}

/// Slots in the order they were appended.
#[derive(Clone, Copy, Debug)]
pub(super) struct SlotList {
    head: u32,
    tail: u32,
    len: usize,
}

impl SlotList {
    pub(super) const EMPTY: SlotList = SlotList {
        head: NIL,
        tail: NIL,
        len: 0,
    };

    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(super) fn front(&self) -> Option<u32> {
        (self.head != NIL).then_some(self.head)
    }
}

impl<V> Slab<V> {
    pub(super) fn new() -> Self {
        Slab {
            slots: Vec::new(),
            first_free: NIL,
        }
    }

    /// The number of slots, in use or free.
    pub(super) fn slot_count(&self) -> usize {
        self.slots.len()
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &V> {
        self.slots.iter().filter_map(|slot| slot.value.as_ref())
    }

    pub(super) fn insert(&mut self, value: V) -> SlotId {
        if self.first_free == NIL {
            // Far below `NIL`: the caller bounds how much it holds.
            self.first_free = self.slots.len() as u32;
            self.slots.push(SlabSlot {
                generation: 0,
                prev: NIL,
                next: NIL,
                value: None,
            });
        }
        let index = self.first_free;
        let slot = &mut self.slots[index as usize];
        self.first_free = std::mem::replace(&mut slot.next, NIL);
        slot.value = Some(value);
        SlotId {
            index,
            generation: slot.generation,
        }
    }

    /// The slot of an id, unless the id is stale.
    pub(super) fn resolve(&self, id: SlotId) -> Option<u32> {
        let slot = self.slots.get(id.index as usize)?;
        (slot.generation == id.generation && slot.value.is_some()).then_some(id.index)
    }

    pub(super) fn get(&self, index: u32) -> Option<&V> {
        self.slots.get(index as usize)?.value.as_ref()
    }

    /// Puts another value into a slot that is in use.
    pub(super) fn replace(&mut self, index: u32, value: V) {
        if let Some(slot) = self.slots.get_mut(index as usize) {
            slot.value = Some(value);
        }
    }

    /// Takes the value out for a moment; [`Slab::replace`] or [`Slab::free`] follows.
    pub(super) fn take(&mut self, index: u32) -> Option<V> {
        self.slots.get_mut(index as usize)?.value.take()
    }

    /// Frees an unlinked slot. Its id becomes stale.
    pub(super) fn free(&mut self, index: u32) {
        if let Some(slot) = self.slots.get_mut(index as usize) {
            slot.value = None;
            slot.generation = slot.generation.wrapping_add(1);
            slot.prev = NIL;
            slot.next = self.first_free;
            self.first_free = index;
        }
    }

    pub(super) fn push_back(&mut self, list: &mut SlotList, index: u32) {
        let Some(slot) = self.slots.get_mut(index as usize) else {
            return;
        };
        slot.prev = list.tail;
        slot.next = NIL;
        match self.slots.get_mut(list.tail as usize) {
            Some(tail) => tail.next = index,
            None => list.head = index,
        }
        list.tail = index;
        list.len += 1;
    }

    /// Takes a slot out of the list it is in.
    pub(super) fn unlink(&mut self, list: &mut SlotList, index: u32) {
        let Some(slot) = self.slots.get_mut(index as usize) else {
            return;
        };
        let prev = slot.prev;
        let next = slot.next;
        slot.prev = NIL;
        slot.next = NIL;
        match self.slots.get_mut(prev as usize) {
            Some(slot) => slot.next = next,
            None => list.head = next,
        }
        match self.slots.get_mut(next as usize) {
            Some(slot) => slot.prev = prev,
            None => list.tail = prev,
        }
        list.len -= 1;
    }

    /// The values of a list, in its order.
    pub(super) fn iter(&self, list: &SlotList) -> impl Iterator<Item = &V> {
        let mut next = list.head;
        std::iter::from_fn(move || {
            let slot = self.slots.get(next as usize)?;
            next = slot.next;
            slot.value.as_ref()
        })
    }
}
