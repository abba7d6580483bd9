//! The items of a call that may be locked, because a request for them has left the process. The
//! others need no rollback.

use smallvec::{SmallVec, smallvec};

use crate::base::Mutex;
use crate::plant;

/// A set of items, by their indices.
pub(crate) struct SentItems(Mutex<SmallVec<[bool; 16]>>);

impl SentItems {
    /// Creates an empty set for `len` items.
    pub(crate) fn none_of(len: usize) -> Self {
        SentItems(Mutex::new(smallvec![false; len]))
    }

    pub(crate) fn add(&self, items: &[usize]) {
        let mut sent = self.0.lock();
        for item in items {
            sent[*item] = true;
        }
    }

    /// Returns, in order, the items that were sent and the items for which `is_locked` is true.
    /// Later calls return no items, and [`add`](Self::add) must not be called afterwards.
    pub(crate) fn take(&self, is_locked: impl Fn(usize) -> bool) -> Vec<usize> {
        plant!(RollBackUnsent => (0..std::mem::take(&mut *self.0.lock()).len()).collect());
        let sent = std::mem::take(&mut *self.0.lock());
        let needs_rollback = |item: &usize| sent[*item] || is_locked(*item);
        (0..sent.len()).filter(needs_rollback).collect()
    }
}
