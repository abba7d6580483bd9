//! A closed driver drops the tasks that stand in for calls that are not polled. Other calls must
//! still end.

use std::num::{NonZeroU32, NonZeroUsize};
use std::sync::Arc;

use futures_util::future::{join, join_all, maybe_done};
use tikv_core::{ProtocolConfig, Timestamp, TransactionClient};
use tikv_mock::sim::SimDriver;
use tikv_tests::searches::contention::{Write, data_centre};

use super::*;

/// A call that takes something for which others wait, or waits for it.
#[derive(Clone, Copy, Debug)]
enum Call {
    Lock,
    /// A lock call that first asks PD whether its timestamp has been reached.
    LockAt,
    /// A statement that ends its attempt, and gets a timestamp for the next one.
    Retry,
    PessimisticCommit,
    PessimisticRollback,
    Flush,
    PipelinedCommit,
    PipelinedRollback,
    LatchedCommit,
    BusyKey(Write),
    Grouped(Write),
    Barrier,
    Watch,
    Close,
}

/// The objects that the calls of one run share.
struct Shared {
    driver: SimDriver,
    client: TransactionClient,
    pessimistic: Transaction,
    pipelined: Transaction,
    /// A timestamp that `client` does not know.
    now: Timestamp,
}

impl Shared {
    async fn new(sim: &Sim) -> Result<Self> {
        let mut config = ProtocolConfig::default();
        config.txn.local_latches = NonZeroUsize::new(100);
        config.stores.max_in_flight = NonZeroU32::new(4);
        let driver = sim.driver();
        let endpoints = sim.pd_endpoints();
        let client = TransactionClient::connect_on(Arc::new(driver.clone()), endpoints, config);
        let client = client.await?;
        client.put("warm", "1").await?;
        Ok(Shared {
            driver,
            pessimistic: client.begin_pessimistic().await?,
            pipelined: client.begin_with(TransactionOptions::pipelined()).await?,
            now: client_with(sim, |_| {}).await?.current_timestamp().await?,
            client,
        })
    }

    async fn run(&self, call: Call) -> Result<()> {
        let client = &self.client;
        match call {
            Call::Lock => self.pessimistic.put("a", "1").await,
            Call::LockAt => {
                let lock = self.pessimistic.lock_keys(["b"]).for_update_ts(self.now);
                lock.await.map(drop)
            }
            Call::Retry => self.pessimistic.fair_locking()?.retry().await,
            Call::PessimisticCommit => self.pessimistic.clone().commit().await.map(drop),
            Call::PessimisticRollback => self.pessimistic.clone().rollback().await,
            Call::Flush => {
                self.pipelined.put("a", "1").await?;
                self.pipelined.flush().await
            }
            Call::PipelinedCommit => self.pipelined.clone().commit().await.map(drop),
            Call::PipelinedRollback => self.pipelined.clone().rollback().await,
            Call::LatchedCommit => {
                let txn = crate::writing(client, &["a", "b"]).await?;
                txn.commit().await.map(drop)
            }
            Call::BusyKey(write) => write.run(client).await,
            Call::Grouped(write) => write.run(&client.with_group_commit()).await,
            Call::Barrier => {
                let gc = client.gc();
                gc.barrier("reader", self.now, 60 * SECOND).await.map(drop)
            }
            Call::Watch => client.watch("a".."c").await.map(drop),
            Call::Close => {
                client.clone().close(60 * SECOND).await;
                Ok(())
            }
        }
    }
}

/// Keeps three calls after polling them for a while, and closes the driver before or during the
/// other call.
fn ends_beside(kept: Call, other: Call) {
    for polled_for in [0, 1, 4, 20].map(ms) {
        for closed_after in [None, Some(Duration::ZERO), Some(ms(3))] {
            data_centre().run(async move |sim| {
                let shared = Shared::new(&sim).await?;
                let mut calls = pin!(maybe_done(join_all([kept; 3].map(|call| shared.run(call)))));
                poll_immediate(&mut calls).await;
                sim.within(polled_for, &mut calls).await;

                let close = async {
                    if let Some(time) = closed_after {
                        sim.sleep(time).await;
                    }
                    shared.driver.close();
                };
                let ended = sim.within(SECOND, join(close, shared.run(other))).await;
                assert!(
                    ended.is_some(),
                    "{other:?} waits for {kept:?}, polled for {polled_for:?}, closed after \
                     {closed_after:?}"
                );
                // The kept calls end too, once they are polled.
                promptly(&sim, calls).await;
                Ok(())
            });
        }
    }
}

/// Tries each pair of the calls.
fn end_beside_each_other(calls: &[Call]) {
    for &kept in calls {
        for &other in calls.iter().chain([&Call::Close]) {
            ends_beside(kept, other);
        }
    }
}

