//! Stores that change their addresses, and others that take these over, under a client that knows
//! the old ones. (client-go: `rawkv_test.go`)

use tikv_core::{ColumnFamily, KeyRange, RawClient, Result};
use tikv_mock::cluster::ClusterState;
use tikv_mock::cluster::region::{RegionId, StoreId};
use tikv_mock::sim::Sim;
use tikv_proto::metapb;

use super::{calm_raw, pairs, rows, split_raw_at};
use crate::cluster::stores::change;

const ROWS: [(&str, &str); 6] = [
    ("db", "TiDB"),
    ("key1", "value1"),
    ("key2", "value2"),
    ("key3", "value3"),
    ("key4", "value4"),
    ("kv", "TiKV"),
];

/// The only region, its leader and another store of it.
fn region(cluster: &ClusterState) -> (RegionId, StoreId, StoreId) {
    let region = cluster.regions().iter().next().expect("there is one");
    let leader = region.leader.expect("it is led");
    let mut stores = region.meta.peers.iter().map(|peer| peer.store_id);
    let other = stores.find(|store| *store != leader);
    (region.meta.id, leader, other.expect("it has three peers"))
}

fn move_to(sim: &Sim, store: StoreId, address: &str) -> String {
    let mut old = String::new();
    change(sim, store, |meta| {
        old = std::mem::replace(&mut meta.address, address.to_owned());
    });
    old
}

/// The two stores change places.
fn swap_addresses(sim: &Sim, one: StoreId, other: StoreId) {
    let address = move_to(sim, one, "between:20160");
    let address = move_to(sim, other, &address);
    move_to(sim, one, &address);
}

/// The leader's store leaves the cluster, and another one leads at its address.
fn replace_leader(sim: &Sim) {
    let (region, leader, other) = sim.with_cluster(|cluster, _| region(cluster));
    swap_addresses(sim, leader, other);
    sim.with_cluster(|cluster, now_ms| {
        assert!(cluster.transfer_leader(now_ms, region, other));
        assert!(cluster.set_store_offline(leader));
        assert!(cluster.remove_store(now_ms, leader));
    });
}

async fn get(raw: &RawClient, key: &str) -> Result<Option<String>> {
    let value = raw.get(key).await?;
    Ok(value.map(|value| String::from_utf8_lossy(&value).into_owned()))
}

#[test]
fn replace_addr_with_new_store() {
    calm_raw(&[]).run(async |sim| {
        let raw = sim.raw_client().await?;
        raw.put("test_key", "test_value").await?;
        replace_leader(&sim);
        assert_eq!(get(&raw, "test_key").await?.as_deref(), Some("test_value"));
        Ok(())
    });
}

/// The client knows the old address of the new leader, too, and nothing answers there.
/// (client-go: TestReplaceNewAddrAndOldOfflineImmediately)
#[test]
fn replace_new_addr_and_old_offline_immediately() {
    calm_raw(&[]).run(async |sim| {
        let raw = sim.raw_client().await?;
        raw.put("test_key", "test_value").await?;
        let (_, leader, follower) = sim.with_cluster(|cluster, _| region(cluster));
        let address = |store| raw.regions().cached_store(store).map(|it| it.address);
        let old = [leader, follower].map(address);
        assert!(old[1].is_some() && old[0] != old[1]);
        replace_leader(&sim);
        sim.with_cluster(|cluster, _| cluster.stop_store(leader));
        assert_eq!(get(&raw, "test_key").await?.as_deref(), Some("test_value"));
        assert_eq!(address(follower), old[0]);
        Ok(())
    });
}

#[test]
fn update_store_addr() {
    calm_raw(&[]).run(async |sim| {
        let raw = sim.raw_client().await?;
        raw.put("test_key", "test_value").await?;
        let (_, leader, other) = sim.with_cluster(|cluster, _| region(cluster));
        swap_addresses(&sim, leader, other);
        assert_eq!(get(&raw, "test_key").await?.as_deref(), Some("test_value"));
        Ok(())
    });
}

/// A store is removed, and a new one starts at its address.
#[test]
fn replace_store() {
    calm_raw(&[]).run(async |sim| {
        let raw = sim.raw_client().await?;
        raw.put("test_key", "test_value").await?;
        let (region, leader, follower) = sim.with_cluster(|cluster, _| region(cluster));
        let new = sim.with_cluster(|cluster, now_ms| {
            let new = cluster.add_store(now_ms);
            cluster.add_peer(now_ms, region, new, metapb::PeerRole::Voter);
            assert!(cluster.transfer_leader(now_ms, region, new));
            assert!(cluster.set_store_offline(leader));
            assert!(cluster.remove_store(now_ms, leader));
            assert!(cluster.send_region_heartbeat(region));
            new
        });
        let old = sim.with_cluster(|cluster, _| {
            let store = cluster.store(leader).expect("it is remembered");
            store.meta.address.clone()
        });
        move_to(&sim, new, &old);
        sim.with_cluster(|cluster, _| cluster.stop_store(follower));
        raw.put("test_key", "test_value").await?;
        Ok(())
    });
}

