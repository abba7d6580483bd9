//! An ordered map for lookups with few CPU cache misses. It is hand-written because a whole get
//! takes measurably more CPU with a `BTreeMap` from 100,000 regions on (`benches/region_lookup.rs`
//! compares the lookups).
//!
//! A B-tree with wide nodes. Beside its items, each node stores the common prefix of its keys and
//! the next sixteen bytes of each key, as two words. A search reads a few cache lines that are
//! fetched together, the second word only if the first is equal, and a whole key only if both are.
//! A tree that compares whole keys has one memory access per comparison, which dominates a lookup
//! among a million regions. This map has only the operations that the region index needs.
//!
//! With 100,000 and 1,000,000 cached regions, a get of 64 callers needs 39 and 58 % more CPU time
//! with a `BTreeMap`, and 10 and 13 % more if its keys are inline. These are medians of rounds that
//! alternate between the maps.

mod invariants;

use std::cmp::Ordering;
use std::hint::black_box;
use std::ops::Range;

use smallvec::SmallVec;

use crate::base::Key;

/// An item that contains its key, which must not change.
pub(super) trait Keyed {
    fn key(&self) -> &Key;
}

/// Items by key.
#[derive(Debug)]
pub(super) struct KeyTree<T> {
    root: Box<Node<T>>,
}

impl<T: Keyed> Default for KeyTree<T> {
    fn default() -> Self {
        KeyTree {
            root: Node::leaf([]),
        }
    }
}

impl<T: Keyed> KeyTree<T> {
    /// The last item at or before `key`.
    pub(super) fn floor(&self, key: &[u8]) -> Option<&T> {
        self.last_until(&Probe::new(key), Bound::Included)
    }

    /// The last item before `key`.
    pub(super) fn below(&self, key: &[u8]) -> Option<&T> {
        self.last_until(&Probe::new(key), Bound::Excluded)
    }

    /// The item of exactly this key.
    pub(super) fn get(&self, key: &[u8]) -> Option<&T> {
        self.floor(key).filter(|item| **item.key() == *key)
    }

    /// The last item.
    pub(super) fn last(&self) -> Option<&T> {
        self.root.last()
    }

    /// The items at or after `key`, in order.
    pub(super) fn from(&self, key: &[u8]) -> TreeIter<'_, T> {
        let probe = Probe::new(key);
        let mut above = SmallVec::new();
        let mut node = &*self.root;
        loop {
            let rank = node.rank(&probe, Bound::Excluded);
            match &node.body {
                Body::Inner { children, .. } => {
                    let index = rank.saturating_sub(1);
                    above.push((&**children, index));
                    node = &children[index];
                }
                Body::Leaf(items) => {
                    let items = items[rank..].iter();
                    return TreeIter { above, items };
                }
            }
        }
    }

    /// Inserts an item; returns the previous one with the same key.
    pub(super) fn insert(&mut self, item: T) -> Option<T> {
        match self.root.insert(item) {
            Put::Done => None,
            Put::Replaced(old) => Some(old),
            Put::Split(right) => {
                let left = std::mem::replace(&mut self.root, Node::leaf([]));
                self.root = Node::inner([left, right]);
                None
            }
        }
    }

    /// Removes the item with exactly this key.
    pub(super) fn remove(&mut self, key: &[u8]) -> Option<T> {
        let removed = self.root.remove(&Probe::new(key));
        while let Body::Inner { children, .. } = &mut self.root.body {
            if children.len() > 1 {
                break;
            }
            let only = children.pop();
            self.root = only.unwrap_or_else(|| Node::leaf([]));
        }
        removed
    }

    fn last_until(&self, probe: &Probe<'_>, bound: Bound) -> Option<&T> {
        let mut node = &*self.root;
        // The subtree to search if all keys of the leaf are too large.
        let mut left_of_path: Option<&Node<T>> = None;
        loop {
            match &node.body {
                Body::Inner { children, .. } => {
                    let index = node.rank(probe, bound).saturating_sub(1);
                    if index > 0 {
                        left_of_path = Some(&children[index - 1]);
                    }
                    node = &children[index];
                }
                Body::Leaf(items) => {
                    prefetch(items);
                    return match node.rank(probe, bound) {
                        0 => left_of_path.and_then(Node::last),
                        rank => items[rank - 1].as_ref(),
                    };
                }
            }
        }
    }
}

