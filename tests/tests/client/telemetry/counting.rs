//! Each call is counted once, with its own result.

use std::sync::Arc;
use std::time::Duration;

use tikv_core::driver::Measure;
use tikv_core::{Error, ProtocolConfig, RawClient, Result, TransactionClient, TransactionOptions};
use tikv_mock::Failure;
use tikv_mock::sim::Sim;
use tikv_proto::kvrpcpb;
use tikv_tests::kit::{Record, Wrapper};

use crate::{SECOND, add_rule, calm, fail_once};

/// A driver, and the calls that have ended on it.
struct Counting(Arc<Wrapper>, Record<String>);

impl Counting {
    async fn client(sim: &Sim) -> Result<(TransactionClient, Counting)> {
        let calls = Record::default();
        let counted = calls.clone();
        let driver = Wrapper::new(Arc::new(sim.driver())).with_metrics();
        let driver = Arc::new(driver.on_measure(move |measure| {
            if let Measure::CallEnded(ended) = measure {
                counted.push(format!("{} {}", ended.call, ended.result.name()));
            }
        }));
        let config = ProtocolConfig::default();
        let client = TransactionClient::connect_on(driver.clone(), sim.pd_endpoints(), config);
        Ok((client.await?, Counting(driver, calls)))
    }

    /// Runs a call, and checks what it adds to the counts.
    async fn expect(&self, counted: &str, call: impl IntoFuture) {
        self.1.take();
        call.await;
        assert_eq!(self.1.take().join(", "), counted);
    }
}

#[test]
fn calls_that_fail_in_an_outage_are_counted() {
    calm(&[])
        .configure(|config| config.pd_members = 1)
        .run(async |sim| {
            let (client, counts) = Counting::client(&sim).await?;
            let client = client.with_timeout(SECOND);
            let txn = client.begin_pessimistic().await?;
            txn.put("a", "1").await?;
            let pipelined = client.begin_with(TransactionOptions::pipelined()).await?;
            pipelined.batch_delete(["x", "z"]).await?;
            pipelined.flush().await?;
            sim.partition_pd_from_clients(0, 60 * SECOND);
            add_rule(&sim, |it| it.store.map(|_| Failure::Delay(60 * SECOND)));
            counts
                .expect(
                    "scan_for_update timeout",
                    txn.scan_for_update(..).into_vec(),
                )
                .await;
            counts
                .expect("heartbeat timeout", txn.send_heartbeat())
                .await;
            counts.expect("get timeout", pipelined.get("y")).await;
            counts
                .expect("batch_get timeout", pipelined.batch_get(["y"]))
                .await;
            counts
                .expect("pipelined_write timeout", pipelined.insert("y", "1"))
                .await;
            Ok(())
        });
}

#[test]
fn calls_that_are_refused_at_once_are_counted() {
    calm(&[]).run(async |sim| {
        let (client, counts) = Counting::client(&sim).await?;
        let (regions, pd) = (client.regions(), client.pd());
        let options = TransactionOptions::optimistic().resolve_locks(false);
        let nothing = async |_| Result::<_>::Ok(());
        counts
            .expect(
                "transact invalid",
                client.transact_with(options.clone(), nothing),
            )
            .await;
        counts
            .expect(
                "timestamp invalid",
                client.begin_with(options.lock_timeout(SECOND)),
            )
            .await;
        counts
            .expect("split invalid", regions.split_at([vec![1; 9_000]]))
            .await;
        counts
            .expect(
                "for_each invalid",
                regions.for_each(.., async |_| Ok(())).concurrency(0),
            )
            .await;
        counts
            .expect("watch invalid", pd.watch_metadata("b".."a", None))
            .await;
        let get = || client.send(kvrpcpb::GetRequest::default());
        counts.expect("send invalid", get()).await;
        counts
            .expect("send invalid", async {
                get().over([..]).stream().try_next().await
            })
            .await;
        let txn = client.begin_pessimistic().await?;
        txn.clone().rollback().await?;
        counts.expect("lock_keys invalid", txn.put("a", "1")).await;
        counts.expect("commit invalid", txn.commit()).await;

        let connect = |pd| RawClient::connect_on(counts.0.clone(), pd, ProtocolConfig::default());
        counts.expect("connect invalid", connect(Vec::new())).await;
        let raw = connect(sim.pd_endpoints()).await?;
        counts
            .expect(
                "raw_put invalid",
                raw.put_with_ttl("a", "1", Duration::ZERO),
            )
            .await;
        counts
            .expect(
                "raw_delete_range invalid",
                raw.delete_range(vec![1; 9_000]..),
            )
            .await;
        Ok(())
    });
}

