//! The cases of client-go's `integration_tests/shared_lock_test.go`. Their twins in
//! `client/txn/pessimistic/shared_locks.rs` also check exact times, which needs the simulator.

use std::pin::pin;
use std::time::Duration;

use tikv::driver::Action;
use tikv::request::Command;
use tikv::request::proto::kvrpcpb::Op;
use tikv::{KeyRange, Result, Timestamp, Transaction, TransactionClient, TransactionOptions};
use tikv_core::Lock;
use tikv_mock::server::GrpcCluster;
use tikv_tests::conformance::if_supported;
use tikv_tests::kit::Wrapper;
use tokio::time::{sleep, timeout};

use crate::{Prefix, Target, eventually};

const LOCK_TTL: Duration = Duration::from_secs(2);

struct Scene {
    target: Target,
    client: TransactionClient,
    prefix: Prefix,
    /// The key whose lock is shared. It is in another region than all primaries.
    shared: String,
    _served: Option<GrpcCluster>,
}

/// Runs a test, unless the stores lack shared locks.
async fn with_scene(test: impl AsyncFnOnce(&Scene) -> Result<()>) -> Result<()> {
    let (target, _served) = Target::without_real_waits().await;
    let client = target
        .wrapped(|it| it, |it| it.txn.lock_ttl = LOCK_TTL)
        .await?;
    let prefix = Prefix::new(&client).await?;
    let probe = client.begin_pessimistic().await?;
    probe.lock_keys([prefix.key("a")]).await?;
    let shared = probe.lock_keys([prefix.key("b")]).shared().await;
    probe.rollback().await?;
    if if_supported(shared)?.is_none() {
        return Ok(());
    }
    let shared = prefix.key("c");
    test(&Scene {
        target,
        client,
        prefix,
        shared,
        _served,
    })
    .await
}

impl Scene {
    /// Locks the primary of a transaction, which is a key of its own.
    async fn with_primary(&self, txn: Transaction) -> Result<Transaction> {
        txn.lock_keys([self.primary_of(txn.start_timestamp())])
            .await?;
        Ok(txn)
    }

    fn primary_of(&self, start_ts: Timestamp) -> String {
        self.prefix.key(&format!("a{}", start_ts.as_u64()))
    }

    async fn begin(&self) -> Result<Transaction> {
        self.with_primary(self.client.begin_pessimistic().await?)
            .await
    }

    async fn share(&self, txn: Transaction) -> Result<Transaction> {
        txn.lock_keys([&self.shared]).shared().await?;
        Ok(txn)
    }

    async fn sharing(&self) -> Result<Transaction> {
        self.share(self.begin().await?).await
    }

    /// Shares the lock until [`LOCK_TTL`] has passed.
    async fn sharing_without_heartbeats(&self) -> Result<Transaction> {
        let options = TransactionOptions::pessimistic().heartbeats(false);
        let txn = self.client.begin_with(options).await?;
        self.share(self.with_primary(txn).await?).await
    }

    /// The locks on the shared key, in the order in which their transactions began.
    async fn locks_before(&self, bound: Timestamp) -> Result<Vec<Lock>> {
        let scan = self.client.locks().scan(KeyRange::prefix(&*self.shared));
        let (mut scan, mut locks) = (scan.started_before(bound), Vec::new());
        while let Some(lock) = scan.try_next().await? {
            assert_eq!(lock.primary(), &self.primary_of(lock.held_by()).into());
            locks.push(lock);
        }
        locks.sort_by_key(Lock::held_by);
        Ok(locks)
    }

    /// Waits until exactly these transactions hold the lock: TiKV responds to a lock request before
    /// it has stored the lock.
    async fn held_by(&self, holders: &[Timestamp]) -> Result<Vec<Lock>> {
        let mut locks = Vec::new();
        eventually("the lock has its holders", async || {
            locks = self
                .locks_before(self.client.current_timestamp().await?)
                .await?;
            Ok(locks.iter().map(Lock::held_by).eq(holders.iter().copied()))
        })
        .await?;
        Ok(locks)
    }
}

fn starts<'a>(txns: impl IntoIterator<Item = &'a Transaction>) -> Vec<Timestamp> {
    txns.into_iter().map(Transaction::start_timestamp).collect()
}

async fn end(txn: Transaction, commits: bool) -> Result<()> {
    match commits {
        true => txn.commit().await.map(drop),
        false => txn.rollback().await,
    }
}

async fn assert_blocked(call: impl Future) {
    let ended = timeout(Duration::from_millis(500), call).await;
    assert!(ended.is_err(), "it has not waited for the lock");
}

#[tokio::test]
async fn an_exclusive_lock_waits_for_all_shared_ones() -> Result<()> {
    with_scene(async |it| {
        for commits in [true, false] {
            let holders = [it.sharing().await?, it.sharing().await?];
            let flags = holders[1].buffer().flags(it.shared.as_bytes());
            assert!(flags.expect("it is locked").is_locked_in_share_mode());
            let txn = it.begin().await?;
            {
                let mut locking = pin!(txn.lock_keys([&it.shared]).into_future());
                for holder in holders {
                    assert_blocked(&mut locking).await;
                    end(holder, commits).await?;
                }
                locking.await?;
            }
            it.held_by(&starts([&txn])).await?;
            txn.rollback().await?;
        }
        Ok(())
    })
    .await
}