/// The items from some key on, in order.
#[derive(Debug)]
pub(super) struct TreeIter<'a, T> {
    above: SmallVec<[Siblings<'a, T>; 8]>,
    items: std::slice::Iter<'a, Option<T>>,
}

/// The children of a node, and the index of the one being iterated.
type Siblings<'a, T> = (&'a [Box<Node<T>>], usize);

impl<'a, T> Iterator for TreeIter<'a, T> {
    type Item = &'a T;

    fn next(&mut self) -> Option<&'a T> {
        loop {
            if let Some(Some(item)) = self.items.next() {
                return Some(item);
            }
            let (children, index) = self.above.last_mut()?;
            *index += 1;
            let Some(mut node) = children.get(*index) else {
                self.above.pop();
                continue;
            };
            while let Body::Inner { children, .. } = &node.body {
                self.above.push((children, 0));
                node = &children[0];
            }
            if let Body::Leaf(items) = &node.body {
                self.items = items.iter();
            }
        }
    }
}

/// Only a root that is a leaf can be empty.
#[derive(Debug)]
#[repr(C)] // Keeps the fields that a search reads together.
struct Node<T> {
    heads: Heads,
    body: Body<T>,
    tails: Tails,
}

/// Leaves are all at one depth.
#[derive(Debug)]
#[expect(clippy::large_enum_variant)] // Both are about as large as a node of pointers.
enum Body<T> {
    /// One item for each head, followed by `None`.
    Leaf([Option<T>; FANOUT]),
    /// The subtree of child n has the keys in `keys[n]..keys[n + 1]`.
    Inner {
        children: SmallVec<[Box<Node<T>>; FANOUT]>,
        keys: Vec<Key>,
    },
}

/// The result of an insertion.
enum Put<T> {
    Done,
    Replaced(T),
    /// The node was full. The new node in this variant becomes its right sibling.
    Split(Box<Node<T>>),
}

impl<T: Keyed> Node<T> {
    fn new(body: Body<T>) -> Box<Self> {
        let mut node = Box::new(Node {
            heads: Heads::default(),
            body,
            tails: Tails::default(),
        });
        node.rebuild();
        node
    }

    fn leaf(items: impl IntoIterator<Item = T>) -> Box<Self> {
        let mut items = items.into_iter();
        Node::new(Body::Leaf(std::array::from_fn(|_| items.next())))
    }

    fn inner(children: impl IntoIterator<Item = Box<Node<T>>>) -> Box<Self> {
        let children: SmallVec<[Box<Node<T>>; FANOUT]> = children.into_iter().collect();
        let keys = children.iter().map(|child| child.lower_bound()).collect();
        Node::new(Body::Inner { children, keys })
    }

    fn len(&self) -> usize {
        self.heads.len()
    }

    fn key(&self, index: usize) -> Option<&Key> {
        match &self.body {
            Body::Leaf(items) => items.get(index)?.as_ref().map(Keyed::key),
            Body::Inner { keys, .. } => keys.get(index),
        }
    }

    /// A lower bound for the keys of the subtree.
    fn lower_bound(&self) -> Key {
        self.key(0).cloned().unwrap_or_default()
    }

    fn last(&self) -> Option<&T> {
        let mut node = self;
        loop {
            match &node.body {
                Body::Leaf(items) => return items[..node.len()].last()?.as_ref(),
                Body::Inner { children, .. } => node = children.last()?,
            }
        }
    }

