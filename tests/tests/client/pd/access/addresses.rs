//! The addresses that the user gives, and those that PD advertises.

use tikv_core::wire::Response;
use tikv_core::{Error, ProtocolConfig, RawClient, Result, TransactionClient};
use tikv_mock::Failure;
use tikv_mock::cluster::pd::tso::service::TsoService;
use tikv_mock::sim::Sim;
use tikv_proto::pdpb;

use super::{Routed, SECOND, SERVICE, url_of, with_members};
use crate::{fail, leader_of};

fn advertise(sim: &Sim, url: &str) {
    sim.with_cluster(|cluster, _| cluster.pd_mut().set_client_urls(0, vec![url.into()]));
}

async fn connect(driver: &Routed, endpoint: &str) -> Result<TransactionClient> {
    let config = ProtocolConfig::default();
    let client = TransactionClient::connect_on(driver.driver(), endpoint, config).await?;
    Ok(client.with_timeout(8 * SECOND))
}

#[track_caller]
fn assert_advice<T>(result: Result<T>, option: Option<&str>) {
    let error = result.map(drop).unwrap_err().to_string();
    let words = ["PD advertises", "grpc.address_map", option.unwrap_or("--")];
    let said = words.map(|words| error.contains(words));
    assert_eq!(said, [option.is_some(); 3], "{error}");
}

#[test]
fn the_configured_endpoint_is_queried_after_all_members_have_moved() {
    with_members(1).run(async |sim| {
        let driver = Routed::new(&sim);
        let client = connect(&driver, SERVICE).await?;
        for next in ["http://second:2379", "http://third:2379"] {
            client.current_timestamp().await?;
            driver.refuse(&url_of(&sim, 0));
            advertise(&sim, next);
        }
        client.current_timestamp().await?;
        Ok(())
    });
}

#[test]
fn a_configured_endpoint_that_reports_another_cluster_is_not_used() {
    with_members(1).run(async |sim| {
        let driver = Routed::new(&sim);
        let client = connect(&driver, SERVICE).await?;
        client.current_timestamp().await?;
        driver.refuse(&url_of(&sim, 0));
        advertise(&sim, "http://other:2379");

        let leader = pdpb::Member {
            client_urls: vec!["http://other:2379".into()],
            ..Default::default()
        };
        let of_another_cluster = Response::GetMembers(pdpb::GetMembersResponse {
            header: Some(pdpb::ResponseHeader {
                cluster_id: 4242,
                error: None,
            }),
            leader: Some(leader.into()),
            ..Default::default()
        });
        let reply = Failure::Reply(Box::new(of_another_cluster));
        fail(&sim, "GetMembers", reply);
        let failed = client.current_timestamp().await;
        assert!(
            matches!(failed, Err(Error::DeadlineExceeded(_))),
            "{failed:?}"
        );
        Ok(())
    });
}

#[test]
fn errors_name_the_option_for_an_advertised_address_of_pd() {
    with_members(1).run(async |sim| {
        let driver = Routed::new(&sim);
        driver.refuse(&url_of(&sim, 0));
        let client = connect(&driver, SERVICE).await?;
        let option = Some("--advertise-client-urls");
        assert_advice(client.begin().await, option);
        assert_advice(client.ready(8 * SECOND).await, option);
        let config = ProtocolConfig::default();
        let raw = RawClient::connect_on(driver.driver(), SERVICE, config).await?;
        assert_advice(raw.with_timeout(SECOND).get("k").await, option);
        Ok(())
    });
}

#[test]
fn errors_name_the_option_for_the_address_of_a_store() {
    let run = with_members(1).configure(|config| config.stores = 1);
    run.run(async |sim| {
        let address = sim.with_cluster(|cluster, _| {
            let store = cluster.store(leader_of(cluster, "k").0);
            store.expect("it leads").meta.address.clone()
        });
        for (was_reached, option) in [(false, Some("--advertise-addr")), (true, None)] {
            let driver = Routed::new(&sim);
            let client = connect(&driver, &url_of(&sim, 0)).await?;
            if was_reached {
                client.snapshot().await?.get("k").await?;
            }
            driver.refuse(&address);
            assert_advice(client.snapshot().await?.get("k").await, option);
            assert_advice(client.ready(8 * SECOND).await, option);
        }
        Ok(())
    });
}

#[test]
fn errors_name_the_option_for_the_address_of_a_timestamp_server() {
    with_members(3).run(async |sim| {
        sim.with_cluster(|cluster, now_ms| {
            let service = TsoService { primary: Some(2) };
            cluster.pd_mut().set_tso_service(now_ms, Some(service));
        });
        let driver = Routed::new(&sim);
        driver.refuse(&url_of(&sim, 2));
        let client = connect(&driver, &url_of(&sim, 0)).await?;
        assert_advice(client.begin().await, Some("--advertise-listen-addr"));
        Ok(())
    });
}

#[test]
fn errors_name_no_option_for_a_configured_or_previously_reached_address() {
    with_members(1).run(async |sim| {
        let advertised = url_of(&sim, 0);
        let driver = Routed::new(&sim);
        driver.refuse(&advertised);
        assert_advice(connect(&driver, &advertised).await, None);

        let driver = Routed::new(&sim);
        let client = connect(&driver, SERVICE).await?;
        driver.refuse(&advertised);
        assert_advice(client.begin().await, None);
        Ok(())
    });
}
