//! The invariants of the tree, which debug builds check when the region index changes.

use super::{Body, Bound, KeyTree, Keyed, Node, Probe};
use crate::base::Key;

impl<T: Keyed> KeyTree<T> {
    /// Checks all nodes. Returns the number of inner nodes above each leaf.
    pub(in crate::routing) fn check_invariants(&self) -> usize {
        self.root.check_invariants(None, None)
    }
}

impl<T: Keyed> Node<T> {
    /// Checks a subtree whose items are in `start..end`, and returns its height.
    fn check_invariants(&self, start: Option<&Key>, end: Option<&Key>) -> usize {
        for index in 0..self.len() {
            // This fails for a missing item, for keys out of order, and for outdated heads.
            let rank = |key: &Key| self.rank(&Probe::new(key), Bound::Excluded);
            debug_assert_eq!(self.key(index).map(rank), Some(index));
        }
        match &self.body {
            Body::Leaf(items) => {
                debug_assert_eq!(items.iter().flatten().count(), self.len());
                for key in items.iter().flatten().map(Keyed::key) {
                    debug_assert!(start.is_none_or(|start| start <= key));
                    debug_assert!(end.is_none_or(|end| key < end));
                }
                0
            }
            Body::Inner { children, keys } => {
                debug_assert_eq!(children.len(), self.len());
                debug_assert_eq!(keys.len(), self.len());
                let mut height_of_children = None;
                for (index, child) in children.iter().enumerate() {
                    debug_assert!(child.len() > 0, "only the root can be empty");
                    let height = child
                        .check_invariants(keys.get(index).max(start), keys.get(index + 1).or(end));
                    let first_height = *height_of_children.get_or_insert(height);
                    debug_assert_eq!(height, first_height, "all leaves are at one depth");
                }
                height_of_children.unwrap_or_default() + 1
            }
        }
    }
}