#[test]
fn the_steps_of_a_call_and_the_errors_that_it_handles_are_not_counted() {
    calm(&["b"]).run(async |sim| {
        let (client, counts) = Counting::client(&sim).await?;
        client
            .batch_put([("a", "1"), ("b", "1"), ("c", "1")])
            .await?;
        let (holder, txn) = (
            client.begin_pessimistic().await?,
            client.begin_pessimistic().await?,
        );
        holder.put("a", "2").await?;
        txn.put("b", "2").await?;
        counts
            .expect("lock_keys ok", txn.batch_get_for_update(["b", "c"]))
            .await;
        counts
            .expect(
                "scan_for_update ok",
                txn.scan_for_update(..).skip_locked().into_vec(),
            )
            .await;
        let poll = client.transact_with(TransactionOptions::pessimistic(), async |txn| {
            let job = txn.scan_for_update(..).skip_locked().try_next().await?;
            job.ok_or(Error::Aborted {
                message: "no job".into(),
            })
        });
        counts
            .expect(
                "timestamp ok, scan_for_update ok, rollback ok, transact invalid",
                poll,
            )
            .await;

        let mut scan = client
            .snapshot()
            .await?
            .with_timeout(SECOND)
            .scan(..)
            .prefetch(1);
        let mut delay = Some(Failure::Delay(2 * SECOND));
        add_rule(&sim, move |request| {
            let is_second = request.is("Scan") && request.keys[0] >= "b".into();
            delay.take_if(|_| is_second)
        });
        scan.try_next().await?;
        counts.expect("", sim.sleep(3 * SECOND)).await;
        counts.expect("scan ok", scan.try_next()).await;
        Ok(())
    });
}

#[test]
fn transact_does_not_treat_a_locked_row_as_an_outage() {
    for skips in [true, false] {
        calm(&[]).run(async move |sim| {
            let client = crate::with_old(&sim, &["job"]).await?;
            let worker = client.begin_pessimistic().await?;
            worker.lock_keys(["job"]).await?;
            let options = TransactionOptions::pessimistic().heartbeats(false);
            let sold = client.transact_with(options, async |txn| {
                if let Some(stock) = txn.get_for_update("stock").await? {
                    return Ok(stock);
                }
                // The lock expires, so the error below rests on an outdated value.
                sim.sleep(25 * SECOND).await;
                client.put("stock", "5").await?;
                let mut scan = txn.scan_for_update("job".."k").skip_locked();
                match skips {
                    true => assert_eq!(scan.try_next().await?, None),
                    false => assert!(txn.lock_keys(["job"]).no_wait().await.is_err()),
                }
                fail_once(&sim, "Prewrite", Failure::Delay(2 * SECOND));
                Err(Error::invalid_argument("sold out"))
            });
            assert_eq!(sold.await?, "5");
            Ok(())
        });
    }
}

#[test]
fn a_request_that_outlives_its_dropped_call_is_not_counted_as_a_timeout() {
    calm(&[]).run(async |sim| {
        let (client, counts) = Counting::client(&sim).await?;
        let snapshot = client.snapshot().await?.with_timeout(SECOND);
        for (is_resumed, counted) in [(true, "scan ok"), (false, "scan dropped")] {
            fail_once(&sim, "Scan", Failure::Delay(5 * SECOND));
            let call = async {
                let mut scan = snapshot.scan(..);
                assert_eq!(sim.within(SECOND / 10, scan.try_next()).await, None);
                sim.sleep(2 * SECOND).await;
                if is_resumed {
                    assert_eq!(scan.try_next().await, Ok(None));
                }
            };
            counts.expect(counted, call).await;
        }
        Ok(())
    });
}

#[test]
fn a_watch_that_fails_is_counted() {
    let one_member = calm(&[]).configure(|config| config.pd_members = 1);
    one_member.run(async |sim| {
        let (client, counts) = Counting::client(&sim).await?;
        let mut watch = client.pd().watch_keyspaces();
        let _outage = sim.cluster().stop_pd();
        counts.expect("watch unavailable", watch.try_next()).await;
        Ok(())
    });
}