#[tokio::test]
async fn shared_locks_wait_for_an_exclusive_one() -> Result<()> {
    with_scene(async |it| {
        for commits in [true, false] {
            let owner = it.begin().await?;
            owner.lock_keys([&it.shared]).await?;
            let (first, second) = (it.begin().await?, it.begin().await?);
            let mut both = pin!(async { tokio::try_join!(it.share(first), it.share(second)) });
            assert_blocked(&mut both).await;
            it.held_by(&starts([&owner])).await?;
            end(owner, commits).await?;
            let (first, second) = both.await?;
            it.held_by(&starts([&first, &second])).await?;
            tokio::try_join!(first.rollback(), second.rollback())?;
        }
        Ok(())
    })
    .await
}

#[tokio::test]
async fn the_shared_lock_of_a_committed_transaction_is_resolved() -> Result<()> {
    with_scene(async |it| {
        let shared = it.shared.clone();
        let without_secondaries = |wrapper: Wrapper| {
            wrapper.on_start(move |inner, action, reply| {
                if let Action::Send(rpc) = action
                    && let Command::Commit(commit) = rpc.command
                    && commit.keys[0].ends_with(shared.as_bytes())
                {
                    return Wrapper::HANDLED;
                }
                inner.start(action, reply)
            })
        };
        let failing = it.target.wrapped(without_secondaries, |_| {}).await?;
        let txn = it.with_primary(failing.begin_pessimistic().await?).await?;
        let committed = starts([&txn]);
        it.share(txn).await?.commit().await?;
        assert_eq!(it.held_by(&committed).await?[0].lock_type(), Op::Lock);

        let txn = it.begin().await?;
        txn.lock_keys([&it.shared]).await?;
        let held = it.held_by(&starts([&txn])).await?;
        assert_eq!(held[0].lock_type(), Op::PessimisticLock);
        txn.rollback().await?;
        it.held_by(&[]).await.map(drop)
    })
    .await
}

#[tokio::test]
async fn a_scan_finds_the_holders_up_to_its_timestamp() -> Result<()> {
    with_scene(async |it| {
        let txns = [
            it.sharing().await?,
            it.sharing().await?,
            it.sharing().await?,
        ];
        let starts = starts(&txns);
        it.held_by(&starts).await?;
        for (index, start) in starts.iter().enumerate() {
            for (bound, count) in [(*start, index), ((start.as_u64() + 1).into(), index + 1)] {
                let found = it.locks_before(bound).await?;
                assert_eq!(
                    Vec::from_iter(found.iter().map(Lock::held_by)),
                    starts[..count]
                );
            }
        }
        for txn in txns {
            txn.rollback().await?;
        }
        it.held_by(&[]).await.map(drop)
    })
    .await
}

#[tokio::test]
async fn only_the_expired_holders_are_removed() -> Result<()> {
    with_scene(async |it| {
        let first = it.sharing_without_heartbeats().await?;
        let second = it.sharing_without_heartbeats().await?;
        let alive = it.sharing().await?;
        let locks = it.held_by(&starts([&first, &second, &alive])).await?;
        assert!(
            locks
                .iter()
                .all(|lock| lock.lock_type() == Op::PessimisticLock)
        );
        sleep(LOCK_TTL * 3 / 2).await;
        let writer = it.client.current_timestamp().await?;
        it.client.locks().resolve_for_write(writer, locks).await?;
        it.held_by(&starts([&alive])).await?;
        alive.commit().await.map(drop)
    })
    .await
}

#[tokio::test]
async fn each_holder_releases_only_its_own_lock() -> Result<()> {
    with_scene(async |it| {
        for commits in [true, false] {
            let txns = [
                it.sharing().await?,
                it.sharing().await?,
                it.sharing().await?,
            ];
            let starts = starts(&txns);
            it.held_by(&starts).await?;
            for (ended, txn) in (1..).zip(txns) {
                end(txn, commits).await?;
                it.held_by(&starts[ended..]).await?;
            }
        }
        Ok(())
    })
    .await
}

#[tokio::test]
async fn a_prewrite_removes_an_expired_shared_lock() -> Result<()> {
    with_scene(async |it| {
        let expired = it.sharing_without_heartbeats().await?;
        sleep(LOCK_TTL * 3 / 2).await;
        it.held_by(&starts([&expired])).await?;
        let txn = it.client.begin().await?;
        txn.put(&it.shared, "new").await?;
        let commit_ts = txn.commit().await?.commit_ts.expect("it has written");
        let found = it.client.snapshot_at(commit_ts).get(&it.shared).await?;
        assert_eq!(found, Some("new".into()));
        it.held_by(&[]).await?;
        expired.rollback().await
    })
    .await
}

#[tokio::test]
async fn fair_locking_waits_for_a_shared_lock() -> Result<()> {
    with_scene(async |it| {
        let (holder, txn) = (it.sharing().await?, it.begin().await?);
        it.held_by(&starts([&holder])).await?;
        let statement = txn.fair_locking()?;
        {
            let mut locking = pin!(txn.lock_keys([&it.shared]).into_future());
            assert_blocked(&mut locking).await;
            holder.rollback().await?;
            locking.await?;
        }
        statement.finish().await?;
        it.held_by(&starts([&txn])).await?;
        txn.rollback().await
    })
    .await
}