    /// The number of keys before the bound.
    fn rank(&self, probe: &Probe<'_>, bound: Bound) -> usize {
        let equal = match self.heads.search(probe) {
            HeadSearch::Rank(rank) => return rank,
            HeadSearch::EqualHeads(equal) => equal,
        };
        // Only the keys whose head and tail equal the probe's have to be read.
        let mut indexes = self
            .tails
            .equal(equal, probe.word_at(self.heads.prefix_len() + WORD));
        while !indexes.is_empty() {
            let middle = indexes.start + indexes.len() / 2;
            let comes_before = self
                .key(middle)
                .is_some_and(|key| match (**key).cmp(probe.key) {
                    Ordering::Less => true,
                    Ordering::Equal => bound == Bound::Included,
                    Ordering::Greater => false,
                });
            if comes_before {
                indexes.start = middle + 1;
            } else {
                indexes.end = middle;
            }
        }
        indexes.start
    }

    fn insert(&mut self, item: T) -> Put<T> {
        let probe = Probe::new(item.key());
        match &mut self.body {
            Body::Leaf(_) => {
                let index = self.rank(&probe, Bound::Excluded);
                self.insert_item(index, item)
            }
            Body::Inner { .. } => {
                let rank = self.rank(&probe, Bound::Included);
                self.insert_below(rank, item)
            }
        }
    }

    fn insert_item(&mut self, index: usize, item: T) -> Put<T> {
        let is_full = self.len() == FANOUT;
        let Body::Leaf(items) = &mut self.body else {
            debug_assert!(false, "an item goes into a leaf");
            return Put::Done;
        };
        if let Some(Some(existing)) = items.get_mut(index)
            && existing.key() == item.key()
        {
            return Put::Replaced(std::mem::replace(existing, item));
        }

        if !is_full {
            let fits = self.heads.insert(index, item.key(), &mut self.tails);
            items[index..].rotate_right(1);
            items[index] = Some(item);
            if !fits {
                self.rebuild();
            }
            return Put::Done;
        }

        let middle = split_index(index);
        let mut right = Node::leaf(items[middle..].iter_mut().filter_map(Option::take));
        self.rebuild();
        match index.checked_sub(middle) {
            Some(right_index) => right.insert_item(right_index, item),
            None => self.insert_item(index, item),
        };
        Put::Split(right)
    }

    fn insert_below(&mut self, rank: usize, item: T) -> Put<T> {
        let Body::Inner { children, keys } = &mut self.body else {
            debug_assert!(false, "a child goes into an inner node");
            return Put::Done;
        };
        let index = rank.saturating_sub(1);
        // An item before all keys goes into the first child, and becomes its lower bound.
        if rank == 0 {
            keys[0] = item.key().clone();
        }
        let put = children[index].insert(item);
        if rank == 0 {
            self.rebuild();
        }
        match put {
            Put::Split(right) => self.insert_child(index + 1, right),
            done => done,
        }
    }

    fn insert_child(&mut self, index: usize, child: Box<Node<T>>) -> Put<T> {
        let is_full = self.len() == FANOUT;
        let Body::Inner { children, keys } = &mut self.body else {
            debug_assert!(false, "a child goes into an inner node");
            return Put::Done;
        };
        if !is_full {
            let key = child.lower_bound();
            let fits = self.heads.insert(index, &key, &mut self.tails);
            keys.insert(index, key);
            children.insert(index, child);
            if !fits {
                self.rebuild();
            }
            return Put::Done;
        }

        let middle = split_index(index);
        let mut right = Node::new(Body::Inner {
            children: children.drain(middle..).collect(),
            keys: keys.split_off(middle),
        });
        self.rebuild();
        match index.checked_sub(middle) {
            Some(right_index) => right.insert_child(right_index, child),
            None => self.insert_child(index, child),
        };
        Put::Split(right)
    }

