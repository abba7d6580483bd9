//! The requests and connections of a client that makes no calls.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use tikv::{Connector, ResourceGroup};

use super::*;

/// Counts events by their name.
#[derive(Clone, Default)]
struct Counts(Arc<Mutex<BTreeMap<String, usize>>>);

impl Counts {
    fn add(&self, name: &str) {
        *self.0.lock().unwrap().entry(name.into()).or_default() += 1;
    }

    /// Waits ten minutes, and returns the counts of the following ten minutes.
    async fn later(&self) -> BTreeMap<String, usize> {
        sleep(secs(605)).await;
        self.0.lock().unwrap().clear();
        sleep(secs(600)).await;
        self.0.lock().unwrap().clone()
    }
}

/// A client in a keyspace and a resource group that has made a call, and its attempts to connect.
async fn used_client(setup: &Setup) -> (RawClient, Counts) {
    let (network, attempts) = (setup.network.clone(), Counts::default());
    let counts = attempts.clone();
    let mut config = Config::default().with_connector(Connector::new(move |to| {
        counts.add(to.address());
        network.connect(to.address(), Some(to.user_timeout()))
    }));
    config.keyspace = Some("shop".into());
    let raw = config.connect_raw(&setup.pd).await.unwrap();
    let group = ResourceGroup::new("batch", 1_000);
    raw.pd().put_resource_group(group).await.unwrap();
    let raw = raw.with_resource_group("batch").with_timeout(secs(3));
    raw.put("k", "v").await.unwrap();
    (raw, attempts)
}

#[tokio::test(start_paused = true)]
async fn an_idle_client_sends_pd_three_requests_a_minute() {
    let setup = Setup::with(with_shop()).await;
    let (_raw, _) = used_client(&setup).await;
    let requests = Counts::default();
    let counts = requests.clone();
    setup.cluster.cluster().on_request(move |request| {
        counts.add(request.command);
        None
    });
    let requests = requests.later().await;
    let names = ["GetAllKeyspaces", "GetAllStores", "GetMembers"];
    assert!(requests.keys().eq(names), "{requests:?}");
    assert!(requests.values().all(|count| *count <= 10), "{requests:?}");
}

#[tokio::test(start_paused = true)]
async fn an_idle_client_seldom_connects_to_servers_that_are_down() {
    // Up to five attempts overlap while a server does not respond.
    for (hangs, store_max, pd_max) in [(false, 12, 45), (true, 60, 130)] {
        let setup = Setup::with(with_shop()).await;
        let (raw, attempts) = used_client(&setup).await;
        let members = setup.cluster.pd_endpoints();
        for address in members.iter().chain([&setup.store]) {
            let address = address.trim_start_matches("http://");
            match hangs {
                true => setup.network.partition(address),
                false => setup.network.refuse_connects(address),
            }
            setup.network.reset(address);
        }
        raw.get("k").await.unwrap_err();
        let attempts = attempts.later().await;
        assert!(
            (1..=store_max).contains(&attempts[&setup.store]),
            "{attempts:?}"
        );
        assert!(attempts.values().all(|it| *it <= pd_max), "{attempts:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_first_call_after_a_long_outage_finds_the_store() {
    for retries in [true, false] {
        let setup = Setup::new().await;
        let raw = setup.raw(setup.config()).await.with_timeout(secs(1));
        for outage in [600, 617, 643] {
            setup.cluster.stop_store(1).await;
            raw.get("k").await.unwrap_err();
            sleep(secs(outage)).await;
            setup.cluster.start_store(1).await.unwrap();
            sleep(secs(3)).await;
            raw.with_retries(retries).get("k").await.unwrap();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_first_call_after_a_long_outage_finds_a_store_that_has_moved() {
    for retries in [true, false] {
        let setup = Setup::new().await;
        setup.network.alias("old:20160", &setup.store);
        setup.network.alias("new:20160", &setup.store);
        setup.cluster.advertise_store(1, "old:20160");
        let raw = setup.raw(setup.config()).await.with_timeout(secs(1));
        setup.network.refuse_connects("old:20160");
        setup.network.reset("old:20160");
        raw.get("k").await.unwrap_err();
        sleep(secs(605)).await;
        setup.cluster.advertise_store(1, "new:20160");
        sleep(secs(11)).await;
        raw.with_retries(retries).get("k").await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn an_idle_client_uses_the_features_of_stores_without_pd() {
    for hangs in [false, true] {
        let setup = Setup::with(GrpcCluster::builder().pd_members(1)).await;
        let raw = setup.raw(setup.config()).await;
        let raw = raw.with_atomic().with_timeout(secs(1));
        raw.put("lock", "mine").await.unwrap();
        sleep(secs(150)).await;
        match hangs {
            true => setup.network.partition(&setup.pd),
            false => setup.cluster.stop_pd().await,
        }
        raw.compare_and_delete("lock", "mine").await.unwrap();
        assert_eq!(raw.get("lock").await, Ok(None));
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_with_a_short_timeout_does_not_hide_an_older_store() {
    let setup = Setup::new().await;
    let raw = setup.raw(setup.config()).await.with_atomic();
    raw.put("lock", "mine").await.unwrap();
    sleep(secs(150)).await;
    let (cluster, older) = (&setup.cluster, "8.5.7".try_into().unwrap());
    assert!(cluster.with(|state, _| state.set_store_version(1, older)));
    let link = tikv_mock::network::Link::default().latency(secs(1) / 50);
    setup.network.set_link(&setup.pd, link);
    let hurried = raw.with_timeout(secs(1) / 100);
    hurried.compare_and_delete("a", "b").await.unwrap_err();
    let error = raw.compare_and_delete("lock", "mine").await.unwrap_err();
    assert!(matches!(error, tikv::Error::Unsupported(_)), "{error}");
}

#[tokio::test(start_paused = true)]
async fn calls_with_short_timeouts_share_one_wait_for_a_silent_pd() {
    let setup = Setup::with(GrpcCluster::builder().pd_members(1)).await;
    let raw = setup.raw(setup.config()).await.with_atomic();
    sleep(secs(150)).await;
    setup.network.partition(&setup.pd);
    let hurried = raw.with_timeout(secs(1) / 5);
    let error = hurried.compare_and_delete("a", "b").await.unwrap_err();
    for _ in 0..30 {
        sleep(secs(5)).await;
        hurried.compare_and_delete("a", "b").await.unwrap();
    }
    assert!(error.to_string().contains("PD"), "{error}");
}
