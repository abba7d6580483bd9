//! The names under which PD stores barriers. A program must find the barrier that its previous version has left.

use std::time::Duration;

use tikv::Result;
use tikv_mock::Cluster;

/// Sets a barrier, and returns the names that PD has then.
async fn stored_names(cluster: &Cluster, name: &str) -> Result<Vec<String>> {
    let client = cluster.client().await?;
    let at = client.current_timestamp().await?;
    let hour = Duration::from_secs(3600);
    let _barrier = client.gc().barrier(name, at, hour).await?;
    let stored = cluster.with(|cluster, _| cluster.pd().service_safe_points());
    Ok(stored.into_iter().map(|(name, ..)| name).collect())
}

#[tokio::test]
async fn a_name_is_stored_as_given() -> Result<()> {
    for name in ["backup", "Report at 17", "jobs/nightly", "a@1", "größe"] {
        assert_eq!(stored_names(&Cluster::start(), name).await?, [name]);
    }
    Ok(())
}

#[tokio::test]
async fn a_barrier_name_in_a_keyspace_is_stored_with_the_keyspace_id_as_suffix() -> Result<()> {
    let shop = || Cluster::builder().keyspace("shop").start();
    for (cluster, name, stored) in [
        (shop().in_keyspace("DEFAULT"), "backup", "backup@0"),
        (shop(), "backup", "backup@1"),
        (shop(), "Report at 17", "Report at 17@1"),
        (shop(), "jobs/nightly", "jobs/nightly@1"),
        (shop(), "a@1", "a@1@1"),
        (super::in_keyspace_258(), "backup", "backup@258"),
    ] {
        assert_eq!(stored_names(&cluster, name).await?, [stored]);
    }
    Ok(())
}
