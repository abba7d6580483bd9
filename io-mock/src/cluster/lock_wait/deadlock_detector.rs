//! Finds deadlocks: keeps the wait-for graph and rejects a wait that would close a cycle.
//!
//! A cluster has one detector, on the store that leads the first region. The graph is empty again
//! whenever that region's leader, epoch or term changes. The request that would close the cycle is
//! rejected, whichever transaction is older.
//!
//! Deliberately absent: the network between stores and the detector, and the expiry of edges. An
//! edge is removed when its wait ends.

use std::collections::BTreeMap;

use bytes::Bytes;
use tikv_proto::deadlock::WaitForEntry;
use tikv_proto::kvrpcpb::Deadlock;

use crate::cluster::key::Key;
use crate::cluster::region::Region;
use crate::cluster::types::StoreId;

/// An edge of the graph: one transaction waits for another.
#[derive(Clone, Debug)]
struct Wait {
    /// The keys in the order of the requests. Never empty.
    keys: Vec<Key>,
    /// The resource group tag of the last request.
    tag: Bytes,
}

/// The store of the detector, and the state of the first region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DetectorLocation {
    store: StoreId,
    region: u64,
    epoch: (u64, u64),
    term: u64,
}

impl DetectorLocation {
    /// The location for a state of the first region. `None` if the region has no leader.
    pub(crate) fn at(first: &Region) -> Option<DetectorLocation> {
        let epoch = first.epoch();
        Some(DetectorLocation {
            store: first.leader?,
            region: first.meta.id,
            epoch: (epoch.version, epoch.conf_ver),
            term: first.term,
        })
    }

    /// The store.
    pub(crate) fn store(&self) -> StoreId {
        self.store
    }
}

/// The graph of waits.
#[derive(Clone, Debug, Default)]
pub(crate) struct Detector {
    /// `None` if the first region has no leader.
    seat: Option<DetectorLocation>,
    /// By waiting transaction, then by the transaction that holds the lock.
    waits: BTreeMap<u64, BTreeMap<u64, Wait>>,
}

impl Detector {
    /// Updates the location. If it has changed, the graph is cleared.
    pub(crate) fn move_to(&mut self, seat: Option<DetectorLocation>) {
        if self.seat != seat {
            self.seat = seat;
            self.waits.clear();
        }
    }

    /// Clears the graph if it is on a store that has restarted.
    pub(crate) fn restart(&mut self, store: StoreId) {
        if self.seat.is_some_and(|seat| seat.store == store) {
            self.waits.clear();
        }
    }

    /// Adds an edge for a key. Returns the deadlock if the edge would close a cycle; the edge is
    /// not added then.
    pub(crate) fn detect(
        &mut self,
        waiter: u64,
        holder: u64,
        key: &Key,
        tag: &Bytes,
    ) -> Result<(), Box<Deadlock>> {
        if self.seat.is_none() {
            return Ok(());
        }
        if let Some(known) = self
            .waits
            .get_mut(&waiter)
            .and_then(|waits| waits.get_mut(&holder))
        {
            if !known.keys.contains(key) {
                known.keys.push(key.clone());
            }
            known.tag = tag.clone();
            return Ok(());
        }
        if let Some(mut wait_chain) = self.path(holder, waiter) {
            let leads_back = wait_chain.last().map_or(0, |entry| entry.key_hash);
            wait_chain.push(wait_for_entry(waiter, holder, key, tag));
            return Err(Box::new(Deadlock {
                lock_ts: holder,
                lock_key: key.decode(),
                deadlock_key_hash: leads_back,
                wait_chain,
                ..Deadlock::default()
            }));
        }
        let wait = Wait {
            keys: vec![key.clone()],
            tag: tag.clone(),
        };
        self.waits.entry(waiter).or_default().insert(holder, wait);
        Ok(())
    }