const PESSIMISTIC_CALLS: [Call; 5] = [
    Call::Lock,
    Call::LockAt,
    Call::Retry,
    Call::PessimisticCommit,
    Call::PessimisticRollback,
];

#[test]
fn calls_of_a_pessimistic_transaction_end() {
    end_beside_each_other(&PESSIMISTIC_CALLS);
}

/// The caller takes over from the task, also while a request of that task is in flight.
#[test]
fn calls_that_have_waited_for_a_lock_call_end() {
    for call in PESSIMISTIC_CALLS {
        for closed_after in (0..20).map(|step| Duration::from_micros(100 * step)) {
            data_centre().run(async move |sim| {
                let shared = Shared::new(&sim).await?;
                let _lock = begin(shared.run(Call::Lock)).await;
                let close = async {
                    sim.sleep(closed_after).await;
                    shared.driver.close();
                };
                let ended = sim.within(SECOND, join(shared.run(call), close)).await;
                assert!(ended.is_some(), "{call:?}, closed after {closed_after:?}");
                Ok(())
            });
        }
    }
}

#[test]
fn calls_of_a_pipelined_transaction_end() {
    end_beside_each_other(&[Call::Flush, Call::PipelinedCommit, Call::PipelinedRollback]);
}

#[test]
fn commits_with_the_same_latches_end() {
    end_beside_each_other(&[Call::LatchedCommit]);
}

#[test]
fn writes_of_a_busy_key_end() {
    end_beside_each_other(&[
        Call::BusyKey(Write::Put),
        Call::BusyKey(Write::Update),
        Call::BusyKey(Write::TwoKeys),
    ]);
}

#[test]
fn writes_of_a_group_end() {
    end_beside_each_other(&[Call::Grouped(Write::Put), Call::Grouped(Write::Update)]);
}

#[test]
fn requests_for_the_same_barrier_end() {
    end_beside_each_other(&[Call::Barrier]);
}

#[test]
fn starts_of_feeds_end() {
    end_beside_each_other(&[Call::Watch]);
}

/// Closes the driver while a commit waits for a lock call that follows `prepare`.
fn commit_behind_a_lock_call(prepare: impl AsyncFnOnce(&Transaction) -> Result<()>) -> Result<()> {
    let mut ended = None;
    data_centre().run(async |sim| {
        let shared = Shared::new(&sim).await?;
        let txn = &shared.pessimistic;
        prepare(txn).await?;
        let _put = begin(txn.put("a", "1")).await;
        let commit = begin(txn.clone().commit()).await;
        shared.driver.close();
        ended = Some(promptly(&sim, commit).await);
        Ok(())
    });
    ended.expect("the commit has ended").map(drop)
}

#[test]
fn a_commit_without_writes_or_locks_succeeds() {
    assert_eq!(commit_behind_a_lock_call(async |_| Ok(())), Ok(()));
    let filtered = commit_behind_a_lock_call(async |txn| {
        txn.set_write_filter(|_, _, _| false)?;
        txn.buffer().put(b"b", b"1")
    });
    assert_eq!(filtered, Ok(()));
}

#[test]
fn a_commit_with_a_write_or_a_lock_fails() {
    let write = commit_behind_a_lock_call(async |txn| txn.put("b", "1").await);
    let lock = commit_behind_a_lock_call(async |txn| txn.lock_keys(["b"]).await.map(drop));
    let unlocked_write = commit_behind_a_lock_call(async |txn| txn.buffer().put(b"b", b"1"));
    assert_eq!(write, Err(Error::Closed));
    assert_eq!(lock, Err(Error::Closed));
    assert!(unlocked_write.is_err_and(|error| !error.is_undetermined()));
}

#[test]
fn a_statement_is_finished_behind_its_lock_call() {
    data_centre().run(async |sim| {
        let shared = Shared::new(&sim).await?;
        let txn = &shared.pessimistic;
        let statement = txn.fair_locking()?;
        let _put = begin(txn.put("a", "1")).await;
        let finish = begin(statement.finish()).await;
        shared.driver.close();
        Ok(promptly(&sim, finish).await?)
    });
}

#[test]
fn a_refused_commit_keeps_its_error_during_its_rollback() {
    for closed_after in (0..20).map(|step| Duration::from_micros(100 * step)) {
        data_centre().run(async |sim| {
            let shared = Shared::new(&sim).await?;
            let txn = &shared.pessimistic;
            let _statement = txn.fair_locking()?;
            txn.lock_keys(["a"]).await?;
            let commit = begin(txn.clone().commit()).await;
            sim.sleep(closed_after).await;
            shared.driver.close();
            let refused = promptly(&sim, commit).await;
            assert!(
                matches!(refused, Err(Error::InvalidArgument { .. })),
                "{refused:?} after {closed_after:?}"
            );
            Ok(())
        });
    }
}