    fn remove(&mut self, probe: &Probe<'_>) -> Option<T> {
        let included = self.rank(probe, Bound::Included);
        let index = included.saturating_sub(1);
        match &mut self.body {
            Body::Leaf(items) => {
                let removed = items[index].take_if(|item| **item.key() == *probe.key)?;
                items[index..].rotate_left(1);
                self.heads.remove(index, &mut self.tails);
                Some(removed)
            }
            Body::Inner { children, .. } => {
                let removed = children[index].remove(probe)?;
                if children[index].len() == 0 {
                    self.remove_child(index);
                } else {
                    self.merge_around(index);
                }
                Some(removed)
            }
        }
    }

    fn remove_child(&mut self, index: usize) -> Option<Box<Node<T>>> {
        let Body::Inner { children, keys } = &mut self.body else {
            return None;
        };
        keys.remove(index);
        self.heads.remove(index, &mut self.tails);
        Some(children.remove(index))
    }

    /// Merges a small child with a neighbour, if the result has room to spare.
    fn merge_around(&mut self, index: usize) {
        for left in [index.saturating_sub(1), index] {
            let Body::Inner { children, .. } = &self.body else {
                return;
            };
            let Some([first, second]) = children.get(left..left + 2) else {
                continue;
            };
            let smaller_len = first.len().min(second.len());
            let merged_len = first.len() + second.len();
            if smaller_len >= MERGE_BELOW_LEN || merged_len > MERGED_LEN_MAX {
                continue;
            }
            let right = self.remove_child(left + 1);
            if let (Body::Inner { children, .. }, Some(right)) = (&mut self.body, right) {
                children[left].absorb(*right);
            }
            return;
        }
    }

    /// Appends the contents of the right sibling.
    fn absorb(&mut self, right: Node<T>) {
        let len = self.len();
        match (&mut self.body, right.body) {
            (Body::Leaf(own), Body::Leaf(others)) => {
                for (free, item) in own[len..].iter_mut().zip(others) {
                    *free = item;
                }
            }
            (
                Body::Inner { children, keys },
                Body::Inner {
                    children: right_children,
                    keys: right_keys,
                },
            ) => {
                children.extend(right_children);
                keys.extend(right_keys);
            }
            (Body::Leaf(_), Body::Inner { .. }) | (Body::Inner { .. }, Body::Leaf(_)) => {
                debug_assert!(false, "neighbours are of one depth");
            }
        }
        self.rebuild();
    }

    fn rebuild(&mut self) {
        let (heads, tails) = match &self.body {
            Body::Leaf(items) => {
                let items = items.iter().map_while(Option::as_ref);
                Heads::of(items.map(|item| &**item.key()))
            }
            Body::Inner { keys, .. } => Heads::of(keys.iter().map(|key| &**key)),
        };
        self.heads = heads;
        self.tails = tails;
    }
}

/// Prefetches the items of a leaf while its heads are being loaded.
fn prefetch<T>(items: &[Option<T>; FANOUT]) {
    let first_item_of_each_line = items.iter().step_by(WORDS_PER_LINE);
    black_box(
        first_item_of_each_line
            .filter(|item| item.is_some())
            .count(),
    );
}

/// The index at which a full node splits for an insertion at `index`. Ascending keys fill their
/// nodes.
fn split_index(index: usize) -> usize {
    if index == FANOUT { FANOUT } else { FANOUT / 2 }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bound {
    Included,
    Excluded,
}

/// A search key, converted to words once for all nodes on the path.
struct Probe<'k> {
    key: &'k [u8],
    /// Eight bytes each, big-endian, padded with zeros.
    words: [u64; PROBE_WORDS],
}

impl<'k> Probe<'k> {
    fn new(key: &'k [u8]) -> Self {
        Probe {
            key,
            words: std::array::from_fn(|index| read_word(key, index * WORD)),
        }
    }

    /// The eight bytes from `at` on.
    fn word_at(&self, at: usize) -> u64 {
        let index = at / WORD;
        let shift = at % WORD * 8;
        let pair = u128::from(self.words[index]) << 64 | u128::from(self.words[index + 1]);
        (pair >> (64 - shift)) as u64
    }
}

