//! One function of an application, unchanged, on every cluster there is.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tikv::{Config, Connector, Error, Result, TransactionClient};
use tikv_mock::network::Network;
use tikv_mock::server::GrpcCluster;
use tikv_mock::{Cluster, Failure, Simulation};
use tikv_tests::kit::add_rule;

/// Sells seats until none is left; how many were sold.
async fn sell_out(client: &TransactionClient) -> Result<u32> {
    let seats = ["hall/1", "hall/2", "hall/3"];
    let txn = client.begin().await?;
    for seat in seats {
        txn.put(seat, "free").await?;
    }
    txn.commit().await?;
    let mut sold = 0;
    for seat in seats {
        let is_free = client
            .transact(async |txn| {
                let is_free = txn.get_for_update(seat).await?.as_deref() == Some(b"free");
                txn.put(seat, "sold").await?;
                Ok::<_, Error>(is_free)
            })
            .await?;
        sold += u32::from(is_free);
    }
    Ok(sold)
}

/// Whatever happens to a cluster, the application sells each seat once. The same helper for every cluster.
async fn sell_out_in_trouble(tikv: &Cluster, client: &TransactionClient) -> Result<()> {
    tikv.split_at("hall/2");
    assert_eq!(sell_out(client).await?, 3);
    for failure in [
        Failure::ServerIsBusy,
        Failure::NotLeader,
        Failure::RegionNotFound,
        Failure::StaleCommand,
        Failure::DiskFull,
        Failure::Crash,
        Failure::Delay(Duration::from_millis(5)),
    ] {
        tikv.fail_next("hall/1", failure.clone());
        tikv.fail_next("hall/3", failure);
        assert_eq!(sell_out(client).await?, 3);
    }
    tikv.move_leader_of("hall/1");
    tikv.restart_leader_of("hall/2");
    let outages = (
        tikv.stop_leader_of("hall/1"),
        tikv.lag_followers_of("hall/3"),
    );
    assert_eq!(sell_out(client).await?, 3);
    drop(outages);
    assert!(tikv.merge_at("hall/2"));

    let prewrites = Arc::new(AtomicU32::new(0));
    let lost = prewrites.clone();
    add_rule(tikv, move |request| {
        let is_asked = request.is("Prewrite") && request.keys.contains(&"hall/1".into());
        (is_asked && lost.fetch_add(1, Ordering::Relaxed) == 0).then_some(Failure::LoseReply)
    });
    assert_eq!(sell_out(client).await?, 3);
    assert!(
        prewrites.load(Ordering::Relaxed) > 2,
        "the lost prewrite is sent again"
    );
    assert_eq!(tikv.get("hall/1").as_deref(), Some(&b"sold"[..]));
    tikv.assert_no_locks();

    tikv.leave_lock("hall/1", Duration::from_secs(3_600));
    tikv.advance_time(Duration::from_secs(3_601));
    assert_eq!(sell_out(client).await?, 3);

    let outage = tikv.stop_pd();
    let runtime = client.runtime();
    let asked = runtime.spawn({
        let client = client.clone();
        async move { client.current_timestamp().await }
    });
    let began = runtime.now();
    runtime.sleep(Duration::from_millis(20)).await;
    assert!(runtime.now().since(began) >= Duration::from_millis(20));
    drop(outage);
    asked.await?.map(drop)
}

#[tokio::test(start_paused = true)]
async fn the_same_function_runs_over_grpc() -> Result<()> {
    let network = Network::new();
    let served = GrpcCluster::builder().stores(3).network(&network);
    let served = served.start().await.unwrap();
    let connector =
        Connector::new(move |to| network.connect(to.address(), Some(to.user_timeout())));
    let config = Config::default().with_connector(connector);
    let client = config.connect(served.pd_endpoints()).await?;
    sell_out_in_trouble(&served.cluster(), &client).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_same_function_runs_on_every_cluster() -> Result<()> {
    let in_process = Cluster::start();
    sell_out_in_trouble(&in_process, &in_process.client().await?).await?;

    for seed in 0..10 {
        let run = Simulation::seed(seed).configure(|drawn| drawn.stores = 3);
        run.run(async |sim| {
            let client = sim.client().await?.with_timeout(Duration::from_secs(600));
            sell_out_in_trouble(sim.cluster(), &client).await?;
            sim.check().clients()
        });
    }

    let served = GrpcCluster::builder().start().await.unwrap();
    let pd = std::env::var("TEST_PD_ADDRS").unwrap_or(served.pd_address().to_string());
    assert_eq!(sell_out(&tikv::connect(pd).await?).await?, 3);
    Ok(())
}
