//! Names the server or lock that other work waits for, when a caller of that work times out.

use std::time::Duration;

use super::{Cluster, LookupKey};
use crate::base::{Error, Instant};
use crate::driver::awaited_tasks::AwaitedTasks;

/// A request that is in flight for this long is not just waiting for a lock, which TiKV limits to
/// a second by default.
pub(crate) const OVERDUE: Duration = Duration::from_millis(1_250);

impl Cluster {
    /// Sets the cause of `timeout` to the server or lock that the oldest of `tasks` waits for.
    pub(crate) fn explain(&self, timeout: Error, tasks: &AwaitedTasks, now: Instant) -> Error {
        let Some(task) = tasks.oldest() else {
            return timeout;
        };
        // An earlier failure of the task is the better cause, unless its request is overdue.
        let is_cause =
            |sent_at: Instant| task.last_cause.is_none() || now.since(sent_at) >= OVERDUE;
        let store = match task.awaited_request() {
            Some((store_id, sent_at)) if is_cause(sent_at) => self.stores.table.get(store_id),
            _ => None,
        };
        timeout.or_last(|| match (store, task.last_cause) {
            (Some(store), _) => store.timeout_error(),
            (None, Some(cause)) => *cause,
            (None, None) => self.pd.outage_cause(),
        })
    }

    /// The cause of a timeout without any response. It names the store of the key's leader, or PD
    /// if the region is not cached.
    pub(crate) fn no_response_at(&self, key: Option<LookupKey<'_>>) -> Error {
        match key.and_then(|key| self.regions.cached_at(key)) {
            Some(region) => region.leader_store().timeout_error(),
            None => self.pd.outage_cause(),
        }
    }
}
