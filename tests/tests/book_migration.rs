//! The programs of the book's pages on moving from `tikv-client` and from client-go.

use std::sync::Arc;
use std::time::Duration;

use tikv::driver::{
    Action, Driver, Endpoint, Event, Instant, Measure, ProtocolConfig, Responder, Span, Task,
    Ticket, TraceCategories,
};
use tikv::request::Command;
use tikv::{
    Config, Connector, Error, KeyRange, ReplicaRead, Result, TransactionClient, TransactionOptions,
};
use tikv_mock::network::Network;
use tikv_mock::server::GrpcCluster;
use tikv_mock::sim::Simulation;
use tikv_mock::{Cluster, Failure};
use tikv_tests::kit::fail;

/// In virtual time, because a round of GC takes 100 s.
#[tokio::test(start_paused = true)]
async fn the_example_for_users_of_tikv_client_runs() -> Result<()> {
    let network = Network::new();
    let servers = GrpcCluster::builder().network(&network).start().await;
    let servers = servers.expect("the network has free addresses");
    let connector = Connector::new(move |to| network.connect(to.address(), None));
    let config = Config::default().with_connector(connector);
    let client = config.connect(servers.pd_endpoints()).await?;
    let raw = Cluster::builder().raw_ttl().start().raw_client().await?;
    // ANCHOR: tikv_client
    let txn = client.begin_pessimistic().await?;
    txn.batch_put([("a", "1"), ("b", "2")]).await?; // batch_mutate
    txn.insert("c", "3").await?;
    assert_eq!(txn.get_for_update("d").await?, None);
    let committed = txn.commit().await?.commit_ts.expect("it has written");

    let snapshot = client.snapshot_at(committed); // snapshot(timestamp, options)
    let keys = snapshot.scan("a"..).reverse().keys_only(); // scan_keys_reverse
    assert_eq!(keys.limit(2).count().await?, 2);
    // One result for each key, in their order.
    assert_eq!(
        snapshot.batch_get(["d", "a"]).await?,
        [None, Some("1".into())]
    );

    client.locks().resolve(..).await?; // cleanup_locks
    client.gc().run(Duration::from_secs(600)).await?; // gc(safepoint)

    let raw = raw.with_atomic(); // with_atomic_for_cas
    raw.put_with_ttl("k", "1", Duration::from_secs(60)).await?;
    assert!(raw.ttl("k").await?.is_some()); // get_key_ttl_secs
    assert!(raw.compare_and_swap("k", Some("1"), "2").await?.swapped);
    // ANCHOR_END: tikv_client
    Ok(())
}

#[tokio::test]
async fn the_example_for_users_of_client_go_runs() -> Result<()> {
    let client = Cluster::start().client().await?;
    // ANCHOR: client_go
    let client = client.with_timeout(Duration::from_secs(30)); // context.WithTimeout
    client.regions().split_at(["user/5"]).await?; // SplitRegions

    let options = TransactionOptions::pessimistic().one_pc(false); // SetPessimistic, SetEnable1PC
    let txn = client.begin_with(options).await?;
    let statement = txn.fair_locking()?; // StartAggressiveLocking
    txn.lock_keys(["user/1"]).no_wait().await?; // LockKeys with LockNoWait
    statement.finish().await?; // DoneAggressiveLocking
    txn.insert("user/1", "ann").await?; // SetWithFlags with SetPresumeKeyNotExists
    let savepoint = txn.savepoint(); // Checkpoint
    txn.put("user/7", "bob").await?; // LockKeys and Set
    txn.rollback_to(savepoint)?; // RevertToCheckpoint
    txn.commit().await?;

    let snapshot = client.snapshot().await?; // CurrentTimestamp and GetSnapshot
    let snapshot = snapshot.with_replica_read(ReplicaRead::Mixed); // SetReplicaRead
    assert_eq!(snapshot.get("user/7").await?, None); // ErrNotExist
    let rows = snapshot.scan(KeyRange::prefix("user/")); // Iter
    assert_eq!(rows.count().await?, 1);
    // ANCHOR_END: client_go
    Ok(())
}

// ANCHOR: rewriter
struct Rewriter {
    inner: Arc<dyn Driver>,
    rewrite: fn(&Command) -> Option<Command>,
}

