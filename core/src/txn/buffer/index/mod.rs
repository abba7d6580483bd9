//! The order of the keys: a B+tree of entry numbers.
//!
//! The tree holds no key. A node stores the length of its keys' common prefix, and the next four
//! bytes of each key. So most comparisons read only the node, even if the keys have a long prefix,
//! as those of one table do. An undone entry is marked as dead and never removed, so the tree
//! changes its shape only when a full node splits. Keys that are inserted in order fill their
//! nodes.
//!
//! The tree replaces a `BTreeMap<Bytes, EntryId>`, which is simpler but slower
//! (`benches/buffer.rs`): with a million random keys a write takes less than half of the map's
//! time, a read two fifths, an undone stage a third, and an entry half the memory. The map is the
//! model in the tree's test.
//!
//! `values` lets a range skip the nodes in which no entry has a value.

mod values;

use smallvec::SmallVec;

use super::direction::Direction;
use super::table::{EntryId, EntryTable};
use crate::base::KeyRange;
use crate::base::key::common_prefix_len;

/// The entries of an [`EntryTable`] in the order of their keys.
#[derive(Debug, Default)]
pub(super) struct Index {
    leaves: Vec<Leaf>,
    inners: Vec<InnerNode>,
    /// A leaf if `height` is zero.
    root: NodeId,
    height: u32,
    last_leaf: NodeId,
    /// The entry that was inserted last.
    newest_entry: EntryId,
    /// The leaf that holds `newest_entry`.
    newest_leaf: NodeId,
}

impl Index {
    /// The entry with this key.
    pub(super) fn find(&self, table: &EntryTable, key: &[u8]) -> Option<EntryId> {
        let mut node = self.root;
        for _ in 0..self.height {
            let inner = &self.inners[node as usize];
            match inner.separators.search(table, key) {
                // A separator is the number of the entry itself.
                Ok(at) => return Some(inner.separators.ids[at]),
                Err(at) => node = inner.children[at],
            }
        }
        let leaf = self.leaves.get(node as usize)?;
        let at = leaf.slots.search(table, key).ok()?;
        Some(leaf.slots.ids[at])
    }

    /// The entry with this key, or where to put it.
    pub(super) fn locate(&self, table: &EntryTable, key: &[u8]) -> Result<EntryId, InsertPosition> {
        let mut node = self.root;
        let mut path = SmallVec::new();
        // A key after all others needs no search, neither here nor in the nodes above.
        let last = self.leaves.get(self.last_leaf as usize);
        let at_end = last.filter(|last| last.slots.is_after_all(table, key));
        for _ in 0..self.height {
            let inner = &self.inners[node as usize];
            let at = match at_end {
                Some(_) => inner.separators.len(),
                None => inner.child_of(table, key),
            };
            path.push(PathStep { node, at });
            node = inner.children[at];
        }
        let at = match (at_end, self.leaves.get(node as usize)) {
            (Some(last), _) => last.slots.len(),
            (None, Some(leaf)) => match leaf.slots.search(table, key) {
                Ok(at) => return Ok(leaf.slots.ids[at]),
                Err(at) => at,
            },
            (None, None) => 0,
        };
        Err(InsertPosition {
            leaf: node,
            at,
            path,
        })
    }

    /// Adds an entry, which has no value yet, at the position that [`Index::locate`] found for its
    /// key just before.
    pub(super) fn insert(&mut self, table: &EntryTable, position: InsertPosition, id: EntryId) {
        if self.leaves.is_empty() {
            // `push` would allocate room for four leaves.
            self.leaves = vec![Leaf::default()];
        }
        self.newest_entry = id;
        self.newest_leaf = position.leaf;
        let Some(right) = self.insert_in_leaf(table, position.leaf, position.at, id) else {
            return;
        };

        // The leaf was split, which may split its parents too.
        self.recheck(table, 0, position.leaf);
        self.recheck(table, 0, right);
        let mut separator = self.leaves[right as usize].slots.ids[0];
        let mut child = right;
        for (height, PathStep { node, at }) in (1..).zip(position.path.into_iter().rev()) {
            let Some(split) = self.insert_in_inner(table, node, at, separator, child) else {
                return;
            };
            separator = split.separator;
            child = split.right;
            self.recheck(table, height, node);
            self.recheck(table, height, child);
        }

        // The root was split.
        let mut root = InnerNode::default();
        root.children[0] = self.root;
        root.insert(table, 0, separator, child);
        self.root = self.inners.len() as NodeId;
        self.inners.push(root);
        self.height += 1;
        self.recheck(table, self.height, self.root);
    }

