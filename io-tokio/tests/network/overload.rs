//! Callers that time out during a long fault: a short run of the overload benchmark, and requests that are never sent.

#[path = "../../benches/overload/scenario.rs"]
mod scenario;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use scenario::Scenario;

use super::*;

#[tokio::test(start_paused = true)]
async fn a_lock_request_that_timed_out_in_the_queue_is_neither_sent_nor_rolled_back() {
    let setup = Setup::new().await;
    let client = setup.config().connect(&setup.pd).await.unwrap();
    let tunnel = tikv_mock::network::Link::default().set_up(secs(2));
    setup.network.set_link(&setup.store, tunnel);
    let requests = Arc::new(AtomicUsize::new(0));
    let counted = requests.clone();
    setup.cluster.cluster().on_request(move |it| {
        counted.fetch_add(
            it.command.starts_with("Pessimistic").into(),
            Ordering::SeqCst,
        );
        None
    });
    let client = client.with_timeout(Duration::from_millis(500));
    let txn = client.begin_pessimistic().await.unwrap();
    txn.put("k", "v").await.unwrap_err();
    drop(txn);
    sleep(secs(60)).await;
    assert_eq!(requests.load(Ordering::SeqCst), 0);
}

#[tokio::test(start_paused = true)]
async fn lookups_share_their_requests_while_pd_hangs() {
    let setup = Setup::new().await;
    let driver = tikv::driver::TokioDriver::new(&setup.config()).unwrap();
    let raw = RawClient::connect_on(Arc::new(driver.clone()), &setup.pd, Default::default());
    let raw = raw.await.unwrap();
    setup.cluster.pause_pd(0, true);
    raw.with_timeout(secs(10)).get("a").await.unwrap_err();
    // That lookup continues for a while without its caller.
    sleep(secs(60)).await;

    let idle = driver.stats().tasks;
    let gets = (0..100).map(|number| raw.get(format!("k{number}")));
    let resume = async {
        sleep(secs(1)).await;
        let added = driver.stats().tasks.saturating_sub(idle);
        setup.cluster.pause_pd(0, false);
        added
    };
    let (values, added) = tokio::join!(futures_util::future::try_join_all(gets), resume);
    values.unwrap();
    // Each request to PD has a task of the driver.
    assert!((1..=4).contains(&added), "{added}");
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow: `just slow` runs it"]
    fn tasks_and_memory_stay_flat_and_the_client_recovers() {
        for scenario in Scenario::ALL {
            let (name, report) = (scenario.name(), scenario.run(2, 2));
            let [first, second] = report.minutes[..] else {
                panic!("{:?}", report.minutes);
            };
            let is_flat =
                second.tasks <= first.tasks + 8 && second.heap_kib <= first.heap_kib + 128;
            assert!(is_flat, "{name}: {first:?}, then {second:?}");
            assert!(report.seconds_until_idle.unwrap() <= 60, "{name}");
            assert!(report.seconds_until_recovered.unwrap() <= 10, "{name}");
        }
    }
}