#[deny(clippy::missing_trait_methods)] // A default method would not be forwarded.
#[rustfmt::skip]
impl Driver for Rewriter {
    fn start(&self, action: Action<'_>, reply: Responder) -> Ticket {
        if let Action::Send(mut rpc) = action && let Some(changed) = (self.rewrite)(rpc.command) {
            rpc.command = &changed;
            return self.inner.start(Action::Send(rpc), reply);
        }
        self.inner.start(action, reply)
    }

    fn cancel(&self, ticket: Ticket) { self.inner.cancel(ticket) }
    fn withdraw(&self, ticket: Ticket) -> bool { self.inner.withdraw(ticket) }
    fn spawn(&self, task: Task) { self.inner.spawn(task) }
    fn now(&self) -> Instant { self.inner.now() }
    fn seed(&self) -> u64 { self.inner.seed() }
    fn spaces_timestamps(&self) -> bool { self.inner.spaces_timestamps() }
    fn reconnect(&self, store: &Endpoint) { self.inner.reconnect(store) }
    fn report(&self, event: &Event) { self.inner.report(event) }
    fn span(&self, call: &'static str) -> Option<Arc<dyn Span>> { self.inner.span(call) }
    fn traces(&self) -> TraceCategories { self.inner.traces() }
    fn measures(&self) -> bool { self.inner.measures() }
    fn measure(&self, measure: &Measure<'_>) { self.inner.measure(measure) }
}
// ANCHOR_END: rewriter

#[tokio::test]
async fn a_wrapped_driver_changes_requests() -> Result<()> {
    let cluster = Cluster::start();
    let (client, pd) = (cluster.client().await?, cluster.pd_endpoints());
    let config = ProtocolConfig::default();
    client.put("k", "value").await?;
    // ANCHOR: rewrite
    let rewrite = |command: &Command| {
        let Command::Scan(scan) = command else {
            return None;
        };
        let mut scan = scan.clone();
        scan.key_only = true;
        Some(Command::Scan(scan))
    };
    let inner = client.driver();
    let driver = Arc::new(Rewriter { inner, rewrite });
    let changed = TransactionClient::connect_on(driver, pd, config).await?;
    // ANCHOR_END: rewrite
    for (client, value) in [(client, "value"), (changed, "")] {
        let rows = client.snapshot().await?.scan(..).into_vec().await?;
        assert_eq!(rows, [tikv::KvPair::new("k", value)]);
        assert_eq!(client.get("k").await?, Some("value".into()));
    }
    Ok(())
}

// ANCHOR: together
async fn copy(client: &TransactionClient, limit: Duration) -> Result<()> {
    let clock = client.runtime();
    let deadline = clock.now() + limit;
    let bounded = || client.with_timeout(deadline.since(clock.now()));

    let value = bounded().get("from").await?;
    bounded().put("to", value.unwrap_or_default()).await?;
    Ok(())
}
// ANCHOR_END: together

#[test]
fn several_calls_share_a_deadline() {
    const SECOND: Duration = Duration::from_secs(1);
    Simulation::seed(1).start_without_faults().run(async |sim| {
        let client = sim.client().await?;
        client.put("from", "1").await?;
        copy(&client, 60 * SECOND).await?;
        assert_eq!(client.get("to").await?, Some("1".into()));

        // Each call alone would end in time.
        fail(&sim, "Get", Failure::Delay(6 * SECOND));
        fail(&sim, "Prewrite", Failure::Delay(6 * SECOND));
        let began = sim.now();
        let error = copy(&client, 10 * SECOND).await.unwrap_err();
        assert!(error.is_undetermined(), "{error}");
        assert_eq!(sim.now() - began, 10 * SECOND);
        let late = copy(&client, Duration::ZERO).await;
        assert!(matches!(late, Err(Error::DeadlineExceeded(_))), "{late:?}");
        Ok(())
    });
}

#[test]
fn a_second_client_has_other_options() {
    Simulation::seed(1).start_without_faults().run(async |sim| {
        let (client, pd) = (sim.client().await?, sim.pd_endpoints());
        let config = ProtocolConfig::default();
        // ANCHOR: other_options
        let mut config = config.clone();
        config.oracle.low_resolution_interval = Duration::from_secs(60);
        let other = TransactionClient::connect_on(client.driver(), pd, config).await?;
        // ANCHOR_END: other_options
        for (client, is_cached) in [(client, false), (other, true)] {
            let first = client.oracle().low_resolution().await?;
            sim.sleep(Duration::from_secs(20)).await;
            let second = client.oracle().low_resolution().await?;
            assert_eq!(first == second, is_cached);
        }
        Ok(())
    });
}
