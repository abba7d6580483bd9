//! A thread that is stopped inside the recorder delays no call of another thread.

use std::sync::{Mutex, mpsc};
use std::thread;
use std::time::Duration;

use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};
use tikv::TransactionClient;
use tikv::blocking::Wait;
use tikv_mock::server::GrpcCluster;

/// For each series that it gets, waits until another thread has made a call with new series.
struct WaitingRecorder {
    client: TransactionClient,
    waits: Mutex<usize>,
    /// The client would catch a panic of the recorder.
    failures: Mutex<Vec<String>>,
}

impl WaitingRecorder {
    fn wait_for_another_call(&self, key: &Key) {
        let mut waits = self.waits.lock().unwrap();
        *waits += 1;
        let client = self.client.with_request_source(format!("source{waits}"));
        drop(waits);
        let (sender, ended) = mpsc::channel();
        thread::spawn(move || sender.send(client.put("other", "v").wait()));
        let put = ended.recv_timeout(Duration::from_secs(20));
        if !matches!(put, Ok(Ok(_))) {
            self.failures
                .lock()
                .unwrap()
                .push(format!("{key}: {put:?}"));
        }
    }
}

impl Recorder for WaitingRecorder {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        self.wait_for_another_call(key);
        Counter::noop()
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        self.wait_for_another_call(key);
        Gauge::noop()
    }

    fn register_histogram(&self, key: &Key, _: &Metadata<'_>) -> Histogram {
        self.wait_for_another_call(key);
        Histogram::noop()
    }
}

#[test]
fn no_lock_of_the_calls_is_held_inside_the_recorder() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let cluster = runtime
        .block_on(GrpcCluster::builder().stores(1).start())
        .unwrap();
    let client = runtime
        .block_on(tikv::connect(cluster.pd_endpoints()))
        .unwrap();
    let recorder = WaitingRecorder {
        client: client.clone(),
        waits: Mutex::default(),
        failures: Mutex::default(),
    };
    metrics::with_local_recorder(&recorder, || {
        // The second time, the series are cached.
        for _ in 0..2 {
            client.get("k").wait().unwrap();
            client.put("k", "v").wait().unwrap();
        }
    });
    assert_eq!(*recorder.failures.lock().unwrap(), [""; 0]);
    assert!(*recorder.waits.lock().unwrap() > 10);
}
