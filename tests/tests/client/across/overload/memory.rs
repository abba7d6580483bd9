//! Background work keeps no values, neither written nor read.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use tikv_core::wire::Command;
use tikv_core::{Result, Transaction, TransactionOptions};

use super::{Probe, SECOND, TIMEOUT, all_modes, hang};
use crate::{calm, two_phase};

/// A value that is too large to be copied, and a reference that shows whether it is freed.
fn tracked() -> (Bytes, Weak<[u8]>) {
    let value: Arc<[u8]> = vec![7; 8 << 10].into();
    (Bytes::from_owner(value.clone()), Arc::downgrade(&value))
}

/// Reads one tracked value, and writes another.
async fn read_and_write(probe: &Probe, txn: &Transaction) -> Result<[Weak<[u8]>; 2]> {
    let [(read, of_read), (written, of_written)] = [tracked(), tracked()];
    *probe.queue.next_value.lock().unwrap() = Some(read);
    assert!(txn.get("r").await?.is_some());
    txn.put("a", written).await?;
    txn.put("z", "1").await?;
    Ok([of_read, of_written])
}

fn kept(values: &[Weak<[u8]>; 2]) -> [bool; 2] {
    values.each_ref().map(|value| value.strong_count() > 0)
}

#[test]
fn the_removal_of_locks_keeps_no_value() {
    for options in all_modes() {
        for end in ["commit", "failed commit", "drop"] {
            calm(&["m"]).run(async |sim| {
                let (probe, client) = Probe::connect(&sim, |_| {}).await?;
                let options = match end {
                    "failed commit" => options.clone().async_commit(false),
                    _ => options.clone(),
                };
                let txn = client
                    .with_timeout(TIMEOUT)
                    .begin_with(options.clone())
                    .await?;
                let values = read_and_write(&probe, &txn).await?;
                txn.flush().await?;
                assert!(kept(&values)[0]);
                super::delay_writes(&sim, move |request| {
                    let hangs = match &request.message {
                        Command::Prewrite(_) => end == "failed commit",
                        Command::Commit(_) => request.keys == ["z".into()],
                        _ => true,
                    };
                    hangs.then_some(3600 * SECOND)
                });
                match end {
                    "drop" => drop(txn),
                    _ => drop(txn.commit().await),
                }
                sim.sleep(SECOND).await;
                assert_eq!(kept(&values), [false; 2], "{options:?}, {end}");
                Ok(())
            });
        }
    }
}

#[test]
fn a_late_lock_request_keeps_no_value() {
    calm(&["m"]).run(async |sim| {
        let (probe, client) = Probe::connect(&sim, |_| {}).await?;
        let txn = client.with_timeout(TIMEOUT).begin_pessimistic().await?;
        let values = read_and_write(&probe, &txn).await?;
        hang(&sim, &["PessimisticLock"]);
        assert!(txn.put("k", "1").await.is_err());
        txn.commit().await?;
        sim.sleep(SECOND).await;
        assert_eq!(kept(&values), [false; 2]);
        assert_eq!(client.close(SECOND).await.left, 1);
        Ok(())
    });
}

#[test]
fn an_abandoned_commit_keeps_only_its_writes() {
    for (options, command) in [
        (TransactionOptions::optimistic(), &["Prewrite"]),
        (two_phase(), &["Commit"]),
    ] {
        calm(&["m"]).run(async |sim| {
            let (probe, client) = Probe::connect(&sim, |_| {}).await?;
            let txn = client
                .with_timeout(TIMEOUT)
                .begin_with(options.clone())
                .await?;
            let values = read_and_write(&probe, &txn).await?;
            hang(&sim, command);
            assert!(txn.commit().await.is_err_and(|it| it.is_undetermined()));
            assert!(!kept(&values)[0]);
            sim.sleep(21 * SECOND).await;
            assert_eq!(kept(&values), [false; 2]);
            Ok(())
        });
    }
}
