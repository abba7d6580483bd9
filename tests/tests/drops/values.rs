//! One value of each public type that has work to do when it is dropped.

use std::any::Any;
use std::time::Duration;

use futures_util::FutureExt;
use tikv::request::proto::coprocessor::BatchRequest;
use tikv::{TransactionOptions, Update};
use tikv_client::CheckLevel;
use tikv_mock::Failure;
use tikv_mock::network::Network;
use tikv_mock::server::GrpcCluster;
use tikv_tests::kit;

use super::stage::Stage;

/// Each value is the last owner of its driver.
#[derive(Default)]
pub(super) struct Values(Vec<(&'static str, Box<dyn Any + Send>)>);

impl Values {
    fn add(&mut self, name: &'static str, value: impl Any + Send) {
        self.0.push((name, Box::new(value)));
    }

    /// Adds a call that has begun, and cannot end.
    async fn add_call(&mut self, name: &'static str, call: impl Future + Send + 'static) {
        let mut call = Box::pin(call.map(drop));
        let ended = tokio::time::timeout(Duration::from_millis(20), &mut call).await;
        assert!(ended.is_err(), "{name} has ended");
        self.add(name, call);
    }
}

impl Drop for Values {
    fn drop(&mut self) {
        for (name, value) in self.0.drain(..) {
            eprint!("{name}; ");
            drop(value);
        }
        eprintln!();
    }
}

const HOUR: Duration = Duration::from_secs(3600);

impl Stage {
    pub(super) fn values(&self) -> Values {
        let mut values = Values::default();
        self.runtime.block_on(async {
            self.add_clients(&mut values).await.unwrap();
            self.add_transactions(&mut values).await.unwrap();
            self.add_streams(&mut values).await.unwrap();
            self.add_compat(&mut values).await.unwrap();
            self.add_calls(&mut values).await.unwrap();
            self.add_mocks(&mut values).await.unwrap();
        });
        values
    }

    async fn add_clients(&self, values: &mut Values) -> tikv::Result<()> {
        values.add("driver", self.driver());
        let client = self.client().await?;
        client.batch_put([("row1", "v"), ("row2", "v")]).await?;
        values.add("client", client);
        let raw = self.raw_client().await?;
        raw.get("raw").await?;
        values.add("raw client", raw);
        let snapshot = self.client().await?.snapshot().await?;
        snapshot.get("row1").await?;
        values.add("snapshot", snapshot);
        let client = self.client().await?;
        let now = client.current_timestamp().await?;
        values.add("barrier", client.gc().barrier("own", now, HOUR).await?);
        values.add("GC worker", self.client().await?.gc().worker(HOUR));
        let runtime = self.client().await?.runtime();
        values.add("task", runtime.spawn(std::future::pending::<()>()));
        values.add("runtime", runtime);
        Ok(())
    }

    async fn add_transactions(&self, values: &mut Values) -> tikv::Result<()> {
        for (name, options) in [
            ("optimistic", TransactionOptions::optimistic()),
            ("serializable", TransactionOptions::serializable()),
            ("pessimistic", TransactionOptions::pessimistic()),
            ("pipelined", TransactionOptions::pipelined()),
        ] {
            let txn = self.client().await?.begin_with(options).await?;
            txn.get("row1").await?;
            txn.put(name, "v").await?;
            txn.flush().await?;
            values.add(name, txn);
        }
        let txn = self.client().await?.begin_pessimistic().await?;
        let statement = txn.fair_locking()?;
        txn.lock_keys(["statement"]).await?;
        values.add("statement", statement);
        Ok(())
    }

    async fn add_streams(&self, values: &mut Values) -> tikv::Result<()> {
        let snapshot = self.client().await?.snapshot().await?;
        let mut scan = snapshot.scan("row".."rox").page_size(1).prefetch(1);
        scan.try_next().await?;
        values.add("scan", scan);
        let txn = self.client().await?.begin_pessimistic().await?;
        let mut scan = txn.scan_for_update("row2".."rox");
        scan.try_next().await?;
        values.add("locking scan", scan);
        let feed = self.client().await?.watch("feed".."feee");
        let feed = feed.spill_to(env!("CARGO_TARGET_TMPDIR"), 1 << 20);
        values.add("feed", feed.barrier("feed", HOUR).await?);
        let mut watch = self.client().await?.pd().watch_keyspaces();
        _ = tokio::time::timeout(Duration::from_millis(100), watch.try_next()).await;
        values.add("watch of PD", watch);
        // The driver of a cluster in this process has no such streams.
        if self.served.is_some() {
            let request = self.client().await?.send(BatchRequest::default());
            let mut replies = request.to_store(1).stream();
            replies.try_next().await?;
            values.add("stream of responses", replies);
        }
        Ok(())
    }

    async fn add_compat(&self, values: &mut Values) -> tikv_client::Result<()> {
        let client = tikv_client::TransactionClient::from(self.client().await.unwrap());
        let options = tikv_client::TransactionOptions::new_pessimistic();
        let options = options.drop_check(CheckLevel::None);
        let mut txn = client.begin_with_options(options).await?;
        txn.put("compat".to_owned(), "v").await?;
        values.add("client of the layer", client);
        values.add("transaction of the layer", txn);
        Ok(())
    }

    async fn add_calls(&self, values: &mut Values) -> tikv::Result<()> {
        for name in ["Get", "Scan", "RawPut", "Prewrite", "PessimisticLock"] {
            kit::fail(&self.cluster, name, Failure::Delay(HOUR));
        }
        let client = self.client().await?;
        let get = async move { client.get("row1").await };
        values.add_call("get", get).await;
        let scan = self.client().await?.snapshot().await?.scan(..);
        values.add_call("scanning", scan.count()).await;
        let raw = self.raw_client().await?;
        let put = async move { raw.put("raw", "v").await };
        values.add_call("raw put", put).await;
        let txn = self.client().await?.begin().await?;
        txn.put("commit", "v").await?;
        values.add_call("commit", txn.commit()).await;
        let txn = self.client().await?.begin_pessimistic().await?;
        let lock = async move { txn.lock_keys(["lock"]).await };
        values.add_call("lock", lock).await;
        let client = self.client().await?;
        let body = |txn: tikv::Transaction| async move { txn.get("row1").await };
        let transact = async move { client.transact(body).await };
        values.add_call("transact", transact).await;
        let client = self.client().await?.with_group_commit();
        let update = async move { client.update("group", |_| Update::Delete).await };
        values.add_call("group commit", update).await;
        let runtime = self.client().await?.runtime();
        let sleep = async move { runtime.sleep(HOUR).await };
        values.add_call("sleep", sleep).await;

        let driver = self.driver();
        values.add("outage", self.cluster.stop_pd());
        let connect = tikv::RawClient::connect_on(driver, self.endpoints(), Default::default());
        values.add_call("connect", connect).await;
        Ok(())
    }

    async fn add_mocks(&self, values: &mut Values) -> std::io::Result<()> {
        values.add("cluster", tikv_mock::Cluster::builder().start());
        values.add("served cluster", GrpcCluster::builder().start().await?);
        let network = Network::new();
        let served = GrpcCluster::builder().network(&network).start().await?;
        values.add("outage on a network", served.cluster().stop_pd());
        values.add("cluster on a network", served);
        let mut listener = network.listen(([10, 9, 9, 9], 1).into())?;
        values.add("stream", network.connect("10.9.9.9:1", None).await?);
        values.add("accepted stream", listener.accept().await);
        values.add("listener", listener);
        values.add("network", network);
        Ok(())
    }
}