/// The inline key prefixes of a node.
#[derive(Debug)]
#[repr(C, align(64))]
struct Heads {
    /// The common prefix of all keys, in words as in a [`Probe`], and the mask of its bits.
    prefix: [u64; PREFIX_WORDS],
    prefix_mask: [u64; PREFIX_WORDS],
    /// The length of the common prefix in bytes, at most [`PREFIX_MAX`].
    prefix_len: u8,
    len: u8,
    /// The eight bytes after the prefix, for each key. Unused slots are `u64::MAX`, so that a
    /// search needs no length.
    words: Lines,
}

/// The eight bytes after those in [`Heads`], for each key.
#[derive(Debug)]
struct Tails([u64; FANOUT]);

/// Words aligned to a cache line.
#[derive(Debug)]
#[repr(align(64))]
struct Lines([u64; FANOUT]);

/// The result of a search among the [`Heads`] of a node.
enum HeadSearch {
    /// This number of keys is before the probe, and no key equals it.
    Rank(usize),
    /// The keys at these indexes have the head of the probe, so their later bytes decide.
    EqualHeads(Range<usize>),
}

impl Default for Heads {
    fn default() -> Self {
        Heads {
            prefix: [0; PREFIX_WORDS],
            prefix_mask: [0; PREFIX_WORDS],
            prefix_len: 0,
            len: 0,
            words: Lines([u64::MAX; FANOUT]),
        }
    }
}

impl Default for Tails {
    fn default() -> Self {
        Tails([0; FANOUT])
    }
}

impl Heads {
    /// Builds the heads and tails of sorted keys.
    fn of<'k>(keys: impl Iterator<Item = &'k [u8]> + Clone) -> (Heads, Tails) {
        let mut heads = Heads::default();
        let mut tails = Tails::default();
        if let (Some(first), Some(last)) = (keys.clone().next(), keys.clone().last()) {
            let same = first.iter().zip(last.iter()).take_while(|(a, b)| a == b);
            let len = same.take(PREFIX_MAX).count();
            let prefix = Probe::new(&first[..len]);
            let mask = Probe::new(&[0xFF; PREFIX_MAX][..len]);
            heads.prefix.copy_from_slice(&prefix.words[..PREFIX_WORDS]);
            heads
                .prefix_mask
                .copy_from_slice(&mask.words[..PREFIX_WORDS]);
            heads.prefix_len = len as u8;
        }
        for (index, key) in keys.enumerate() {
            heads.set(index, &Probe::new(key), &mut tails);
            heads.len += 1;
        }
        (heads, tails)
    }

    fn len(&self) -> usize {
        usize::from(self.len)
    }

    fn prefix_len(&self) -> usize {
        usize::from(self.prefix_len)
    }

    /// Locates the probe by the common prefix and the heads, without reading any key.
    fn search(&self, probe: &Probe<'_>) -> HeadSearch {
        match self.compare_prefix(probe) {
            Ordering::Less => return HeadSearch::Rank(0),
            Ordering::Greater => return HeadSearch::Rank(self.len()),
            Ordering::Equal => {}
        }
        let word = probe.word_at(self.prefix_len());
        let rank = self.count_until(word);
        let before = &self.words.0[..rank];
        match before.last() {
            Some(last) if *last == word => {
                HeadSearch::EqualHeads(before.partition_point(|other| *other < word)..rank)
            }
            _ => HeadSearch::Rank(rank),
        }
    }

    /// Compares a key with the common prefix; equal if it starts with the prefix.
    fn compare_prefix(&self, probe: &Probe<'_>) -> Ordering {
        let own = |index: usize| probe.words[index] & self.prefix_mask[index];
        let differ = (0..PREFIX_WORDS).fold(0, |bits, n| bits | (own(n) ^ self.prefix[n]));
        if differ != 0 {
            let words: [u64; PREFIX_WORDS] = std::array::from_fn(own);
            return words.cmp(&self.prefix);
        }
        // A word is padded with zeros, so a key that ends early may only look equal.
        if probe.key.len() < self.prefix_len() {
            Ordering::Less
        } else {
            Ordering::Equal
        }
    }

    /// The number of words that are at most `word`. Reads one word of each cache line first, so
    /// that all lines are fetched together, then searches one line.
    fn count_until(&self, word: u64) -> usize {
        let words = &self.words.0;
        let firsts = (WORDS_PER_LINE..FANOUT).step_by(WORDS_PER_LINE);
        let mut index = firsts.fold(0, |index, first| {
            index + WORDS_PER_LINE * usize::from(words[first] <= word)
        });
        // A branchless binary search among the eight words of that line. Three steps find a word,
        // and the fourth counts it. `% FANOUT` changes no index, but removes the bounds check.
        for half in [4, 2, 1, 1] {
            index += half * usize::from(words[(index + half - 1) % FANOUT] <= word);
        }
        index.min(self.len())
    }

    /// Inserts into a node that has room. `false` if the key lacks the prefix: the node must be
    /// rebuilt.
    fn insert(&mut self, index: usize, key: &[u8], tails: &mut Tails) -> bool {
        let probe = Probe::new(key);
        if self.len() == 0 || self.compare_prefix(&probe).is_ne() {
            return false;
        }
        self.words.0.copy_within(index..FANOUT - 1, index + 1);
        tails.0.copy_within(index..FANOUT - 1, index + 1);
        self.set(index, &probe, tails);
        self.len += 1;
        true
    }

    fn remove(&mut self, index: usize, tails: &mut Tails) {
        self.words.0.copy_within(index + 1.., index);
        tails.0.copy_within(index + 1.., index);
        self.words.0[FANOUT - 1] = u64::MAX;
        self.len -= 1;
    }

    fn set(&mut self, index: usize, probe: &Probe<'_>, tails: &mut Tails) {
        self.words.0[index] = probe.word_at(self.prefix_len());
        tails.0[index] = probe.word_at(self.prefix_len() + WORD);
    }
}

