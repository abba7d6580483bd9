//! Changes of the buffer that would remove only a part of a commit's writes.

use std::future::IntoFuture;

use futures_util::future::join3;
use tikv_core::txn::buffer::FlagOp;
use tikv_core::{Error, Transaction, TransactionOptions};

use crate::{SECOND, WAY, calm, client_with, with_old};

fn reset(txn: &Transaction) {
    txn.buffer().reset();
}

fn replace(txn: &Transaction) {
    drop(std::mem::take(&mut *txn.buffer()));
}

#[test]
fn a_pipelined_commit_fails_if_the_buffer_was_cleared_after_a_flush_began() {
    for clear in [reset, replace] {
        for (waits, flushes_again) in [(false, false), (true, false), (true, true)] {
            calm(&[]).run(async move |sim| {
                let client = client_with(&sim, |config| {
                    config.txn.flush_min_keys = 10;
                    config.txn.flush_min_bytes = 1;
                });
                let options = TransactionOptions::pipelined();
                let txn = client.await?.begin_with(options).await?;
                for number in 0..15 {
                    txn.put(format!("row/{number}"), "1").await?;
                }
                if waits {
                    sim.sleep(SECOND).await;
                }
                clear(&txn);
                if flushes_again {
                    txn.put("z", "1").await?;
                    txn.flush().await?;
                }

                let ended = txn.commit().await;
                assert!(
                    matches!(ended, Err(Error::InvalidArgument { .. })),
                    "{ended:?}"
                );
                sim.cluster().assert_no_locks();
                assert_eq!(sim.cluster().get("row/0"), None);
                Ok(())
            });
        }
    }
}

#[test]
fn a_pipelined_transaction_commits_the_writes_after_a_reset_before_its_first_flush() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin_with(TransactionOptions::pipelined()).await?;
        txn.put("a", "1").await?;
        reset(&txn);
        txn.put("b", "1").await?;
        txn.flush().await?;
        txn.commit().await?;
        assert_eq!(client.get("a").await?, None);
        assert_eq!(client.get("b").await?, Some("1".into()));
        Ok(())
    });
}

#[test]
fn a_clone_cannot_remove_writes_from_a_commit_that_waits() {
    fn flag(txn: &Transaction) {
        let flagged = txn.buffer().update_flags(b"k", &[FlagOp::SetNewlyInserted]);
        flagged.expect("the key is short");
    }
    type Change = fn(&Transaction);
    let changes: [(Change, bool); 3] = [(reset, true), (flag, true), (replace, false)];
    for (change, commits) in changes {
        for is_pipelined in [false, true] {
            calm(&[]).run(async move |sim| {
                let client = with_old(&sim, &["k"]).await?;
                let options = if is_pipelined {
                    TransactionOptions::pipelined()
                } else {
                    TransactionOptions::pessimistic()
                };
                let txn = client.begin_with(options).await?;
                txn.put("a", "1").await?;
                let earlier_call = async {
                    if is_pipelined {
                        txn.flush().await
                    } else {
                        txn.lock_keys(["b"]).into_future().await.map(drop)
                    }
                };
                let commit = async {
                    txn.buffer().delete(b"k")?;
                    txn.clone().commit().await
                };
                let change_soon = async {
                    sim.sleep(WAY).await;
                    change(&txn);
                };

                let (_, ended, ()) = join3(earlier_call, commit, change_soon).await;
                assert_eq!(ended.is_ok(), commits, "{ended:?}");
                assert_eq!(client.get("a").await?.is_some(), commits);
                assert_eq!(client.get("k").await?.is_none(), commits);
                sim.sleep(SECOND).await;
                sim.cluster().assert_no_locks();
                Ok(())
            });
        }
    }
}

#[test]
fn a_reset_after_the_commit_leaves_the_writes_readable_and_the_buffer_closed() {
    calm(&[]).run(async |sim| {
        let txn = sim.client().await?.begin().await?;
        txn.put("k", "1").await?;
        txn.clone().commit().await?;
        {
            let mut buffer = txn.buffer();
            buffer.reset();
            assert_eq!(buffer.put(b"k", b"2"), Err(Error::TransactionEnded));
        }
        assert_eq!(txn.get("k").await?, Some("1".into()));
        Ok(())
    });
}

#[test]
fn a_reset_after_an_explicit_flush_fails_the_commit_only_if_it_clears_a_write() {
    for writes_again in [false, true] {
        calm(&[]).run(async |sim| {
            let client = sim.client().await?;
            let txn = client.begin_with(TransactionOptions::pipelined()).await?;
            txn.put("a", "1").await?;
            txn.flush().await?;
            if writes_again {
                txn.put("b", "1").await?;
            }
            reset(&txn);
            assert_eq!(txn.commit().await.is_err(), writes_again);
            assert_eq!(client.get("a").await?.is_none(), writes_again);
            Ok(())
        });
    }
}
