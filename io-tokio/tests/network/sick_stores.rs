//! Stores that keep their connections, and are frozen, slow or busy. The workload `sick-server`
//! combines many more faults and callers.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use futures_util::future::join_all;
use tikv::driver::{Action, Event, Ticket, TokioDriver};
use tikv::{ReplicaRead, TransactionClient, TransactionOptions};
use tikv_mock::Failure;

use super::*;
use crate::wrapper::Wrapper;

const REGIONS: usize = 30;

/// Three stores and three members of PD, and a client that has used each region.
struct Stores {
    network: Network,
    cluster: GrpcCluster,
    client: TransactionClient,
    events: Arc<Mutex<Vec<Event>>>,
}

impl Stores {
    /// Store 1 leads all regions.
    async fn start() -> Self {
        Stores::start_with(|_| {}, |driver| driver).await
    }

    async fn start_with(
        change: impl FnOnce(&mut Config),
        wrap: impl FnOnce(Wrapper) -> Wrapper,
    ) -> Self {
        let network = Network::new();
        let builder = GrpcCluster::builder().network(&network).pd_members(3);
        let bounds = (1..REGIONS).map(|region| key(region, ""));
        let cluster = builder.regions(bounds).start().await.unwrap();
        for region in cluster.regions() {
            cluster.transfer_leader(region, 1);
        }
        let mut config = config_on(&network);
        change(&mut config);
        let events = Arc::new(Mutex::new(Vec::new()));
        let log = events.clone();
        let driver = Wrapper::new(Arc::new(TokioDriver::new(&config).unwrap()));
        let driver = wrap(driver.on_report(move |event| log.lock().unwrap().push(event.clone())));
        let client = TransactionClient::connect_on(
            Arc::new(driver),
            cluster.pd_endpoints(),
            Default::default(),
        );
        let client = client.await.unwrap().with_timeout(secs(30));
        for region in 0..REGIONS {
            client.put(key(region, "k"), "v").await.unwrap();
        }
        Stores {
            network,
            cluster,
            client,
            events,
        }
    }

    fn lead(&self, regions: impl IntoIterator<Item = usize>, store: u64) {
        let ids = self.cluster.regions();
        for region in regions {
            assert!(self.cluster.transfer_leader(ids[region], store));
        }
    }

    /// Runs a call, and makes store 2 the leader of region 0 after `delay`.
    async fn beside_election<T>(&self, delay: Duration, call: impl Future<Output = T>) -> T {
        let elect = async {
            sleep(delay).await;
            self.lead([0], 2);
        };
        tokio::join!(call, elect).0
    }

    fn fail(&self, rule: impl Fn(u64, &str) -> Option<Failure> + Send + Sync + 'static) {
        self.cluster
            .cluster()
            .on_request(move |it| rule(it.store?, it.command));
    }

    /// Records the stores that receive `command` for a key `k`. This excludes the client's probes.
    fn record(&self, command: &'static str) -> Arc<Mutex<Vec<u64>>> {
        let stores = Arc::new(Mutex::new(Vec::new()));
        let log = stores.clone();
        self.cluster.cluster().on_request(move |request| {
            let is_meant = request.command == command && request.keys()[0].ends_with(b"/k");
            log.lock()
                .unwrap()
                .extend(request.store.filter(|_| is_meant));
            None
        });
        stores
    }
}

fn key(region: usize, suffix: impl std::fmt::Display) -> String {
    format!("key/{region:02}/{suffix}")
}

fn millis(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}