    /// Removes a key from an edge.
    pub(crate) fn forget(&mut self, waiter: u64, holder: u64, key: &Key) {
        let Some(waits) = self.waits.get_mut(&waiter) else {
            return;
        };
        if let Some(wait) = waits.get_mut(&holder) {
            wait.keys.retain(|known| known != key);
            if wait.keys.is_empty() {
                waits.remove(&holder);
            }
        }
        if waits.is_empty() {
            self.waits.remove(&waiter);
        }
    }

    /// The edges from one transaction to another. An edge from a transaction to itself is not part
    /// of a cycle: a holder of a shared lock may wait for the exclusive one.
    fn path(&self, from: u64, to: u64) -> Option<Vec<WaitForEntry>> {
        // The predecessor of each visited transaction.
        let mut reached: BTreeMap<u64, u64> = BTreeMap::new();
        let mut open = vec![from];
        while let Some(waiter) = open.pop() {
            for (&holder, wait) in self.waits.get(&waiter).into_iter().flatten() {
                if holder == to {
                    let mut entries = self.walk_back(from, waiter, &reached);
                    entries.extend(entry(waiter, holder, wait));
                    return Some(entries);
                }
                if holder != from && !reached.contains_key(&holder) {
                    reached.insert(holder, waiter);
                    open.push(holder);
                }
            }
        }
        None
    }

    fn walk_back(&self, from: u64, to: u64, reached: &BTreeMap<u64, u64>) -> Vec<WaitForEntry> {
        let mut entries = Vec::new();
        let mut holder = to;
        while holder != from
            && let Some(&waiter) = reached.get(&holder)
        {
            let wait = self.waits.get(&waiter).and_then(|waits| waits.get(&holder));
            entries.extend(wait.and_then(|wait| entry(waiter, holder, wait)));
            holder = waiter;
        }
        entries.reverse();
        entries
    }
}

fn entry(waiter: u64, holder: u64, wait: &Wait) -> Option<WaitForEntry> {
    let key = wait.keys.first()?;
    Some(wait_for_entry(waiter, holder, key, &wait.tag))
}

