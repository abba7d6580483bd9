//! Errors and metrics name the real cause, and have the whole duration.

use std::sync::Arc;

use tikv_core::ProtocolConfig;
use tikv_core::driver::Measure;
use tikv_tests::kit::{Record, Wrapper};

use super::*;
use crate::{clear_rules, fail, fail_once};

/// A client with the option, and the name, the result and the duration of each of its calls.
async fn measured(
    sim: &Sim,
) -> Result<(
    TransactionClient,
    Record<(&'static str, &'static str, Duration)>,
)> {
    let calls = Record::default();
    let ended = calls.clone();
    let driver = Wrapper::new(Arc::new(sim.driver())).with_metrics();
    let driver = Arc::new(driver.on_measure(move |measure| {
        if let Measure::CallEnded(call) = measure {
            ended.push((call.call, call.result.name(), call.time));
        }
    }));
    let config = ProtocolConfig::default();
    let client = TransactionClient::connect_on(driver, sim.pd_endpoints(), config).await?;
    client.put("a", "0").await?;
    calls.take();
    Ok((client.with_group_commit(), calls))
}

#[test]
fn each_timeout_names_the_failure_of_the_store() {
    for (request, failure, cause) in [
        ("Prewrite", Failure::ServerIsBusy, "server_is_busy"),
        ("Prewrite", Failure::DiskFull, "disk_full"),
        ("Prewrite", Failure::NotLeader, "not_leader"),
        ("Prewrite", Failure::Delay(60 * SECOND), "store"),
        ("BatchGet", Failure::ServerIsBusy, "server_is_busy"),
    ] {
        for keys in [200, 3] {
            calm(&[]).run(async |sim| {
                let (client, calls) = measured(&sim).await?;
                let _idle = idle_calls(&client);
                let hurried = client.with_timeout(SECOND / 2);
                fail(&sim, request, failure.clone());
                if request == "BatchGet" {
                    fail(&sim, "Get", failure.clone());
                }
                let update = async |index: u32| {
                    sim.sleep(WAY / 4 * index).await;
                    let key = format!("b{}", index % keys);
                    hurried.update(key, increment).await.unwrap_err()
                };
                for error in join_all((0..200).map(update)).await {
                    assert!(error.to_string().contains(cause), "{failure:?}: {error}");
                }
                let conflicts = calls.count_if(|call| (call.0, call.1) == ("update", "conflict"));
                assert_eq!(conflicts, 0, "{failure:?}");
                Ok(())
            });
        }
    }
}

#[test]
fn a_call_that_continues_alone_is_counted_once_with_its_whole_duration() {
    calm(&[]).run(async |sim| {
        let (client, calls) = measured(&sim).await?;
        let _idle = idle_calls(&client);
        fail_once(&sim, "Get", Failure::Delay(SECOND));
        let began = sim.now();
        let large = |_| Update::put(vec![0; 200_000]);
        client.update("k", large).await?;
        let updates = calls.select(|call| (call.0 == "update").then_some(*call));
        assert_eq!(updates, [("update", "ok", sim.now() - began)]);
        Ok(())
    });
}

#[test]
fn timeouts_name_a_lock_while_it_is_held_and_then_the_silent_store() {
    calm(&[]).run(async |sim| {
        let (client, calls) = measured(&sim).await?;
        let _idle = idle_calls(&client);
        let holder = client.begin_pessimistic().await?;
        holder.lock_keys(["k"]).await?;
        let hurried = client.with_timeout(SECOND / 2);
        let update = async |index: u32| {
            sim.sleep(TRIP * index).await;
            hurried.update("k", increment).await
        };
        let outage = async {
            sim.sleep(3 * SECOND).await;
            assert_eq!(
                calls.count_if(|call| (call.0, call.1) == ("update", "timeout")),
                0
            );
            fail(&sim, "Prewrite", Failure::Delay(60 * SECOND));
            holder.rollback().await
        };
        let (results, ended) = join(join_all((0..400).map(update)), outage).await;
        let text = |result: &Result<Updated>| result.as_ref().unwrap_err().to_string();
        for error in results[..100].iter().map(text) {
            assert!(error.contains("key k"), "{error}");
        }
        for error in results[300..].iter().map(text) {
            assert!(
                error.contains("store") && !error.contains("key k"),
                "{error}"
            );
        }
        Ok(ended?)
    });
}

#[test]
fn an_earlier_refusal_does_not_hide_a_silent_store() {
    calm(&[]).run(async |sim| {
        let client = grouping(&sim).await?;
        let _idle = idle_calls(&client);
        let hurried = client.with_timeout(SECOND / 2);
        fail(&sim, "Prewrite", Failure::ServerIsBusy);
        let put = async |index: u32| {
            sim.sleep(TRIP * index).await;
            if index == 50 {
                clear_rules(&sim);
                fail(&sim, "Prewrite", Failure::Delay(60 * SECOND));
            }
            hurried.put("k", "1").await.unwrap_err().to_string()
        };
        for error in &join_all((0..200).map(put)).await[150..] {
            assert!(error.contains("no response"), "{error}");
        }
        Ok(())
    });
}
