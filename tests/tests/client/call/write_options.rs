//! The policy for full disks and the source of writes, as options of a client.

use std::time::Duration;

use tikv_core::wire::Command;
use tikv_core::{DiskFullPolicy, TransactionOptions};
use tikv_mock::cluster::store::DiskUsage;
use tikv_mock::sim::Sim;
use tikv_proto::kvrpcpb::DiskFullOpt;

use crate::raw::calm_raw;
use crate::{Requests, calm, two_phase, until_locked};

fn almost_fill_disks(sim: &Sim) {
    sim.with_cluster(|cluster, _| {
        for id in cluster.store_ids().collect::<Vec<_>>() {
            cluster.store_mut(id).expect("it exists").disk = DiskUsage::AlmostFull;
        }
    });
}

#[test]
fn the_deletions_of_a_client_work_on_almost_full_disks_unless_it_forbids_that() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?.with_timeout(Duration::from_secs(5));
        client.batch_put([("a", "1"), ("b", "1")]).await?;
        almost_fill_disks(&sim);
        let strict = client.with_disk_full(DiskFullPolicy::NotAllowedOnFull);
        assert!(strict.delete("a").await.is_err());
        assert!(strict.delete_range_in_batches(.., |_, _| ()).await.is_err());
        client.delete("a").await?;
        assert_eq!(client.delete_range_in_batches(.., |_, _| ()).await?, 1);
        assert!(client.put("c", "1").await.is_err());
        Ok(())
    });
}

/// TiKV allows raw writes on an almost full disk with either policy.
#[test]
fn the_requests_of_a_raw_client_carry_its_write_options() {
    calm_raw(&["m"]).run(async |sim| {
        let raw = sim.raw_client().await?;
        almost_fill_disks(&sim);
        let requests = Requests::record(&sim);
        let changed = raw
            .with_disk_full(DiskFullPolicy::AllowedOnAlmostFull)
            .with_txn_source(7);
        changed.put("a", "1").await?;
        changed.batch_put([("b", "2"), ("x", "3")]).await?;
        raw.put("c", "4").await?;
        let (set, default) = ((DiskFullOpt::AllowedOnAlmostFull, 7), Default::default());
        let sent = requests.select(|request| {
            let context = match &request.message {
                Command::RawPut(put) => put.context.as_ref()?,
                Command::RawBatchPut(put) => put.context.as_ref()?,
                _ => return None,
            };
            Some((context.disk_full_opt(), context.txn_source))
        });
        assert_eq!(sent, [set, set, set, default]);
        Ok(())
    });
}

#[test]
fn transactions_have_the_write_options_of_their_client_unless_they_set_their_own() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?.with_retries(false).with_txn_source(7);
        let client = client.with_disk_full(DiskFullPolicy::AllowedOnAlmostFull);
        almost_fill_disks(&sim);
        let allowed = two_phase().disk_full(DiskFullPolicy::AllowedOnAlmostFull);
        for (key, options, source) in [
            ("a", two_phase(), 7),
            ("b", allowed, 7),
            ("c", two_phase().txn_source(9), 9),
            ("d", two_phase().txn_source(0), 0),
        ] {
            let txn = client.begin_with(options).await?;
            txn.put(key, "1").await?;
            let commit = sim.spawn(txn.commit());
            assert_eq!(until_locked(&sim, key).await.txn_source, source, "{key}");
            commit.await?;
        }
        let options = TransactionOptions::optimistic().disk_full(DiskFullPolicy::NotAllowedOnFull);
        let txn = client.begin_with(options).await?;
        txn.put("e", "1").await?;
        let refused = txn.commit().await.unwrap_err();
        assert!(refused.to_string().contains("disk"), "{refused}");
        Ok(())
    });
}
