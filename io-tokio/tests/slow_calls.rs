//! A slow call is reported while it still waits, once, with its region and store.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tikv::driver::{Event, ProtocolConfig};
use tikv::request::proto::kvrpcpb;
use tikv::{Timestamp, TransactionClient};
use tikv_mock::Failure;
use tikv_mock::network::Network;
use tikv_mock::server::GrpcCluster;
use tokio::time::timeout;

use crate::common::simulated::driver_on;
use crate::wrapper::Wrapper;

struct Setup {
    cluster: GrpcCluster,
    /// The reports of slow calls.
    slow: Arc<Mutex<Vec<Event>>>,
    client: TransactionClient,
    /// The only region and the only store.
    target: (Option<u64>, Option<u64>),
}

impl Setup {
    async fn new() -> Self {
        let network = Network::new();
        let cluster = GrpcCluster::builder().stores(1).network(&network);
        let cluster = cluster.start().await.unwrap();
        let slow = Arc::<Mutex<Vec<Event>>>::default();
        let reported = slow.clone();
        let driver = Wrapper::new(Arc::new(driver_on(&network))).with_seed(7);
        let driver = driver.on_report(move |event| {
            if matches!(event, Event::SlowCall { .. }) {
                reported.lock().unwrap().push(event.clone());
            }
        });
        let (pd, config) = (cluster.pd_endpoints(), ProtocolConfig::default());
        let client = TransactionClient::connect_on(Arc::new(driver), pd, config);
        let client = client.await.unwrap();
        client.snapshot().await.unwrap().get("k").await.unwrap();
        let store = cluster.stores().next().map(|(id, _)| id);
        let target = (Some(cluster.regions()[0]), store);
        Setup {
            cluster,
            slow,
            client,
            target,
        }
    }

    fn pause_store(&self, is_paused: bool) {
        match is_paused {
            true => self.cluster.pause_store(self.target.1.unwrap()),
            false => self.cluster.resume_store(self.target.1.unwrap()),
        }
    }

    /// Runs a call that is blocked until `release`. Checks that it is reported once, after about a
    /// second, and returns the report.
    async fn report_of<T>(
        &self,
        call: impl Future<Output = tikv::Result<T>>,
        release: impl FnOnce(),
    ) -> Event {
        let (mut call, ms) = (Box::pin(call), Duration::from_millis);
        let reported = || std::mem::take(&mut *self.slow.lock().unwrap());
        assert!(timeout(ms(990), &mut call).await.is_err());
        assert_eq!(reported(), []);
        assert!(timeout(ms(270), &mut call).await.is_err());
        let mut first = reported();
        assert_eq!(first.len(), 1, "{first:?}");
        assert!(timeout(ms(1000), &mut call).await.is_err());
        release();
        call.await.unwrap();
        assert_eq!(reported(), []);
        first.remove(0)
    }
}

/// The name of the call, and the region and store that it waits for.
fn awaited(report: &Event) -> (&'static str, (Option<u64>, Option<u64>)) {
    match report {
        Event::SlowCall {
            call,
            region,
            store,
            ..
        } => (call, (*region, *store)),
        other => panic!("{other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn calls_that_wait_for_a_paused_store_name_it() {
    let setup = Setup::new().await;
    let (client, resume) = (&setup.client, || setup.pause_store(false));
    let latest = client.snapshot_at(Timestamp::MAX);
    setup.pause_store(true);
    let report = setup.report_of(latest.get("k"), resume).await;
    assert_eq!(awaited(&report), ("get", setup.target));
    assert!(matches!(
        report,
        Event::SlowCall {
            attempts: 1,
            cause: None,
            ..
        }
    ));

    let txn = client.begin_pessimistic().await.unwrap();
    setup.pause_store(true);
    let report = setup.report_of(txn.put("k", "v"), resume).await;
    assert_eq!(awaited(&report), ("lock_keys", setup.target));

    setup.pause_store(true);
    let report = setup.report_of(txn.commit(), resume).await;
    assert_eq!(awaited(&report), ("commit", setup.target));

    // A unary call.
    let request = kvrpcpb::MvccGetByKeyRequest {
        key: "k".into(),
        ..Default::default()
    };
    setup.pause_store(true);
    let report = setup
        .report_of(client.send(request).to_key("k").into_future(), resume)
        .await;
    assert_eq!(awaited(&report), ("send", setup.target));
}

#[tokio::test(start_paused = true)]
async fn a_call_that_waits_for_pd_names_no_store() {
    let setup = Setup::new().await;
    setup.cluster.pause_pd(0, true);
    let resume = || setup.cluster.pause_pd(0, false);
    let report = setup
        .report_of(setup.client.current_timestamp(), resume)
        .await;
    assert_eq!(awaited(&report), ("timestamp", (None, None)));
}

#[tokio::test(start_paused = true)]
async fn a_call_that_becomes_slow_in_a_backoff_names_the_cause() {
    let setup = Setup::new().await;
    for _ in 0..2 {
        setup
            .cluster
            .cluster()
            .fail_next("k", Failure::ServerIsBusy);
    }
    let latest = setup.client.snapshot_at(Timestamp::MAX);
    let report = setup.report_of(latest.get("k"), || {}).await;
    assert_eq!(awaited(&report), ("get", setup.target));
    assert!(
        matches!(
            report,
            Event::SlowCall {
                attempts: 1,
                cause: Some(_),
                ..
            }
        ),
        "{report:?}"
    );
}
