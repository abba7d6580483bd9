//! The changes of PD that a client notices and reports.

use tikv_core::driver::{Event, TransportError};
use tikv_core::wire::Response;
use tikv_core::{Result, TransactionClient};
use tikv_mock::Failure;
use tikv_mock::sim::Sim;
use tikv_proto::pdpb;

use super::{Routed, SECOND, url_of, with_members};
use crate::fail;

async fn connect(sim: &Sim) -> Result<(TransactionClient, Routed)> {
    let driver = Routed::new(sim);
    let client =
        TransactionClient::connect_on(driver.driver(), url_of(sim, 0), Default::default()).await?;
    client.get("k").await?;
    Ok((client, driver))
}

/// Whether PD is available, by each event that says so.
fn availability(driver: &Routed) -> Vec<bool> {
    let state = |event: &Event| match event {
        Event::PdAvailable { .. } => Some(true),
        Event::PdUnavailable { .. } => Some(false),
        _ => None,
    };
    driver.events.select(state)
}

#[test]
fn an_outage_is_reported_once_although_members_respond() {
    with_members(3).run(async |sim| {
        let (client, driver) = connect(&sim).await?;
        let (outage, brief) = (sim.cluster().stop_pd(), client.with_timeout(20 * SECOND));
        brief.current_timestamp().await.unwrap_err();
        // A starting member responds so, before it checks whether it leads.
        let mut starting = pdpb::GetOperatorResponse::default();
        starting.header.get_or_insert_default().error = Some(pdpb::Error {
            r#type: pdpb::ErrorType::NotBootstrapped.into(),
            message: "cluster is not bootstrapped".into(),
        });
        crate::fail_once(
            &sim,
            "GetOperator",
            Failure::Reply(Box::new(Response::GetOperator(starting))),
        );
        brief
            .pd()
            .send(pdpb::GetOperatorRequest::default())
            .await
            .unwrap_err();
        assert_eq!(availability(&driver), [false]);
        drop(outage);
        client.current_timestamp().await?;
        assert_eq!(availability(&driver), [false, true]);
        Ok(())
    });
}

#[test]
fn a_leader_that_serves_timestamps_but_no_members_is_available() {
    with_members(3).run(async |sim| {
        let (client, driver) = connect(&sim).await?;
        fail(&sim, "GetMembers", Failure::LoseReply);
        for _ in 0..130 {
            client.current_timestamp().await?;
            sim.sleep(SECOND).await;
        }
        assert_eq!(availability(&driver), [false; 0]);
        Ok(())
    });
}

/// The times are those of the book.
#[test]
fn a_new_member_is_discovered_before_the_old_one_leaves() {
    for (ages, overlap) in [(0..60, 30), (200..260, 90)] {
        for age in ages.step_by(7) {
            with_members(2).run(async |sim| {
                let advertise =
                    |urls| sim.with_cluster(|cluster, _| cluster.pd_mut().set_client_urls(1, urls));
                let new = url_of(&sim, 1);
                advertise(Vec::new());
                let (client, driver) = connect(&sim).await?;
                sim.sleep(age * SECOND).await;
                advertise(vec![new]);
                sim.sleep(overlap * SECOND).await;
                driver.refuse(&url_of(&sim, 0));
                sim.with_cluster(|cluster, now_ms| cluster.pd_mut().set_leader(now_ms, Some(1)));
                client.current_timestamp().await?;
                Ok(())
            });
        }
    }
}

#[test]
fn timestamps_that_go_backwards_are_reported_once() {
    for is_found_by_driver in [false, true] {
        with_members(1).run(async |sim| {
            let (client, driver) = connect(&sim).await?;
            let before = client.current_timestamp().await?;
            let (address, message) = ("pd".into(), "it is 5 ms behind".into());
            let granted = match is_found_by_driver {
                true => Err(TransportError::Decode { address, message }),
                false => Ok(before),
            };
            driver.routes().grants = vec![granted; 3];
            assert!(client.current_timestamp().await? > before);
            let mut events = driver.events.all();
            events.retain(|it| matches!(it, Event::TimestampRejected { .. }));
            assert_eq!(events.len(), 1);
            Ok(())
        });
    }
}
