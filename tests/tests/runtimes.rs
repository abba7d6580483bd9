//! No runtime is baked in: the same suite passes on async-std, on tokio and on a bare executor,
//! each over the cluster in this process.

use std::sync::Arc;

use tikv::blocking::{self, Wait};
use tikv::driver::TokioDriver;
use tikv_core::{Error, ProtocolConfig, Result, TransactionClient};
use tikv_mock::Cluster;
use tikv_tests::conformance;

async fn whole_api() -> Result<()> {
    let cluster = Cluster::builder()
        .stores(3)
        .split_at(["d", "k", "s"])
        .start();
    let client = cluster.client().await?;
    conformance::transactions(&client).await?;

    let raw_cluster = Cluster::builder()
        .stores(3)
        .split_raw_at(["raw/many/3", "s"])
        .start();
    conformance::raw(&raw_cluster.raw_client().await?).await?;

    let closed = client.close(std::time::Duration::from_secs(5)).await;
    assert_eq!(closed.left, 0);
    Ok(())
}

#[cfg(feature = "async-std")]
#[test]
fn on_async_std() {
    async_std::task::block_on(async_std::task::spawn(whole_api())).unwrap();
}

#[test]
fn on_tokio() {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .build()
        .unwrap();
    runtime
        .block_on(async { tokio::spawn(whole_api()).await.unwrap() })
        .unwrap();
}

#[test]
fn the_tokio_driver_passes_the_checks_of_transports() -> Result<()> {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let cluster = Cluster::builder().start();
    let pd = runtime.block_on(cluster.serve()).unwrap();
    let driver = TokioDriver::on(runtime.handle().clone(), &tikv::Config::default())?;
    let connect =
        TransactionClient::connect_on(Arc::new(driver.clone()), pd, ProtocolConfig::default());
    let client = runtime.block_on(connect)?;

    // A call has a task until its headers arrive. So this also fails if the mock, unlike PD, sends
    // those of a watch before its first change.
    runtime.block_on(conformance::cancellation(&client, || driver.stats().tasks))?;
    // The server has a task for each open stream.
    runtime.block_on(conformance::streams(&client, || {
        runtime.metrics().num_alive_tasks()
    }))?;
    conformance::wake_ups(&client)
}

#[test]
fn on_a_bare_executor() {
    pollster::block_on(whole_api()).unwrap();
}

#[test]
fn on_no_runtime() {
    let server = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap();
    let cluster = Cluster::builder().split_at(["k"]).start();
    let pd = server.block_on(cluster.serve()).unwrap();

    let client = blocking::connect(pd.clone()).unwrap();
    client
        .transact(async |txn| txn.batch_put([("a", "1"), ("z", "2")]).await)
        .wait()
        .unwrap();
    let rows = blocking::rows(client.snapshot().wait().unwrap().scan("a"..));
    let rows = rows.collect::<Result<Vec<_>>>().unwrap();
    assert_eq!(rows.len(), 2);
    let closed = blocking::block_on(client.clone().close(std::time::Duration::from_secs(5)));
    assert_eq!(closed.unwrap().left, 0);
    let error = blocking::rows(client.snapshot_at(7.into()).scan("a"..)).collect::<Vec<_>>();
    assert_eq!(error, [Err(Error::Closed)]);

    server.block_on(async {
        for error in [
            blocking::connect(pd.clone()).unwrap_err(),
            client.snapshot().wait().unwrap_err(),
        ] {
            assert!(matches!(error, Error::InvalidArgument { .. }), "{error}");
        }
    });
}

#[test]
fn the_error_of_a_task_that_has_panicked_says_so() {
    let server = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap();
    let cluster = Cluster::builder().start();
    let pd = server.block_on(cluster.serve()).unwrap();
    let client = blocking::connect(pd).unwrap();
    let task = client.runtime().spawn(async { panic!("on purpose") });
    let ended: Result<()> = pollster::block_on(task);
    let error = ended.unwrap_err();
    assert!(error.to_string().contains("panicked"), "{error}");
}
