//! Splits regions between the keys that an application uses. A test has too little data to fill a
//! second region, but in production any two of its keys can be on different stores.
//!
//! They split only while faults happen, since a split makes requests fail.

use std::collections::BTreeSet;

use bytes::Bytes;
use tikv_proto::kvrpcpb::ApiVersion;

use super::{Phase, SimState};
use crate::cluster::key;
use crate::sim::rng::{Ppm, SimRng};

/// The limit of these splits in a run. Half of them are left for keys that are not stored yet.
const SPLITS_MAX: usize = 16;

pub(crate) struct KeySplits {
    /// The probability that a key starts a region.
    probability: Ppm,
    rng: SimRng,
    /// The encoded keys for which that was drawn.
    seen: BTreeSet<Bytes>,
    splits: usize,
}

impl KeySplits {
    pub(crate) fn new(seed: u64, probability: Ppm) -> Self {
        KeySplits {
            probability,
            rng: SimRng::stream(seed, "key splits"),
            seen: BTreeSet::new(),
            splits: 0,
        }
    }
}

impl SimState {
    /// Splits at some of the keys that the test has prepared, which scans read without naming them.
    pub(super) fn split_at_stored_keys(&mut self) {
        if self.key_splits.probability > 0 {
            let regions = self.cluster.regions().ids();
            let keys = regions.flat_map(|region| self.keys_of(region)).collect();
            self.split_at_some(keys);
        }
    }

    /// Splits at some of the keys of a request, if they are new.
    pub(super) fn split_at_requested_keys(&mut self, mut keys: Vec<Bytes>, is_raw: bool) {
        if self.key_splits.probability == 0 || self.phase != Phase::Faults {
            return;
        }
        // API v2 encodes raw keys, too.
        if !is_raw || self.cluster.config().api_version == ApiVersion::V2 {
            keys.iter_mut().for_each(|key| *key = key::encode(key));
        }
        self.split_at_some(keys);
    }

    fn split_at_some(&mut self, mut encoded: Vec<Bytes>) {
        for _ in 0..encoded.len().min(SPLITS_MAX / 2) {
            let state = &mut self.key_splits;
            let key = encoded.swap_remove(state.rng.index(encoded.len()));
            if state.splits < SPLITS_MAX
                && state.seen.insert(key.clone())
                && state.rng.with_probability(state.probability)
            {
                self.split_and_move(key);
            }
        }
    }

    /// Starts a region at a key, and gives it a random leader.
    fn split_and_move(&mut self, key: Bytes) {
        let now_ms = self.now_ms();
        let region = self.cluster.regions().find(&key).map(|it| it.meta.id);
        let Some(region) = region.filter(|region| self.can_split(*region)) else {
            return;
        };
        let parts = self
            .cluster
            .split(now_ms, region, std::slice::from_ref(&key));
        if parts.len() < 2 {
            return;
        }
        self.key_splits.splits += 1;
        self.log(|| format!("r{region} splits at {key:?} into {parts:?}"));
        if let Some(right) = self.cluster.regions().find(&key) {
            let id = right.meta.id;
            let stores = self.other_candidates(right);
            if let Some(&store) = self.key_splits.rng.choose(&stores) {
                self.cluster.transfer_leader(now_ms, id, store);
            }
        }
        self.after_region_change(&parts);
    }
}