#[test]
fn column_family_for_client() {
    calm_raw(&[]).run(async |sim| {
        let default = sim.raw_client().await?;
        let lock = default.with_column_family(ColumnFamily::Lock);
        let write = default.with_column_family(ColumnFamily::Write);
        lock.put("in_lock", "1").await?;
        write.put("in_write", "2").await?;
        replace_leader(&sim);
        for (raw, in_lock, in_write) in [
            (&lock, Some("1"), None),
            (&write, None, Some("2")),
            (&default, None, None),
        ] {
            assert_eq!(get(raw, "in_lock").await?.as_deref(), in_lock);
            assert_eq!(get(raw, "in_write").await?.as_deref(), in_write);
        }
        let reset = write.with_column_family(ColumnFamily::Default);
        assert_eq!(get(&reset, "in_lock").await?, None);
        assert_eq!(get(&reset, "in_write").await?, None);
        lock.delete("in_lock").await?;
        assert_eq!(get(&lock, "in_lock").await?, None);
        assert_eq!(rows(&lock).await?, []);
        assert_eq!(rows(&write).await?, pairs([("in_write", "2")]));
        write.delete("in_write").await?;
        assert_eq!(get(&write, "in_write").await?, None);
        assert_eq!(rows(&write).await?, []);
        Ok(())
    });
}

/// A client with [`ROWS`] in a column family, from under which its store was taken.
async fn with_rows(sim: &Sim) -> Result<RawClient> {
    let raw = sim.raw_client().await?;
    let raw = raw.with_column_family(ColumnFamily::Write);
    raw.batch_put(ROWS).await?;
    replace_leader(sim);
    Ok(raw)
}

#[test]
fn batch() {
    calm_raw(&[]).run(async |sim| {
        let raw = with_rows(&sim).await?;
        let keys = ["kv", "db", "key3", "none", "key1", "db"];
        let found = raw.batch_get(keys).await?;
        let expected = keys.map(|key| {
            let row = ROWS.iter().find(|row| row.0 == key);
            row.map(|row| row.1.into())
        });
        assert_eq!(found, expected);
        raw.batch_delete(ROWS.map(|row| row.0)).await?;
        assert_eq!(get(&raw, "db").await?, None);
        assert_eq!(rows(&raw).await?, []);
        Ok(())
    });
}

#[test]
fn scan() {
    calm_raw(&[]).run(async |sim| {
        let raw = with_rows(&sim).await?;
        let found = raw.scan("key1".."keyz").limit(3).into_vec().await?;
        assert_eq!(found[..], pairs(ROWS)[1..4]);
        let down = raw.scan(.."key3").reverse().keys_only().limit(10);
        let expected = pairs([("key2", ""), ("key1", ""), ("db", "")]);
        assert_eq!(down.into_vec().await?, expected);
        Ok(())
    });
}

#[test]
fn delete_range() {
    calm_raw(&[]).run(async |sim| {
        let raw = with_rows(&sim).await?;
        raw.delete_range("key3"..).await?;
        assert_eq!(raw.scan("key3"..).limit(10).into_vec().await?, []);
        assert_eq!(rows(&raw).await?[..], pairs(ROWS)[..3]);
        raw.delete_range(..).await?;
        assert_eq!(rows(&raw).await?, []);
        Ok(())
    });
}

#[test]
fn delete_range_empty_keys_multi_region() {
    calm_raw(&["key3"]).run(async |sim| {
        let raw = sim.raw_client().await?;
        let raw = raw.with_column_family(ColumnFamily::Write);
        raw.batch_put(ROWS).await?;
        let regions = raw.regions();
        let (left, right) = (regions.locate("key1").await?, regions.locate("key4").await?);
        assert!(left.id != right.id && left.range.end().is_some());
        split_raw_at(&sim, &["key1", "key4"]);
        assert_eq!(rows(&raw).await?, pairs(ROWS));
        raw.delete_range(KeyRange::all()).await?;
        assert_eq!(rows(&raw).await?, []);
        Ok(())
    });
}
