//! Reads the ground truth from the stores: all versions and locks of the keys, as TiKV lists them
//! for debugging. No transactional read of the client is involved.

use std::ops::RangeBounds;

use tikv::{Error, Key, Result, Timestamp, TransactionClient};
use tikv_mock::check::{GroundTruth, LeftoverLock, Version, VersionKind};
use tikv_proto::kvrpcpb::{MvccGetByKeyRequest, MvccInfo, Op};

pub(crate) async fn read(client: &TransactionClient, keys: &[Key]) -> Result<GroundTruth> {
    let mut truth = GroundTruth::default();
    for key in keys {
        let request = MvccGetByKeyRequest {
            key: key.as_bytes().clone(),
            ..Default::default()
        };
        let response = client.send(request).to_key(key).await?.message;
        if !response.error.is_empty() {
            return Err(Error::protocol(response.error));
        }
        add(&mut truth, key, *response.info.unwrap_or_default());
    }
    Ok(truth)
}

fn add(truth: &mut GroundTruth, key: &Key, info: MvccInfo) {
    // TiKV lists the newest version first.
    for write in info.writes.iter().rev() {
        let what = match write.r#type() {
            Op::Put => {
                // A pipelined transaction that overwrites a long value with a short one leaves
                // both. It can't write an empty value.
                let long = info.values.iter().find(|it| it.start_ts == write.start_ts);
                let long = long.filter(|_| write.short_value.is_empty());
                let value = long.map_or(&write.short_value, |long| &long.value);
                VersionKind::Put(value.clone().into())
            }
            Op::Del => VersionKind::Delete,
            Op::Lock => VersionKind::Lock,
            _ => continue,
        };
        let version = Version {
            start_ts: write.start_ts.into(),
            commit_ts: write.commit_ts.into(),
            what,
        };
        truth.insert(key.clone(), version);
    }
    truth.locks.extend(info.lock.map(|lock| LeftoverLock {
        key: key.clone(),
        start_ts: lock.start_ts.into(),
        ttl_ms: lock.ttl,
        blocks_reads: matches!(lock.r#type(), Op::Put | Op::Del),
    }));
}

/// The number of puts and deletions with these commit timestamps.
pub(crate) fn count_writes(truth: &GroundTruth, committed: impl RangeBounds<Timestamp>) -> usize {
    let versions = truth.keys().flat_map(|(_, versions)| versions);
    versions
        .filter(|it| it.what != VersionKind::Lock && committed.contains(&it.commit_ts))
        .count()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tikv::TransactionOptions;
    use tikv_mock::sim::Simulation;

    use super::*;

    #[test]
    fn it_is_that_of_the_simulator() {
        Simulation::seed(1).start_without_faults().run(async |sim| {
            let (client, keys) = (sim.client().await?, ["a", "b", "c"].map(Key::from));
            client
                .batch_put([("a", "1".repeat(300)), ("b", String::new())])
                .await?;
            let txn = client.begin().await?;
            txn.delete("a").await?;
            txn.lock_keys(["b"]).await?;
            txn.commit().await?;
            let txn = client.begin_with(TransactionOptions::pipelined()).await?;
            txn.put("b", "2".repeat(300)).await?;
            txn.flush().await?;
            txn.put("b", "3").await?;
            txn.commit().await?;
            sim.sleep(Duration::from_secs(10)).await;
            sim.cluster().leave_lock("c", Duration::from_secs(1));
            let (found, expected) = (read(&client, &keys).await?, sim.ground_truth());
            assert!(found.keys().eq(expected.keys()), "{found:?}");
            assert_eq!((found.committed(), found.locks.len()), (3, 1));
            let first = found.keys().next().unwrap().1[0].commit_ts;
            assert_eq!(count_writes(&found, ..), 4);
            assert_eq!(count_writes(&found, first.next()..), 2);
            // TiKV does not list the TTL, and no check needs it.
            let lock = LeftoverLock {
                ttl_ms: 0,
                ..expected.locks[0].clone()
            };
            assert_eq!(found.locks, [lock]);
            Ok(())
        });
    }
}