    /// The entries in `range`.
    pub(super) fn range(&self, table: &EntryTable, range: &KeyRange) -> Range<'_> {
        let mut front = LeafPosition::END;
        let mut back = LeafPosition::END;
        if !range.is_empty() {
            front = self.seek(table, range.start());
            if let Some(end) = range.end() {
                back = self.seek(table, end);
            }
        }
        Range {
            index: self,
            table_for_skipping: None,
            front,
            back,
        }
    }

    /// Bytes allocated.
    pub(super) fn allocated(&self) -> usize {
        self.leaves.capacity() * size_of::<Leaf>() + self.inners.capacity() * size_of::<InnerNode>()
    }

    /// Returns the new leaf to the right if the leaf had to be split.
    fn insert_in_leaf(
        &mut self,
        table: &EntryTable,
        node: NodeId,
        at: usize,
        id: EntryId,
    ) -> Option<NodeId> {
        let right_node = self.leaves.len() as NodeId;
        let leaf = &mut self.leaves[node as usize];
        if !leaf.slots.is_full() {
            leaf.slots.insert(table, at, id);
            return None;
        }

        let mut right = Leaf::default();
        // A key at the end of the last leaf starts a new leaf. If other leaves did the same, keys
        // in descending order would get a leaf each.
        if at == FANOUT && leaf.next == NO_NODE {
            right.slots.insert(table, 0, id);
        } else {
            right.slots = leaf.slots.split_off(table, FANOUT / 2);
            match at.checked_sub(FANOUT / 2) {
                Some(at) if at > 0 => right.slots.insert(table, at, id),
                _ => leaf.slots.insert(table, at, id),
            }
        }
        if right.slots.ids[..right.slots.len()].contains(&id) {
            self.newest_leaf = right_node;
        }

        right.prev = node;
        right.next = std::mem::replace(&mut leaf.next, right_node);
        match right.next {
            NO_NODE => self.last_leaf = right_node,
            next => self.leaves[next as usize].prev = right_node,
        }
        self.leaves.push(right);
        Some(right_node)
    }

    /// Puts `child` after the child at `at`. Returns the split if the node was full.
    fn insert_in_inner(
        &mut self,
        table: &EntryTable,
        node: NodeId,
        at: usize,
        separator: EntryId,
        child: NodeId,
    ) -> Option<InnerSplit> {
        let right_node = self.inners.len() as NodeId;
        let inner = &mut self.inners[node as usize];
        if !inner.separators.is_full() {
            inner.insert(table, at, separator, child);
            return None;
        }
        let mut right = InnerNode::default();
        if at == FANOUT {
            right.children[0] = child;
            self.inners.push(right);
            return Some(InnerSplit {
                separator,
                right: right_node,
            });
        }
        // The middle separator moves to the parent.
        let middle = FANOUT / 2;
        right.separators = inner.separators.split_off(table, middle + 1);
        right.children[..FANOUT - middle].copy_from_slice(&inner.children[middle + 1..]);
        let promoted = inner.separators.pop(table);
        match at.checked_sub(middle + 1) {
            Some(at) => right.insert(table, at, separator, child),
            None => inner.insert(table, at, separator, child),
        }
        self.inners.push(right);
        Some(InnerSplit {
            separator: promoted,
            right: right_node,
        })
    }

    /// The first entry whose key is not less than `key`.
    fn seek(&self, table: &EntryTable, key: &[u8]) -> LeafPosition {
        let mut node = self.root;
        for _ in 0..self.height {
            let inner = &self.inners[node as usize];
            node = inner.children[inner.child_of(table, key)];
        }
        let Some(leaf) = self.leaves.get(node as usize) else {
            return LeafPosition::END;
        };
        match leaf.slots.search(table, key) {
            Ok(at) | Err(at) if at < leaf.slots.len() => LeafPosition::new(node, at),
            _ => LeafPosition::new(leaf.next, 0),
        }
    }
}

/// The position in the index at which a new key belongs.
#[derive(Debug)]
pub(super) struct InsertPosition {
    leaf: NodeId,
    at: usize,
    /// The inner nodes from the root down.
    path: SmallVec<[PathStep; 6]>,
}

