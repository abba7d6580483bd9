//! Tracks the nodes that have an entry with a value or a deletion, so that a scan skips any number
//! of keys that are only locked, or were undone, in logarithmic time.
//!
//! A node is named by its height and its number; leaves have height zero.

use super::{Index, LeafPosition, NO_NODE, NodeId, Range};
use crate::base::KeyRange;
use crate::txn::buffer::direction::Direction;
use crate::txn::buffer::table::{EntryId, EntryTable};

impl Index {
    /// The entries in `range` that have a value or a deletion, and the others of their leaves.
    pub(in super::super) fn range_of_values<'a>(
        &'a self,
        table: &'a EntryTable,
        range: &KeyRange,
    ) -> Range<'a> {
        let mut range = self.range(table, range);
        range.table_for_skipping = Some(table);
        // With both ends in leaves that have values, neither can skip past the other.
        range.front = range.skip_to_values(range.front);
        range.back = range.skip_to_values(range.back);
        range
    }

    /// Records that an entry without a value was given one.
    #[inline]
    pub(in super::super) fn on_first_value(&mut self, table: &EntryTable, id: EntryId) {
        // The entry is usually the one that was just inserted. If its leaf has values already, so
        // have all nodes above it, and no search is needed.
        if id != self.newest_entry || !self.has_values(0, self.newest_leaf) {
            self.mark_path(table, table.key(id));
        }
    }

    /// Records that these entries have lost their only value.
    pub(in super::super) fn on_values_undone(&mut self, table: &EntryTable, ids: &[EntryId]) {
        // Checking a whole leaf costs about as much as finding one.
        if ids.len() > self.leaves.len() {
            return self.recheck_below(table, self.height, self.root, None);
        }
        for id in ids {
            self.recheck_below(table, self.height, self.root, Some(table.key(*id)));
        }
    }

    /// Updates a node from its entries or its children.
    pub(super) fn recheck(&mut self, table: &EntryTable, height: u32, node: NodeId) {
        if height == 0 {
            let leaf = &mut self.leaves[node as usize];
            let ids = &leaf.slots.ids[..leaf.slots.len()];
            leaf.has_values = ids.iter().any(|id| table.slot(*id).head().is_some());
        } else {
            let mut children = self.inners[node as usize].children().iter();
            let has_values = children.any(|child| self.has_values(height - 1, *child));
            self.inners[node as usize].has_values = has_values;
        }
    }

    /// Updates a node and those below it: all, or those on the path to `key`.
    fn recheck_below(&mut self, table: &EntryTable, height: u32, node: NodeId, key: Option<&[u8]>) {
        if height > 0 {
            let inner = &self.inners[node as usize];
            let children = match key {
                Some(key) => {
                    let at = inner.child_of(table, key);
                    at..at + 1
                }
                None => 0..inner.children().len(),
            };
            for at in children {
                let child = self.inners[node as usize].children[at];
                self.recheck_below(table, height - 1, child, key);
            }
        }
        self.recheck(table, height, node);
    }

    /// Marks the nodes on the path to `key` as having values.
    fn mark_path(&mut self, table: &EntryTable, key: &[u8]) {
        let mut node = self.root;
        for _ in 0..self.height {
            let inner = &mut self.inners[node as usize];
            inner.has_values = true;
            node = inner.children[inner.child_of(table, key)];
        }
        self.leaves[node as usize].has_values = true;
    }

    fn has_values(&self, height: u32, node: NodeId) -> bool {
        match height {
            0 => self.leaves[node as usize].has_values,
            _ => self.inners[node as usize].has_values,
        }
    }

    /// The first leaf with values below a node, in `direction`; from the leaf of a key on, if one
    /// is given.
    fn first_with_values(
        &self,
        table: &EntryTable,
        height: u32,
        node: NodeId,
        from: Option<&[u8]>,
        direction: Direction,
    ) -> Option<NodeId> {
        if !self.has_values(height, node) {
            return None;
        }
        if height == 0 {
            return Some(node);
        }
        let inner = &self.inners[node as usize];
        let first = from.map(|key| inner.child_of(table, key));
        let last = inner.separators.len();
        let search = |at: usize| {
            let from = if first == Some(at) { from } else { None };
            self.first_with_values(table, height - 1, inner.children[at], from, direction)
        };
        match direction {
            Direction::Forward => (first.unwrap_or(0)..=last).find_map(search),
            Direction::Reverse => (0..=first.unwrap_or(last)).rev().find_map(search),
        }
    }
}

impl Range<'_> {
    /// The first position from `position` on that is in a leaf with values.
    fn skip_to_values(&self, position: LeafPosition) -> LeafPosition {
        let leaf = self.leaf_from(position.leaf, Direction::Forward);
        if leaf == position.leaf {
            position
        } else {
            LeafPosition::new(leaf, 0)
        }
    }

    /// The first leaf to visit from `node` on, or [`NO_NODE`].
    pub(super) fn leaf_from(&self, node: NodeId, direction: Direction) -> NodeId {
        let index = self.index;
        match (self.table_for_skipping, index.leaves.get(node as usize)) {
            (Some(table), Some(leaf)) if !leaf.has_values => {
                let from = Some(table.key(leaf.slots.ids[0]));
                index
                    .first_with_values(table, index.height, index.root, from, direction)
                    .unwrap_or(NO_NODE)
            }
            _ => node,
        }
    }
}
