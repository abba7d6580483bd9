//! Every call explains a refusal of TiKV in the same way: what is wrong, and the next step.

use std::sync::Arc;
use std::time::Duration;

use tikv_core::{ColumnFamily, Error, ProtocolConfig, RawClient, Result};
use tikv_mock::Cluster;
use tikv_proto::kvrpcpb;

use crate::{calm, client_with, writing};

/// Checks that TiKV refused a call, and that the error has these words but not the key `secret`.
#[track_caller]
fn says<T>(result: Result<T>, words: &str) {
    let error = result.err().expect("the call is refused");
    assert!(matches!(error, Error::Aborted { .. }), "{error}");
    let text = error.to_string();
    assert!(text.contains(words), "{text}");
    // TiKV prints keys in hexadecimal, or as lists of numbers.
    for key in ["secret", "736563726574", "115, 101, 99"] {
        assert!(!text.contains(key), "{text}");
    }
}

#[test]
fn every_call_of_a_client_without_a_keyspace_names_the_option() {
    const STEP: &str = "; set `Config::keyspace`";
    calm(&[]).keyspace("shop").run(async |sim| {
        let client = client_with(&sim, |_| ()).await?;
        let snapshot = client.snapshot().await?;
        says(snapshot.get("secret").await, STEP);
        says(snapshot.batch_get(["secret", "secret2"]).await, STEP);
        says(snapshot.scan("secret"..).count().await, STEP);
        says(writing(&client, &["secret"]).await?.commit().await, STEP);
        let txn = client.begin_pessimistic().await?;
        says(txn.get_for_update("secret").await, STEP);
        says(client.gc().delete_range("secret"..).await, STEP);

        let (driver, config) = (Arc::new(sim.driver()), ProtocolConfig::default());
        let raw = RawClient::connect_on(driver, sim.pd_endpoints(), config).await?;
        says(raw.get("secret").await, STEP);
        says(raw.batch_get(["secret"]).await, STEP);
        says(raw.ttl("secret").await, STEP);
        says(raw.put("secret", "1").await, STEP);
        says(raw.batch_delete(["secret"]).await, STEP);
        says(raw.scan("secret"..).count().await, STEP);
        says(raw.checksum("secret"..).await, STEP);
        says(raw.delete_range("secret"..).await, STEP);

        let scan = kvrpcpb::ScanRequest::default();
        let reply = client.send(scan).to_key("").await?;
        says(reply.refusal.map_or(Ok(()), Err), STEP);
        let reply = raw.send(kvrpcpb::RawGetRequest::default()).to_key("");
        says(reply.await?.refusal.map_or(Ok(()), Err), STEP);
        Ok(())
    });
}

#[test]
fn a_column_family_in_a_keyspace_is_explained() {
    const STEP: &str = "remove `with_column_family`";
    calm(&[]).keyspace("shop").run(async |sim| {
        let raw = sim.raw_client().await?;
        let raw = raw.with_column_family(ColumnFamily::Write);
        says(raw.put("secret", "1").await, STEP);
        says(raw.get("secret").await, STEP);
        says(raw.scan("secret"..).count().await, STEP);
        Ok(())
    });
}

#[test]
fn a_transaction_in_a_cluster_for_raw_data_is_explained() -> Result<()> {
    let cluster = Cluster::builder().raw_ttl().start();
    pollster::block_on(async {
        let client = cluster.client().await?;
        let read = client.snapshot().await?.get("secret").await;
        says(read, "serves only raw requests");
        Ok(())
    })
}

#[test]
fn raw_writes_name_the_setting_of_tikv_that_they_exceed() {
    calm(&[]).run(async |sim| {
        let mut config = ProtocolConfig::default();
        config.requests.max_key_bytes = 20_000;
        let raw = RawClient::connect_on(Arc::new(sim.driver()), sim.pd_endpoints(), config).await?;
        let too_long = raw.put("secret".repeat(2_000), "1").await;
        says(too_long, "storage.max-key-size");
        let with_ttl = raw.put_with_ttl("secret", "1", Duration::from_secs(9));
        says(with_ttl.await, "storage.enable-ttl");
        let raw = raw.with_atomic();
        let swap = raw.compare_and_swap_with_ttl("secret", None, "1", Duration::from_secs(9));
        says(swap.await, "storage.enable-ttl");
        Ok(())
    });
}