/// An inner node on the path to a leaf.
#[derive(Clone, Copy, Debug)]
struct PathStep {
    node: NodeId,
    /// The index of the child with which the path continues.
    at: usize,
}

/// The result of splitting an inner node.
struct InnerSplit {
    /// The entry that separates the two nodes in their parent.
    separator: EntryId,
    /// The new node.
    right: NodeId,
}

/// Entries in the order of their keys, from both ends.
#[derive(Clone, Debug)]
pub(super) struct Range<'a> {
    index: &'a Index,
    /// Set if leaves without values are skipped, which needs the keys of the entries.
    table_for_skipping: Option<&'a EntryTable>,
    front: LeafPosition,
    /// The first entry that is not in the range.
    back: LeafPosition,
}

impl Iterator for Range<'_> {
    type Item = EntryId;

    fn next(&mut self) -> Option<EntryId> {
        if self.front == self.back {
            return None;
        }
        let leaf = self.index.leaves.get(self.front.leaf as usize)?;
        let id = leaf.slots.ids[self.front.at as usize];
        self.front.at += 1;
        if self.front.at as usize == leaf.slots.len() {
            self.front = LeafPosition::new(self.leaf_from(leaf.next, Direction::Forward), 0);
        }
        Some(id)
    }
}

impl DoubleEndedIterator for Range<'_> {
    fn next_back(&mut self) -> Option<EntryId> {
        if self.front == self.back {
            return None;
        }
        if self.back.at == 0 {
            let node = match self.index.leaves.get(self.back.leaf as usize) {
                Some(leaf) => leaf.prev,
                None => self.index.last_leaf,
            };
            let node = self.leaf_from(node, Direction::Reverse);
            let len = self.index.leaves.get(node as usize)?.slots.len();
            self.back = LeafPosition::new(node, len);
        }
        self.back.at -= 1;
        let leaf = self.index.leaves.get(self.back.leaf as usize)?;
        Some(leaf.slots.ids[self.back.at as usize])
    }
}

/// A slot of a leaf that holds an entry, or [`LeafPosition::END`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct LeafPosition {
    leaf: NodeId,
    at: u32,
}

impl LeafPosition {
    const END: LeafPosition = LeafPosition::new(NO_NODE, 0);

    const fn new(leaf: NodeId, at: usize) -> Self {
        let at = at as u32;
        LeafPosition { leaf, at }
    }
}

#[derive(Debug)]
struct Leaf {
    slots: Slots,
    /// Whether an entry has a value or a deletion.
    has_values: bool,
    prev: NodeId,
    next: NodeId,
}

impl Default for Leaf {
    fn default() -> Self {
        Leaf {
            slots: Slots::default(),
            has_values: false,
            prev: NO_NODE,
            next: NO_NODE,
        }
    }
}

#[derive(Debug)]
struct InnerNode {
    /// The first entry below each child but the first.
    separators: Slots,
    children: [NodeId; FANOUT + 1],
    /// Whether an entry below has a value or a deletion.
    has_values: bool,
}

impl Default for InnerNode {
    fn default() -> Self {
        InnerNode {
            separators: Slots::default(),
            children: [NO_NODE; FANOUT + 1],
            has_values: false,
        }
    }
}

impl InnerNode {
    fn children(&self) -> &[NodeId] {
        &self.children[..=self.separators.len()]
    }

    /// The child that has, or should have, `key` below it.
    fn child_of(&self, table: &EntryTable, key: &[u8]) -> usize {
        match self.separators.search(table, key) {
            Ok(at) => at + 1,
            Err(at) => at,
        }
    }

    /// Puts `child` after the child at `at`.
    fn insert(&mut self, table: &EntryTable, at: usize, separator: EntryId, child: NodeId) {
        let end = self.separators.len() + 1;
        self.children.copy_within(at + 1..end, at + 2);
        self.children[at + 1] = child;
        self.separators.insert(table, at, separator);
    }
}

/// Entries in the order of their keys, as many as fit into a node.
#[derive(Debug)]
struct Slots {
    len: u16,
    /// The length of the keys' common prefix.
    prefix_len: u16,
    /// The four bytes of each key after the common prefix, with zeroes after its end.
    heads: [u32; FANOUT],
    ids: [EntryId; FANOUT],
}

