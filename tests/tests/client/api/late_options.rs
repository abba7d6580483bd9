//! Options that are set after a transaction has written.

use std::num::NonZeroU32;
use std::time::Duration;

use tikv_core::txn::buffer::FlagOp;
use tikv_core::{
    AssertionLevel, CommitMode, DiskFullPolicy, Error, ErrorKind, Result, Transaction,
    TransactionOptions,
};
use tikv_mock::cluster::store::DiskUsage;

use crate::{ClientRecord, WAY, calm, two_phase, until_locked, writing};

#[track_caller]
fn assert_invalid(result: Result<()>) {
    assert_eq!(result.unwrap_err().kind(), ErrorKind::InvalidArgument);
}

#[test]
fn a_commit_mode_that_is_set_after_a_write_is_used() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        for options in [two_phase(), TransactionOptions::pessimistic()] {
            for (async_commit, one_pc, mode) in [
                (false, false, CommitMode::TwoPhase),
                (true, false, CommitMode::Async),
                (false, true, CommitMode::OnePhase),
            ] {
                let txn = client.begin_with(options.clone()).await?;
                txn.put("k", "1").await?;
                txn.set_async_commit(async_commit)?;
                txn.clone().set_one_pc(one_pc)?;
                assert_eq!(txn.commit().await?.mode, mode);
            }
        }
        Ok(())
    });
}

#[test]
fn a_causal_commit_requests_no_timestamp() {
    calm(&[]).run(async |sim| {
        let (record, client) = ClientRecord::connect(&sim).await?;
        for only in [false, true] {
            let txn = client.begin().await?;
            txn.put("k", "1").await?;
            txn.set_causal_consistency(only)?;
            let before = record.timestamp_count();
            txn.commit().await?;
            assert_eq!(record.timestamp_count() == before, only);
        }
        Ok(())
    });
}

#[test]
fn callbacks_apply_to_earlier_writes() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let refusal = || Error::invalid_argument("refused");
        let txn = writing(&client, &["a"]).await?;
        txn.set_commit_check(move |_| Err(refusal()))?;
        assert_eq!(txn.commit().await, Err(refusal()));
        assert_eq!(sim.cluster().get("a"), None);

        let txn = writing(&client, &["b", "tmp"]).await?;
        txn.set_memory_hook(move |_| Err(refusal()))?;
        assert_eq!(txn.put("tmp", "2").await, Err(refusal()));
        txn.set_write_filter(|key, _, _| !key.starts_with(b"tmp"))?;
        txn.commit().await?;
        let stored = ["b", "tmp"].map(|key| sim.cluster().get(key));
        assert_eq!(stored, [Some("1".into()), None]);
        Ok(())
    });
}

#[test]
fn the_assertion_level_reaches_prewrites_and_flushes() {
    use AssertionLevel::{Off, Strict};
    for options in [two_phase(), TransactionOptions::pipelined()] {
        calm(&[]).run(async move |sim| {
            let client = sim.client().await?;
            for (key, first, last) in [("a", Strict, Off), ("b", Off, Strict)] {
                let txn = client.begin_with(options.clone().assertions(first)).await?;
                txn.put(key, "1").await?;
                let exists = [FlagOp::SetAssertExist];
                txn.buffer().update_flags(key.as_bytes(), &exists)?;
                txn.set_assertions(last)?;
                let ended = async { txn.flush().await.and(txn.commit().await) }.await;
                let has_failed = matches!(ended, Err(Error::AssertionFailed(_)));
                assert_eq!((has_failed, ended.is_ok()), (last == Strict, last == Off));
            }
            Ok(())
        });
    }
}

#[test]
fn the_source_and_the_disk_policy_reach_the_prewrite() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?.with_timeout(Duration::from_secs(3));
        sim.with_cluster(|cluster, _| {
            for store in 1..=3 {
                cluster.store_mut(store).expect("it exists").disk = DiskUsage::AlmostFull;
            }
        });
        let txn = writing(&client, &["k"]).await?;
        txn.set_disk_full(DiskFullPolicy::AllowedOnAlmostFull)?;
        txn.set_txn_source(7)?;
        let commit = sim.spawn(txn.commit());
        assert_eq!(until_locked(&sim, "k").await.txn_source, 7);
        commit.await?;

        let allowed = two_phase().disk_full(DiskFullPolicy::AllowedOnAlmostFull);
        let txn = client.begin_with(allowed).await?;
        txn.put("k", "2").await?;
        txn.set_disk_full(DiskFullPolicy::NotAllowedOnFull)?;
        assert!(txn.commit().await.unwrap_err().is_temporary());
        Ok(())
    });
}

#[test]
fn a_lock_is_a_conflict_after_lock_resolution_is_disabled() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let holder = client.begin_pessimistic().await?;
        holder.lock_keys(["k"]).await?;
        let txn = writing(&client, &["k"]).await?;
        txn.set_resolve_locks(false)?;
        assert!(txn.commit().await.unwrap_err().is_conflict());
        holder.rollback().await?;
        Ok(())
    });
}

#[test]
fn options_that_cannot_take_effect_are_refused() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin_with(TransactionOptions::pipelined()).await?;
        assert_invalid(txn.set_write_filter(|_, _, _| false));
        assert_invalid(txn.set_resolve_locks(false));
        txn.put("k", "1").await?;
        txn.set_txn_source(7)?;
        txn.flush().await?;
        assert_eq!(until_locked(&sim, "k").await.txn_source, 7);
        assert_invalid(txn.set_txn_source(8));
        assert_invalid(txn.set_assertions(AssertionLevel::Off));
        txn.set_commit_check(|_| Ok(()))?;
        txn.clone().commit().await?;
        assert_eq!(sim.cluster().get("k"), Some("1".into()));
        assert_eq!(txn.set_one_pc(false), Err(Error::TransactionEnded));

        let body = async |txn: Transaction| txn.set_resolve_locks(false);
        assert_invalid(client.transact(body).await);
        Ok(())
    });
}

#[test]
fn getters_return_the_options_that_were_set() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin().await?;
        assert!(!txn.causal_consistency() && !txn.has_memory_hook());
        assert_eq!(txn.disk_full(), DiskFullPolicy::NotAllowedOnFull);
        assert_eq!((txn.commit_after(), txn.backoff_weight().get()), (None, 2));
        assert_eq!(txn.snapshot().attempt_timeout(), None);

        let (allowed, bound) = (DiskFullPolicy::AllowedOnAlmostFull, txn.start_timestamp());
        txn.set_causal_consistency(true)?;
        txn.set_memory_hook(|_| Ok(()))?;
        txn.set_disk_full(allowed)?;
        txn.set_commit_after(bound, WAY);
        txn.set_backoff_weight(NonZeroU32::MIN);
        txn.set_attempt_timeout(WAY);
        assert!(txn.causal_consistency() && txn.has_memory_hook());
        assert_eq!(txn.disk_full(), allowed);
        assert_eq!(
            (txn.commit_after(), txn.backoff_weight().get()),
            (Some((bound, WAY)), 1)
        );
        assert_eq!(txn.snapshot().attempt_timeout(), Some(WAY));
        assert_eq!(
            client.with_disk_full(allowed).begin().await?.disk_full(),
            allowed
        );
        Ok(())
    });
}