impl Tails {
    /// Narrows a range of keys with equal heads to those whose tail is equal, too.
    fn equal(&self, among: Range<usize>, word: u64) -> Range<usize> {
        let tails = &self.0[among.clone()];
        let lower = tails.partition_point(|other| *other < word);
        let upper = tails.partition_point(|other| *other <= word);
        among.start + lower..among.start + upper
    }
}

/// The eight bytes from `at` on, big-endian, padded with zeros.
fn read_word(key: &[u8], at: usize) -> u64 {
    if let Some(bytes) = key.get(at..).and_then(<[u8]>::first_chunk) {
        return u64::from_be_bytes(*bytes);
    }
    let available = key.len().saturating_sub(at);
    if available == 0 {
        return 0;
    }
    match key.last_chunk() {
        // Shifts out those of the key's last eight bytes that come before `at`.
        Some(bytes) => u64::from_be_bytes(*bytes) << (8 * (WORD - available)),
        None => {
            let short = key[at..]
                .iter()
                .fold(0, |word, byte| word << 8 | u64::from(*byte));
            short << (8 * (WORD - available))
        }
    }
}

const FANOUT: usize = 32;
/// A node with fewer entries is merged with a neighbour.
const MERGE_BELOW_LEN: usize = FANOUT / 4;
/// The most entries of a merged node, so that the next insertion does not split it again.
const MERGED_LEN_MAX: usize = FANOUT * 3 / 4;
const WORD: usize = size_of::<u64>();
const WORDS_PER_LINE: usize = 64 / WORD;
const PREFIX_WORDS: usize = 3;
const PREFIX_MAX: usize = PREFIX_WORDS * WORD;
/// Covers the longest prefix, a head, a tail, and one word for unaligned reads.
const PROBE_WORDS: usize = PREFIX_WORDS + 3;

#[cfg(test)]
mod tests;
