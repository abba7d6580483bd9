//! Divides the connections to one store among several pools, so that threads do not all take the
//! same lock.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tikv_core::driver::SlowCallWatch;

use super::pool::Pool;
use crate::config::GrpcConfig;
use crate::telemetry::stats::IoStats;

/// While one connection of a pool is stalled or broken, its requests use another.
const CONNECTIONS_MIN: usize = 2;

/// The pools of one store. There is at least one.
#[derive(Debug)]
pub(crate) struct Shards(Box<[Arc<Pool>]>);

impl Shards {
    /// Creates the pools for `workers` worker threads. `make` receives the indexes of each pool's
    /// connections.
    pub(crate) fn new(
        config: &GrpcConfig,
        workers: usize,
        mut make: impl FnMut(Range<usize>) -> Arc<Pool>,
    ) -> Self {
        let mut end = 0;
        let pools = sizes(config, workers).map(|size| {
            end += size;
            make(end - size..end)
        });
        Shards(pools.collect())
    }

    pub(crate) fn single(pool: Arc<Pool>) -> Self {
        Shards([pool].into())
    }

    /// The pool of the calling thread.
    pub(crate) fn local(&self) -> &Arc<Pool> {
        &self.0[thread_index(self.0.len())]
    }

    pub(crate) fn find(&self, id: u64) -> Option<&Arc<Pool>> {
        self.0.iter().find(|pool| pool.id() == id)
    }

    pub(crate) fn reconnect(&self) {
        self.0.iter().for_each(Pool::reconnect);
    }

    pub(crate) fn close(&self) {
        self.0.iter().for_each(|pool| pool.close());
    }

    pub(crate) fn add_watches(&self, watches: &mut Vec<SlowCallWatch>) {
        self.0.iter().for_each(|pool| pool.add_watches(watches));
    }

    #[cfg(feature = "metrics")]
    pub(crate) fn record_connections(&self) {
        self.0.iter().for_each(|pool| pool.record_connections());
    }

    pub(crate) fn add_stats(&self, stats: &mut IoStats) {
        let mut is_connected = false;
        for pool in &self.0 {
            is_connected |= pool.add_stats(stats);
        }
        stats.stores += usize::from(is_connected);
    }
}

/// The number of connections of each pool.
fn sizes(config: &GrpcConfig, workers: usize) -> impl Iterator<Item = usize> {
    let pools = match config.max_in_flight {
        // Requests that wait for the limit are served by priority, which needs one queue.
        Some(_) => 1,
        None => workers.min(config.connections / CONNECTIONS_MIN).max(1),
    };
    (0..pools).map(move |pool| (config.connections + pool) / pools)
}

/// The index of the calling thread's pool. Threads are numbered for the whole process, so beside
/// other runtimes the workers may be spread unevenly.
fn thread_index(count: usize) -> usize {
    // Threads that run tasks are numbered separately, so that the main thread leaves no gap among
    // them.
    static WORKERS: AtomicUsize = AtomicUsize::new(0);
    static OTHERS: AtomicUsize = AtomicUsize::new(0);
    thread_local! {
        static THREAD: usize = match tokio::task::try_id() {
            Some(_) => WORKERS.fetch_add(1, Ordering::Relaxed),
            None => OTHERS.fetch_add(1, Ordering::Relaxed),
        };
    }
    THREAD.with(|thread| thread % count)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_are_divided_among_workers() {
        for (connections, max_in_flight, workers, expected) in [
            (1, None, 8, &[1][..]),
            (3, None, 8, &[3]),
            (4, None, 1, &[4]),
            (4, None, 8, &[2, 2]),
            (4, Some(100), 8, &[4]),
            (7, None, 8, &[2, 2, 3]),
            (16, None, 3, &[5, 5, 6]),
        ] {
            let config = GrpcConfig {
                connections,
                max_in_flight,
                ..GrpcConfig::default()
            };
            assert_eq!(sizes(&config, workers).collect::<Vec<_>>(), expected);
        }
    }
}