impl Default for Slots {
    fn default() -> Self {
        Slots {
            len: 0,
            prefix_len: 0,
            heads: [0; FANOUT],
            ids: [0; FANOUT],
        }
    }
}

impl Slots {
    fn len(&self) -> usize {
        usize::from(self.len)
    }

    fn is_full(&self) -> bool {
        self.len() == FANOUT
    }

    /// The slot of `key`, or the one where it would have to be.
    fn search(&self, table: &EntryTable, key: &[u8]) -> Result<usize, usize> {
        let len = self.len();
        let prefix_len = usize::from(self.prefix_len);
        if prefix_len > 0 {
            let first = &table.key(self.ids[0])[..prefix_len];
            match key[..key.len().min(prefix_len)].cmp(first) {
                std::cmp::Ordering::Less => return Err(0),
                std::cmp::Ordering::Greater => return Err(len),
                std::cmp::Ordering::Equal => {}
            }
        }
        let rest = &key[prefix_len..];
        let head = head_of(rest);
        let from = self.heads[..len].partition_point(|other| *other < head);
        // Few heads are equal, so a binary search does not pay.
        let equal = self.heads[from..len]
            .iter()
            .take_while(|other| **other == head);
        let to = from + equal.count();
        self.ids[from..to]
            .binary_search_by(|id| table.key(*id)[prefix_len..].cmp(rest))
            .map(|at| from + at)
            .map_err(|at| from + at)
    }

    /// Whether the node has keys, and `key` is greater than all of them.
    fn is_after_all(&self, table: &EntryTable, key: &[u8]) -> bool {
        let last = self.len().checked_sub(1).map(|last| self.ids[last]);
        last.is_some_and(|last| key > table.key(last))
    }

    /// Adds an entry at `at`, where its key belongs. There must be room.
    fn insert(&mut self, table: &EntryTable, at: usize, id: EntryId) {
        let len = self.len();
        let key = table.key(id);
        let prefix_len = match len {
            0 => key.len(),
            _ => common_prefix_len(&table.key(self.ids[0])[..usize::from(self.prefix_len)], key),
        };
        if prefix_len != usize::from(self.prefix_len) {
            self.set_prefix_len(table, prefix_len);
        }
        self.ids.copy_within(at..len, at + 1);
        self.heads.copy_within(at..len, at + 1);
        self.ids[at] = id;
        self.heads[at] = head_of(&key[prefix_len..]);
        self.len += 1;
    }

    /// Keeps the first `at` entries and returns the others. Neither part may be empty.
    fn split_off(&mut self, table: &EntryTable, at: usize) -> Slots {
        let mut right = Slots::default();
        let moved = self.len() - at;
        right.ids[..moved].copy_from_slice(&self.ids[at..self.len()]);
        right.len = moved as u16;
        self.len = at as u16;
        self.recompute_prefix(table);
        right.recompute_prefix(table);
        right
    }

    /// Takes the last entry out. It must not be the only one.
    fn pop(&mut self, table: &EntryTable) -> EntryId {
        self.len -= 1;
        let popped = self.ids[self.len()];
        self.recompute_prefix(table);
        popped
    }

    /// Recomputes the common prefix after keys were removed.
    fn recompute_prefix(&mut self, table: &EntryTable) {
        let first = self.ids[0];
        let last = self.ids[self.len() - 1];
        self.set_prefix_len(table, common_prefix_len(table.key(first), table.key(last)));
    }

    /// Sets the length of the common prefix, and recomputes the heads.
    fn set_prefix_len(&mut self, table: &EntryTable, prefix_len: usize) {
        self.prefix_len = prefix_len as u16;
        let ids = &self.ids[..self.len()];
        for (head, id) in self.heads.iter_mut().zip(ids) {
            *head = head_of(&table.key(*id)[prefix_len..]);
        }
    }
}

type NodeId = u32;

/// Entries in a node. 64 heads are four cache lines.
const FANOUT: usize = 64;

const NO_NODE: NodeId = NodeId::MAX;

/// The first four bytes of a key as a big-endian number, padded with zeroes. If the heads of two
/// keys differ, they are in the order of the keys.
fn head_of(key: &[u8]) -> u32 {
    match key.first_chunk() {
        Some(head) => u32::from_be_bytes(*head),
        None => key
            .iter()
            .rev()
            .fold(0, |head, byte| (head >> 8) | (u32::from(*byte) << 24)),
    }
}

#[cfg(test)]
mod tests;