#[tokio::test(start_paused = true)]
async fn requests_at_a_frozen_store_are_resent_soon_after_the_election() {
    for batch_size in [128, 0] {
        let stores = Stores::start_with(|it| it.grpc.max_batch_size = batch_size, |it| it).await;
        let client = &stores.client;
        let txn = client.begin_pessimistic().await.unwrap();
        let snapshot = client.snapshot().await.unwrap();
        stores.cluster.pause_store(1);
        let began = Instant::now();
        let calls = async {
            tokio::try_join!(
                client.get(key(0, "k")),
                client.put(key(0, "put"), "v"),
                txn.get_for_update(key(0, "lock")),
                snapshot.scan(key(0, "a")..key(0, "b")).into_vec(),
            )
        };
        stores.beside_election(secs(3), calls).await.unwrap();
        assert!(began.elapsed() < millis(4_200), "{:?}", began.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn one_failed_call_reroutes_all_regions_even_if_the_driver_does_not_sweep() {
    for is_dropped in [false, true] {
        // The wrapper keeps the responders of the requests that hang, so no sweep sees them.
        let hanging = Arc::new(AtomicBool::new(false));
        let hangs = hanging.clone();
        let hang = |driver: Wrapper| {
            driver.on_start(move |inner, action, reply| -> Ticket {
                match action {
                    Action::Send(rpc)
                        if hangs.load(Ordering::Relaxed)
                            && rpc.to.store_id() == Some(1)
                            && rpc.context.is_some() =>
                    {
                        let time = rpc.deadline.since(inner.now());
                        let address = rpc.to.address().clone();
                        tokio::spawn(async move {
                            sleep(time).await;
                            let error = tikv::driver::TransportError::Deadline {
                                address,
                                sent: true,
                            };
                            reply.complete(tikv::driver::Reply::response(Err(error)));
                        });
                        Wrapper::HANDLED
                    }
                    _ => inner.start(action, reply),
                }
            })
        };
        let stores = Stores::start_with(|_| {}, hang).await;
        hanging.store(true, Ordering::Relaxed);
        stores.lead(0..REGIONS, 2);
        let client = stores
            .client
            .with_timeout(if is_dropped { secs(30) } else { millis(99) });
        for region in 0..REGIONS {
            let read = tokio::time::timeout(millis(100), client.get(key(region, "k"))).await;
            assert_eq!(matches!(read, Ok(Ok(_))), region > 0, "{region}: {read:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_is_found_within_a_second_while_other_regions_hang() {
    let stores = Stores::start().await;
    stores.cluster.hang_writes(1, true);
    let write = |region| stores.client.put(key(region, "k"), "new");
    let began = Instant::now();
    tokio::select! {
        _ = join_all((1..REGIONS).map(write)) => panic!("their leader hangs"),
        written = stores.beside_election(secs(5), write(0)) => written.unwrap(),
    };
    assert!(began.elapsed() < secs(6), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_commit_that_both_stores_refuse_is_not_undetermined() {
    let stores = Stores::start().await;
    stores.fail(|store, command| match (store, command) {
        (1, "Prewrite") => Some(Failure::Delay(secs(2))),
        (_, "Prewrite") => Some(Failure::ServerIsBusy),
        _ => None,
    });
    let client = stores.client.with_timeout(secs(5));
    let written = stores.beside_election(millis(100), client.put(key(0, "k"), "new"));
    let error = written.await.unwrap_err();
    assert!(error.is_temporary() && !error.is_undetermined(), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_commit_that_only_the_new_leader_refuses_is_undetermined() {
    let stores = Stores::start().await;
    stores.cluster.drop_replies(1, 1);
    stores.fail(|store, command| {
        (store == 2 && command == "Prewrite").then_some(Failure::ServerIsBusy)
    });
    let client = stores.client.with_timeout(secs(5));
    let written = stores.beside_election(millis(100), client.put(key(0, "k"), "new"));
    assert!(written.await.unwrap_err().is_undetermined());
    assert_eq!(stores.cluster.cluster().get(key(0, "k")).unwrap(), "new");
}

#[tokio::test(start_paused = true)]
async fn a_commit_follows_a_leader_that_is_a_new_peer() {
    let stores = Stores::start().await;
    let new = stores.cluster.add_store().await.unwrap();
    let region = stores.cluster.regions()[0];
    stores.cluster.hang_writes(1, true);
    let voter = tikv::request::proto::metapb::PeerRole::Voter;
    stores
        .cluster
        .with(|it, now| it.add_peer(now, region, new, voter));
    stores.lead([0], new);
    let client = stores.client.with_timeout(secs(2));
    client.put(key(0, "k"), "new").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn checks_add_few_requests_if_all_stores_are_slow_or_busy() {
    for failure in [Failure::Delay(secs(2)), Failure::ServerIsBusy] {
        let stores = Stores::start().await;
        let count = Arc::new(Mutex::new(0));
        let counted = count.clone();
        stores.cluster.cluster().on_request(move |request| {
            let is_of_call = request.keys().iter().any(|key| key.ends_with(b"/k"));
            *counted.lock().unwrap() += u32::from(!is_of_call);
            request.store.map(|_| failure.clone())
        });
        let read = async |caller: usize| {
            loop {
                let _ = stores.client.get(key(caller % REGIONS, "k")).await;
            }
        };
        let load = tokio::time::timeout(secs(10), join_all((0..150).map(read)));
        assert!(load.await.is_err());
        // Only one store has leaders.
        let count = *count.lock().unwrap();
        assert!((10..=100).contains(&count), "{count}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_expensive_scan_stays_at_a_healthy_store() {
    let stores = Stores::start().await;
    let scans = Arc::new(Mutex::new(0));
    let counted = scans.clone();
    stores.fail(move |_, command| {
        *counted.lock().unwrap() += u32::from(command == "Scan");
        (command == "Scan").then_some(Failure::Delay(secs(5)))
    });
    let snapshot = stores
        .client
        .snapshot()
        .await
        .unwrap()
        .with_replica_read(ReplicaRead::Follower);
    let scan = snapshot.scan(key(0, "a")..key(0, "z")).into_vec();
    assert_eq!(
        stores.beside_election(secs(1), scan).await.unwrap().len(),
        1
    );
    assert_eq!(*scans.lock().unwrap(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_follower_is_avoided_and_reported_for_as_long_as_it_is_too_slow() {
    let stores = Stores::start().await;
    let client = stores.client.with_timeout(millis(150));
    let count_failures = async || {
        let mut failed = 0;
        for _ in 0..30 {
            let snapshot = client
                .snapshot()
                .await
                .unwrap()
                .with_replica_read(ReplicaRead::Follower);
            failed += usize::from(snapshot.get(key(0, "k")).await.is_err());
            sleep(secs(1)).await;
        }
        failed
    };
    stores.cluster.set_store_latency(2, millis(200));
    assert_eq!(count_failures().await, 1);
    stores.cluster.set_store_latency(2, Duration::ZERO);
    assert_eq!(count_failures().await, 0);
    let mut events = stores.events.lock().unwrap();
    events.retain(|event| !matches!(event, Event::Retry { .. }));
    assert!(
        matches!(&events[..], [Event::StoreAvoided { store: 2, reason, .. }, Event::StoreNoLongerAvoided { store: 2, .. }] if reason.contains("test read")),
        "{events:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn calls_that_time_out_do_not_cut_other_calls_off_from_a_slow_store() {
    for latency in [millis(1_200), secs(4)] {
        let stores = Stores::start().await;
        stores.cluster.set_store_latency(1, latency);
        for round in 0..3 {
            let hasty = stores.client.with_timeout(millis(500));
            hasty.get(key(0, "k")).await.unwrap_err();
            sleep(millis(1_100)).await;
            // Only the first health check has too short a timeout.
            let timeout = if round == 0 {
                latency * 3
            } else {
                latency + millis(100)
            };
            stores
                .client
                .with_timeout(timeout)
                .get(key(0, "k"))
                .await
                .unwrap();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_follows_the_hint_to_a_store_that_has_restarted() {
    for leads_after in [millis(150), secs(5)] {
        let stores = Stores::start().await;
        stores.lead(0..REGIONS, 2);
        stores.client.get(key(0, "k")).await.unwrap();
        stores.cluster.stop_store(1).await;
        stores.client.get(key(1, "k")).await.unwrap();
        sleep(secs(5)).await;
        stores.cluster.start_store(1).await.unwrap();
        sleep(leads_after).await;
        stores.lead([0], 1);
        let asked = stores.record("Get");
        stores.client.get(key(0, "k")).await.unwrap();
        assert_eq!(*asked.lock().unwrap(), [2, 1], "{leads_after:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_status_check_leaves_time_to_acquire_a_released_lock() {
    let stores = Stores::start().await;
    let client = &stores.client;
    stores.lead([1], 2);
    // After an abandoned lock, the client checks the holders of locks before it waits.
    stores
        .cluster
        .cluster()
        .leave_lock(key(0, "abandoned"), millis(1));
    sleep(secs(3)).await;
    let holder = client.begin_pessimistic().await.unwrap();
    for key in [key(1, "primary"), key(0, "abandoned"), key(0, "k")] {
        holder.put(key, "v").await.unwrap();
    }
    sleep(millis(600)).await;
    stores.cluster.set_store_latency(2, millis(600));
    let options = TransactionOptions::pessimistic().lock_timeout(millis(300));
    let waiter = client.begin_with(options).await.unwrap();
    let release = async {
        sleep(millis(50)).await;
        holder.rollback().await
    };
    tokio::try_join!(waiter.put(key(0, "k"), "new"), release).unwrap();
}

#[tokio::test(start_paused = true)]
async fn without_batching_only_one_call_fails_on_a_dead_connection() {
    for timeout in [millis(299), secs(30)] {
        let stores = Stores::start_with(|it| it.grpc.max_batch_size = 0, |it| it).await;
        let (_, address) = stores.cluster.stores().next().unwrap();
        stores.network.connections(address)[0].mute();
        let client = stores.client.with_timeout(timeout);
        for number in 0..10 {
            let read = tokio::time::timeout(millis(300), client.get(key(0, "k"))).await;
            assert_eq!(matches!(read, Ok(Ok(_))), number > 0, "{number}: {read:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_early_retry_does_not_lengthen_the_next_backoff() {
    for _ in 0..3 {
        let stores = Stores::start().await;
        let leader = &stores.cluster.pd_endpoints()[1];
        stores.cluster.set_pd_leader(Some(1));
        stores.network.refuse_connects(leader);
        stores.network.reset(leader);
        let start_leader = async {
            sleep(millis(50)).await;
            stores.network.heal(leader);
        };
        let client = stores.client.with_timeout(millis(550));
        tokio::join!(client.current_timestamp(), start_leader)
            .0
            .unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_commit_whose_resend_waits_for_a_lock_is_not_undetermined() {
    let stores = Stores::start().await;
    stores.cluster.cluster().leave_lock(key(0, "k"), secs(60));
    let txn = stores.client.with_timeout(secs(5)).begin().await.unwrap();
    txn.put(key(0, "k"), "new").await.unwrap();
    stores.cluster.set_store_latency(1, millis(1_500));
    stores.lead([0], 2);
    let error = txn.commit().await.unwrap_err();
    assert!(!error.is_undetermined(), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_commit_follows_its_keys_into_one_part_of_a_split_region() {
    for name in ["a", "z"] {
        let stores = Stores::start().await;
        stores.cluster.hang_writes(1, true);
        stores.cluster.cluster().split_at(key(0, "m"));
        stores.lead(0..2, 2);
        let client = stores.client.with_timeout(secs(2));
        client.put(key(0, name), "new").await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_distant_store_is_used_again_after_a_dropped_read() {
    // Until a store has served a replica read, the client can't distinguish distance from a fault.
    for (has_served, avoided_for) in [(true, secs(1)), (false, secs(400))] {
        let stores = Stores::start().await;
        stores.cluster.set_store_latency(1, millis(80));
        let read = async || {
            let snapshot = stores.client.snapshot().await.unwrap();
            snapshot
                .with_replica_read(ReplicaRead::PreferLeader)
                .get(key(0, "k"))
                .await
                .unwrap();
        };
        if has_served {
            read().await;
        }
        tokio::time::timeout(millis(60), read()).await.unwrap_err();
        sleep(avoided_for).await;
        let asked = stores.record("Get");
        read().await;
        assert_eq!(asked.lock().unwrap()[0], 1, "{has_served}");
    }
}

#[tokio::test(start_paused = true)]
async fn calls_with_short_timeouts_succeed_again_once_a_slow_leader_recovers() {
    // The latencies of the leader and of the followers, and the client's own timeout.
    for (leader_ms, others_ms, timeout_ms) in [(60, 60, 9_000), (1, 120, 9_000), (85, 18, 99)] {
        let stores = Stores::start().await;
        let client = stores.client.with_timeout(millis(timeout_ms));
        for (store, latency_ms) in [(1, 300), (2, others_ms), (3, others_ms)] {
            stores.cluster.set_store_latency(store, millis(latency_ms));
        }
        let mut failed = 0;
        for _ in 0..10 {
            let read = tokio::time::timeout(millis(100), client.get(key(0, "k"))).await;
            failed += usize::from(!matches!(read, Ok(Ok(_))));
            stores.cluster.set_store_latency(1, millis(leader_ms));
            sleep(secs(2)).await;
        }
        assert!(
            (1..=2).contains(&failed),
            "{leader_ms} {others_ms}: {failed}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_has_left_long_ago_does_not_make_its_store_slow() {
    let stores = Stores::start().await;
    stores.lead([1], 2);
    let cluster = stores.cluster.cluster();
    cluster.fail_next(key(0, "k"), Failure::Delay(secs(4)));
    stores.client.get(key(0, "k")).await.unwrap();

    // The check has found the other leader.
    let asked = stores.record("Get");
    stores.client.get(key(1, "k")).await.unwrap();
    assert_eq!(*asked.lock().unwrap(), [2]);
    let events = stores.events.lock().unwrap();
    assert!(matches!(events[..], [Event::SlowCall { .. }]), "{events:?}");
}

#[tokio::test(start_paused = true)]
async fn distant_followers_are_avoided_if_only_the_leader_is_fast_enough() {
    let stores = Stores::start().await;
    let client = stores.client.with_timeout(millis(100));
    stores.cluster.set_store_latency(2, millis(150));
    stores.cluster.set_store_latency(3, millis(150));
    let mut failed = 0;
    for _ in 0..30 {
        let snapshot = client.snapshot().await.unwrap();
        let read = snapshot.with_replica_read(ReplicaRead::Mixed);
        failed += usize::from(read.get(key(0, "k")).await.is_err());
        sleep(secs(1)).await;
    }
    assert_eq!(failed, 2);
}

#[tokio::test(start_paused = true)]
async fn a_stalled_get_that_is_not_polled_causes_no_checks_and_follows_the_leader_later() {
    for unpolled in [secs(1), secs(3), secs(60)] {
        let stores = Stores::start().await;
        let checks = Arc::new(Mutex::new(Vec::new()));
        let log = checks.clone();
        stores.cluster.cluster().on_request(move |request| {
            if ["Get", "BatchScanRegions"].contains(&request.command) {
                log.lock().unwrap().push(Instant::now());
            }
            let hangs = request.store == Some(1) && request.command == "Get";
            hangs.then_some(Failure::Delay(secs(600)))
        });
        let client = stores.client.with_timeout(secs(300));
        let mut get = Box::pin(client.get(key(0, "k")));
        assert!(tokio::time::timeout(secs(5), &mut get).await.is_err());
        let left_at = Instant::now();
        sleep(unpolled).await;
        let last_check = *checks.lock().unwrap().last().unwrap();
        assert!(last_check < left_at + secs(4), "{unpolled:?}");

        stores.lead([0], 2);
        let value = tokio::time::timeout(secs(1), get).await.unwrap();
        assert_eq!(value.unwrap().unwrap(), "v", "{unpolled:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_expensive_scan_does_not_drive_reads_from_a_distant_store() {
    for latency_ms in [40, 150, 400] {
        let stores = Stores::start().await;
        stores.cluster.set_store_latency(2, millis(latency_ms));
        stores.fail(|_, command| (command == "Scan").then_some(Failure::Delay(secs(3))));
        let snapshot = stores.client.snapshot().await.unwrap();
        let snapshot = snapshot.with_replica_read(ReplicaRead::Mixed);
        let snapshot = snapshot.with_stores([2]);
        let scan = snapshot.scan(key(0, "a")..key(0, "z")).into_vec();
        assert_eq!(scan.await.unwrap().len(), 1);

        let asked = stores.record("Get");
        snapshot.get(key(1, "k")).await.unwrap();
        assert_eq!(*asked.lock().unwrap(), [2], "{latency_ms}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_waits_only_briefly_for_the_check_of_a_suspected_store_at_any_distance() {
    for followers_ms in [1, 20, 100, 240, 400] {
        let stores = Stores::start().await;
        stores.cluster.set_store_latency(2, millis(followers_ms));
        stores.cluster.set_store_latency(3, millis(followers_ms));
        let cluster = stores.cluster.cluster();
        cluster.fail_next(key(0, "k"), Failure::Delay(secs(9)));
        let dropped = tokio::time::timeout(millis(100), stores.client.get(key(0, "k")));
        assert!(dropped.await.is_err());
        sleep(secs(2)).await;

        let began = Instant::now();
        stores.client.get(key(1, "k")).await.unwrap();
        let limit = millis((followers_ms + 10).min(260));
        let time = began.elapsed();
        assert!(time <= limit, "{followers_ms}: {time:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_hook_of_a_served_cluster_sees_region_lookups() {
    let stores = Stores::start().await;
    let lookups = Arc::new(Mutex::new(0));
    let counted = lookups.clone();
    stores.cluster.cluster().on_request(move |request| {
        *counted.lock().unwrap() += u32::from(request.command == "BatchScanRegions");
        None
    });
    let client = config_on(&stores.network).connect(stores.cluster.pd_endpoints());
    client.await.unwrap().get("k").await.unwrap();
    assert_eq!(*lookups.lock().unwrap(), 1);
}
