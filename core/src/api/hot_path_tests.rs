//! What calls to a cached region may cost. A change that needs more must say why.

use std::future::poll_fn;
use std::sync::{Arc, Weak};

use allocation_counter::measure;
use futures_util::TryFutureExt;
use futures_util::future::BoxFuture;

use super::{Transaction, TransactionClient, TransactionOptions};
use crate::base::boxed::boxed;
use crate::base::config::ProtocolConfig;
use crate::base::error::Result;
use crate::base::per_thread::set_slot;
use crate::base::sync::counted::locks_taken;
use crate::base::time::Timestamp;
use crate::driver::test_driver::TestDriver;
use crate::driver::{Action, Driver, Instant, Responder, Task, Ticket};
use crate::txn::snapshot::ValueRequest;

/// One of them is the decoded response of this driver, which has no network.
const ALLOCATIONS_MAX: u64 = 5;
const LOCKS_MAX: usize = 6;
/// It is a part of its caller's future, and a batch keeps many.
const FUTURE_BYTES_MAX: usize = 2048;

#[test]
fn a_cached_point_get_stays_below_its_ceilings() {
    let driver = TestDriver::with_one_region();
    let on: Arc<dyn Driver> = driver.clone();
    let connecting = TransactionClient::connect_on(on, "pd:1", ProtocolConfig::default());
    let client = driver.block_on(connecting).unwrap();
    // One that remembers what it has read, and one that can't.
    let snapshot = driver.block_on(client.snapshot()).unwrap();
    for snapshot in [snapshot.clone(), client.snapshot_at(Timestamp::MAX)] {
        let version = snapshot.timestamp();
        // The first read loads the region.
        driver.block_on(snapshot.get("a")).unwrap();
        // The driver polls background work beside each call.
        drop(driver.take_tasks());
        let mut locks = 0;
        let memory = measure(|| {
            locks = locks_taken(0, || {
                let value = driver.block_on(snapshot.get("k")).unwrap();
                assert_eq!(value.as_deref(), Some(&b"value"[..]));
            })
            .all;
        });
        let allocations = memory.count_total;
        assert!(allocations <= ALLOCATIONS_MAX, "{version}: {allocations}");
        assert!(locks <= LOCKS_MAX, "{version}: {locks}");
    }
    let bytes = size_of_val(&snapshot.get_key("k".into(), ValueRequest::Value));
    assert!(bytes <= FUTURE_BYTES_MAX, "{bytes}");
}

/// Counts in the core, with default options. Threads still share the reference count of the region. Timestamps come
/// in order from one queue, so callers also share the newest one and the address of its server. A commit holds the
/// driver while its task is polled.
#[test]
fn calls_write_little_memory_that_threads_share() {
    type Act = fn(&TransactionClient, Timestamp) -> BoxFuture<'_, Result<()>>;
    let get: Act =
        |client, at| boxed(async move { client.snapshot_at(at).get("k").await.map(drop) });
    let batch_get: Act = |client, at| {
        boxed(async move { client.snapshot_at(at).batch_get(["a", "b"]).await.map(drop) })
    };
    let scan: Act = |client, at| boxed(client.snapshot_at(at).scan("a".."z").count().map_ok(drop));
    let timestamp: Act = |client, _| boxed(client.current_timestamp().map_ok(drop));
    let transaction: Act = |client, _| {
        let options = TransactionOptions::optimistic()
            .async_commit(false)
            .one_pc(false);
        boxed(client.transact_with(options, async |txn: Transaction| txn.put("k", "1").await))
    };
    let counted = [get, batch_get, scan, timestamp, transaction].map(|act| {
        let driver = Arc::new(Sampler {
            inner: TestDriver::with_one_region(),
            samples: Arc::default(),
        });
        let connecting =
            TransactionClient::connect_on(driver.clone(), "pd:1", ProtocolConfig::default());
        let client = driver.inner.block_on(connecting).unwrap();
        let version = driver.inner.block_on(client.current_timestamp()).unwrap();
        driver.inner.block_on(get(&client, version)).unwrap();
        let run = |thread| {
            set_slot(thread);
            locks_taken(thread, || {
                driver.inner.block_on(act(&client, version)).unwrap()
            })
        };
        // Creates the copies of both threads.
        for thread in [0, 1, 0, 1] {
            run(thread);
        }
        drop(driver.inner.take_tasks());
        driver.watch(&client);
        let locks = run(0).shared;
        (locks, driver.sample())
    });
    assert_eq!(
        counted,
        [(0, 2), (0, 2), (0, 2), (1, 2), (2, 18)],
        "locks, and changes of reference counts"
    );
}

/// Reads the reference counts of a client whenever the driver is used or a task was polled. It misses a clone that
/// is dropped before the next sample.
struct Sampler {
    inner: Arc<TestDriver>,
    samples: Arc<std::sync::Mutex<Samples>>,
}

#[derive(Default)]
struct Samples {
    /// Each with its last count.
    watched: Vec<(Weak<dyn Send + Sync>, usize)>,
    /// PD's address, which is no sized type.
    url: Option<(Weak<str>, usize)>,
    changes: usize,
}

impl Sampler {
    fn watch(self: &Arc<Self>, client: &TransactionClient) {
        let (shared, cluster) = (client.shared(), &client.shared().cluster);
        let region = cluster.regions.cached(&"k".into()).unwrap();
        let all: [Arc<dyn Send + Sync>; 14] = [
            self.clone(),
            shared.clone(),
            shared.resolver.clone(),
            shared.safe_point.clone(),
            cluster.clone(),
            cluster.call_options.clone(),
            cluster.call_options.config.clone(),
            cluster.pd.clone(),
            cluster.oracle.clone(),
            cluster.regions.clone(),
            cluster.background.clone(),
            region.peers()[0].store.clone(),
            region.peers()[0].store.endpoint().unwrap(),
            region,
        ];
        let all = all.map(|value| Arc::downgrade(&value));
        self.samples.lock().unwrap().watched = all.map(|weak| (weak.clone(), 0)).into();
        self.sample();
        self.samples.lock().unwrap().changes = 0;
    }

    fn sample(&self) -> usize {
        self.samples.lock().unwrap().take()
    }
}

impl Samples {
    /// Reads the counts, and returns by how much they have changed in all.
    fn take(&mut self) -> usize {
        let counts = self
            .watched
            .iter_mut()
            .map(|(weak, last)| (weak.strong_count() + weak.weak_count(), last));
        let url = self
            .url
            .iter_mut()
            .map(|(weak, last)| (weak.strong_count(), last));
        for (count, last) in counts.chain(url) {
            self.changes += count.abs_diff(std::mem::replace(last, count));
        }
        self.changes
    }
}

impl Driver for Sampler {
    fn start(&self, action: Action<'_>, reply: Responder) -> Ticket {
        if let Action::Timestamp(request) = action {
            let url = &mut self.samples.lock().unwrap().url;
            url.get_or_insert((Arc::downgrade(&request.url), 0));
        }
        self.sample();
        self.inner.start(action, reply)
    }

    fn cancel(&self, _: Ticket) {}

    fn spawn(&self, mut task: Task) {
        let samples = self.samples.clone();
        self.inner.spawn(boxed(poll_fn(move |cx| {
            let polled = task.as_mut().poll(cx);
            samples.lock().unwrap().take();
            polled
        })));
    }

    fn now(&self) -> Instant {
        self.sample();
        self.inner.now()
    }

    fn seed(&self) -> u64 {
        self.inner.seed()
    }
}