/// An edge as responses contain it.
pub(crate) fn wait_for_entry(waiter: u64, holder: u64, key: &Key, tag: &Bytes) -> WaitForEntry {
    let key = key.decode();
    WaitForEntry {
        txn: waiter,
        wait_for_txn: holder,
        key_hash: farmhash::fingerprint64(&key),
        key,
        resource_group_tag: tag.clone(),
        ..WaitForEntry::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seat(store: StoreId, term: u64) -> Option<DetectorLocation> {
        let leader = Some(store);
        DetectorLocation::at(&Region {
            leader,
            term,
            ..Region::default()
        })
    }

    fn on_store_one() -> Detector {
        let mut detector = Detector::default();
        detector.move_to(seat(1, 1));
        detector
    }

    fn wait(detector: &mut Detector, waiter: u64, holder: u64, key: &str) -> Option<Deadlock> {
        let tag = Bytes::from(format!("tag {waiter}"));
        let result = detector.detect(waiter, holder, &Key::encode(key.as_bytes()), &tag);
        result.err().map(|deadlock| *deadlock)
    }

    /// The waiting transaction, the holder and the key of each edge.
    fn chain(deadlock: &Deadlock) -> Vec<(u64, u64, &[u8])> {
        let entries = deadlock.wait_chain.iter();
        entries
            .map(|entry| (entry.txn, entry.wait_for_txn, entry.key.as_ref()))
            .collect()
    }

    #[test]
    fn two_transactions_cause_a_deadlock() {
        let mut detector = on_store_one();
        assert_eq!(wait(&mut detector, 1, 2, "b"), None);
        let deadlock = wait(&mut detector, 2, 1, "a").expect("a circle");
        assert_eq!(deadlock.lock_ts, 1);
        assert_eq!(deadlock.lock_key, "a");
        assert_eq!(deadlock.deadlock_key_hash, farmhash::fingerprint64(b"b"));
        assert!(deadlock.deadlock_key.is_empty());
        assert_eq!(chain(&deadlock), [(1, 2, &b"b"[..]), (2, 1, b"a")]);
        assert_eq!(deadlock.wait_chain[1].resource_group_tag, "tag 2");
        // A rejected request adds no edge.
        assert_eq!(wait(&mut detector, 3, 2, "c"), None);
        assert_eq!(wait(&mut detector, 1, 3, "d"), None);
    }

    #[test]
    fn long_wait_chain_starts_at_the_holder() {
        let mut detector = on_store_one();
        for (waiter, holder) in [(1, 9), (1, 2), (2, 8), (2, 3), (3, 4)] {
            let key = format!("{waiter}{holder}");
            assert_eq!(wait(&mut detector, waiter, holder, &key), None);
        }
        let deadlock = wait(&mut detector, 4, 1, "41").expect("a circle");
        let expected = [
            (1, 2, &b"12"[..]),
            (2, 3, b"23"),
            (3, 4, b"34"),
            (4, 1, b"41"),
        ];
        assert_eq!(chain(&deadlock), expected);
        assert_eq!(deadlock.deadlock_key_hash, farmhash::fingerprint64(b"34"));
    }

    #[test]
    fn finished_wait_cannot_cause_a_deadlock() {
        let mut detector = on_store_one();
        assert_eq!(wait(&mut detector, 1, 2, "a"), None);
        assert_eq!(wait(&mut detector, 1, 2, "b"), None);
        detector.forget(1, 2, &Key::encode(b"a"));
        let deadlock = wait(&mut detector, 2, 1, "c").expect("a circle");
        assert_eq!(chain(&deadlock), [(1, 2, &b"b"[..]), (2, 1, b"c")]);
        detector.forget(1, 2, &Key::encode(b"b"));
        assert_eq!(wait(&mut detector, 2, 1, "c"), None);
    }

    #[test]
    fn waiting_for_itself_is_no_deadlock() {
        let mut detector = on_store_one();
        assert_eq!(wait(&mut detector, 1, 1, "a"), None);
        assert_eq!(wait(&mut detector, 1, 2, "a"), None);
        assert_eq!(wait(&mut detector, 3, 1, "b"), None);
        let deadlock = wait(&mut detector, 2, 1, "a").expect("a circle");
        assert_eq!(chain(&deadlock), [(1, 2, &b"a"[..]), (2, 1, b"a")]);
    }

    #[test]
    fn a_leader_change_clears_the_waits_and_detection_needs_a_leader() {
        let mut detector = on_store_one();
        for next in [seat(2, 1), seat(2, 2)] {
            assert_eq!(wait(&mut detector, 1, 2, "a"), None);
            detector.move_to(next);
            assert_eq!(wait(&mut detector, 2, 1, "b"), None);
            detector.forget(2, 1, &Key::encode(b"b"));
        }
        detector.move_to(None);
        assert_eq!(wait(&mut detector, 1, 2, "a"), None);
        assert_eq!(wait(&mut detector, 2, 1, "b"), None);
    }

    /// The key hash of the edge that closes the cycle.
    fn refused_for(detector: &mut Detector, waiter: u64, holder: u64, key: &str) -> u64 {
        let deadlock = wait(detector, waiter, holder, key).expect("a circle");
        deadlock.deadlock_key_hash
    }

    #[test]
    fn test_detect_table() {
        let mut detector = on_store_one();
        let hash = |key: &str| farmhash::fingerprint64(key.as_bytes());
        let forget = |detector: &mut Detector, waiter, holder, key: &str| {
            detector.forget(waiter, holder, &Key::encode(key.as_bytes()));
        };
        assert_eq!(wait(&mut detector, 1, 2, "2"), None);
        assert_eq!(refused_for(&mut detector, 2, 1, "1"), hash("2"));
        assert_eq!(wait(&mut detector, 2, 3, "3"), None);
        assert_eq!(refused_for(&mut detector, 3, 1, "1"), hash("3"));
        forget(&mut detector, 2, 3, "3");
        // The cycle is broken. An edge for several keys stays until the last key is removed.
        for key in ["1", "2", "2"] {
            assert_eq!(wait(&mut detector, 3, 1, key), None);
        }
        assert_eq!(wait(&mut detector, 3, 2, "2"), None);
        forget(&mut detector, 3, 1, "1");
        assert_eq!(refused_for(&mut detector, 1, 3, "3"), hash("2"));
        forget(&mut detector, 3, 1, "2");
        assert_eq!(refused_for(&mut detector, 2, 3, "3"), hash("2"));
        forget(&mut detector, 3, 2, "2");
        assert_eq!(wait(&mut detector, 1, 3, "3"), None);
        // This edge does not exist.
        forget(&mut detector, 3, 1, "1");
    }

    /// Checks the deadlock that the last of these waits causes. Its chain must have all other edges
    /// of the cycle.
    fn check_chain(waits: &[(u64, u64)]) {
        let mut detector = on_store_one();
        let (&(waiter, holder), before) = waits.split_last().expect("some waits");
        for (waiter, holder) in before {
            let key = format!("k{waiter}{holder}");
            assert_eq!(wait(&mut detector, *waiter, *holder, &key), None);
        }
        let key = format!("k{waiter}{holder}");
        let deadlock = wait(&mut detector, waiter, holder, &key).expect("a circle");
        let mut at = holder;
        for entry in &deadlock.wait_chain {
            assert_eq!(entry.txn, at, "{waits:?}");
            at = entry.wait_for_txn;
            assert!(waits.contains(&(entry.txn, at)), "{waits:?}");
            assert_eq!(entry.key, format!("k{}{at}", entry.txn));
            assert_eq!(entry.key_hash, farmhash::fingerprint64(&entry.key));
            assert_eq!(entry.resource_group_tag, format!("tag {}", entry.txn));
        }
        // The chain ends with the rejected wait.
        assert_eq!(at, holder, "{waits:?}");
        let last = deadlock.wait_chain.last().expect("a wait");
        assert_eq!((last.txn, last.wait_for_txn), (waiter, holder));
    }

    #[test]
    fn test_deadlock_generating_wait_chain() {
        check_chain(&[(1, 2), (2, 1)]);
        check_chain(&[(1, 2), (2, 3), (3, 1)]);
        check_chain(&[(1, 2), (2, 3), (2, 4), (4, 1)]);
        let mut waits = [(1, 2), (1, 3), (2, 4), (3, 5), (2, 5), (5, 6), (6, 1)];
        check_chain(&waits);
        // All orders of the first six, by Heap's algorithm.
        let mut turns = [0; 6];
        let mut place = 1;
        while place < 6 {
            if turns[place] < place {
                let other = if place % 2 == 0 { 0 } else { turns[place] };
                waits.swap(other, place);
                check_chain(&waits);
                turns[place] += 1;
                place = 1;
            } else {
                turns[place] = 0;
                place += 1;
            }
        }
    }

    /// (client-go: `TestDeadlock`)
    #[test]
    fn deadlock() {
        let mut detector = on_store_one();
        let key = |key: &str| Key::encode(key.as_bytes());
        assert_eq!(wait(&mut detector, 1, 2, "100"), None);
        assert_eq!(wait(&mut detector, 2, 3, "200"), None);
        let leads_back = refused_for(&mut detector, 3, 1, "300");
        assert_eq!(leads_back, farmhash::fingerprint64(b"200"));
        detector.forget(2, 3, &key("200"));
        assert!(!detector.waits.contains_key(&2));

        // The cycle is broken. An edge has each key once.
        for (key, count) in [("300", 1), ("400", 2), ("400", 2)] {
            assert_eq!(wait(&mut detector, 3, 1, key), None);
            assert_eq!(detector.waits[&3][&1].keys.len(), count);
        }
        detector.forget(3, 1, &key("300"));
        assert_eq!(detector.waits[&3][&1].keys.len(), 1);
        detector.forget(3, 1, &key("400"));
        assert_eq!(Vec::from_iter(detector.waits.keys()), [&1]);
        // Edges do not expire here: they end with their waits.
        detector.forget(1, 2, &key("100"));
        assert!(detector.waits.is_empty());
    }
}
