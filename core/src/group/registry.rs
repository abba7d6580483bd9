//! The queues of a client. A queue exists only while calls use it.

use std::sync::Arc;

use foldhash::fast::FixedState;
use hashbrown::HashMap;

use super::queue::GroupQueue;
use super::rules::{GroupLimits, needs_queue};
use crate::base::invariants::expected;
use crate::base::{Key, Mutex};
use crate::call::SharedOptions;
use crate::routing::RegionVerId;

/// A region, if it is known, and the options of the calls. After a split, new calls get new queues.
type GroupQueueKey = (Option<RegionVerId>, SharedOptions);

/// The running calls of a client and its clones that have group commit on.
#[derive(Default)]
pub(crate) struct GroupRegistry(Mutex<HashMap<GroupQueueKey, RegistryEntry, FixedState>>);

#[derive(Default)]
struct RegistryEntry {
    /// The number of running calls, in the queue or alone.
    count: usize,
    /// The key of the last call that runs alone.
    last_key: Option<Key>,
    /// Created by the first call that does not run alone.
    queue: Option<Arc<Mutex<GroupQueue>>>,
}

impl GroupRegistry {
    /// Counts a call that writes `key` until the result is dropped.
    pub(crate) fn register(
        &self,
        queue_key: GroupQueueKey,
        key: &Key,
        limits: GroupLimits,
    ) -> RegisteredCall<'_> {
        let mut all = self.0.lock();
        let calls = all.entry(queue_key.clone()).or_default();
        if calls.queue.is_none() {
            let is_same_key = calls.last_key.as_ref() == Some(key);
            calls.last_key = Some(key.clone());
            if needs_queue(calls.count, is_same_key) {
                calls.queue = Some(Arc::new(Mutex::new(GroupQueue::new(limits))));
            }
        }
        calls.count += 1;
        RegisteredCall {
            queue: calls.queue.clone(),
            registry: self,
            queue_key,
        }
    }
}

/// One running call.
pub(crate) struct RegisteredCall<'a> {
    registry: &'a GroupRegistry,
    queue_key: GroupQueueKey,
    /// `None` if the call runs alone.
    pub(crate) queue: Option<Arc<Mutex<GroupQueue>>>,
}

impl RegisteredCall<'_> {
    pub(crate) fn has_region(&self) -> bool {
        let (region, _) = &self.queue_key;
        region.is_some()
    }
}

impl Drop for RegisteredCall<'_> {
    fn drop(&mut self) {
        let mut all = self.registry.0.lock();
        let entry = all.get_mut(&self.queue_key);
        if let Some(calls) = expected(entry, "an entry stays while it has calls") {
            calls.count -= 1;
            if calls.count == 0 {
                all.remove(&self.queue_key);
            }
        }
    }
}
