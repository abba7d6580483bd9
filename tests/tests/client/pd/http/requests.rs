//! Requests for any path: their responses, their retries and their limits.

use tikv_core::error::Feature;
use tikv_core::{Error, ErrorKind};

use super::*;
use crate::calm;

const VERSION: &str = "/pd/api/v1/version";

fn create_keyspace(name: &str) -> HttpRequest {
    HttpRequest::new("POST", "/pd/api/v2/keyspaces").with_body(format!(r#"{{"name": "{name}"}}"#))
}

#[test]
fn a_response_of_any_status_is_returned() {
    calm(&[]).run(async |sim| {
        let (driver, client) = Scripted::connect(&sim, Default::default()).await?;
        let pd = client.pd();
        let created = pd.http(create_keyspace("shop")).await?.error_for_status()?;
        assert!(created.header("Content-Type").unwrap().contains("json"));
        assert!(pd.keyspaces().await?.iter().any(|it| it.name == "shop"));
        let again = pd.http(create_keyspace("shop")).await?;
        let error = again.error_for_status().unwrap_err().to_string();
        assert!(
            error.contains("/pd/api/v2/keyspaces: status 500"),
            "{error}"
        );
        let missing = HttpRequest::get("/nothing").with_header("X-Caller-ID", "shop");
        assert_eq!(pd.http(missing).await?.status, 404);

        let attempts = driver.take_attempts();
        let headers = attempts.iter().map(|(_, request)| {
            let lines = request
                .headers
                .iter()
                .map(|(name, value)| format!("{name}: {value}"));
            lines.collect::<Vec<_>>().join(", ")
        });
        let defaults = "x-caller-id: txnkv-client-rs, content-type: application/json";
        assert_eq!(
            headers.collect::<Vec<_>>(),
            [defaults, defaults, "X-Caller-ID: shop"]
        );
        Ok(())
    });
}

#[test]
fn a_request_is_repeated_only_if_that_is_safe() {
    let response = |status, code| Outcome::Response(status, format!("[PD:apiutil:{code}]text"));
    for (first, may_be_executed) in [
        (Outcome::Refused, false),
        (response(503, "ErrRedirectNoLeader"), false),
        (response(500, "ErrRedirectToNotLeader"), false),
        (response(500, "ErrRedirect"), true),
        (Outcome::Broken, true),
        (Outcome::Hangs, true),
    ] {
        calm(&[]).run(async |sim| {
            let (driver, client) = Scripted::connect(&sim, Default::default()).await?;
            let mut marked = create_keyspace("marked");
            marked.is_idempotent = true;
            for (mut request, is_repeated) in [
                (HttpRequest::get(VERSION), true),
                (marked, true),
                (create_keyspace("once"), !may_be_executed),
            ] {
                let mut first = Some(first.clone());
                driver.script(move |_| first.take().unwrap_or(Outcome::Served));
                request.attempt_timeout = SECOND;
                let status = client.pd().http(request).await.map(|it| it.status);
                let ended = (status.map_err(|it| it.kind()), driver.take_attempts().len());
                match is_repeated {
                    true => assert_eq!(ended, (Ok(200), 2)),
                    false => assert_eq!(ended, (Err(ErrorKind::Undetermined), 1)),
                }
            }
            Ok(())
        });
    }
}

#[test]
fn a_request_waits_for_an_election_and_is_retried_at_the_new_leader() {
    let run = calm(&[]).configure(|config| config.pd_members = 3);
    run.run(async |sim| {
        let (driver, client) = Scripted::connect(&sim, Default::default()).await?;
        let set_leader = |to| sim.with_cluster(|it, now_ms| it.pd_mut().set_leader(now_ms, to));
        set_leader(None);
        let elect = async {
            sim.sleep(2 * SECOND).await;
            set_leader(Some(2));
            // The old leader is down.
            sim.partition_pd_from_clients(0, 60 * SECOND);
        };
        let (pd, mut request) = (client.pd(), HttpRequest::get(VERSION));
        request.attempt_timeout = SECOND;
        let (response, ()) = futures_util::join!(pd.http(request), elect);
        assert_eq!(response?.status, 200);
        let (url, _) = driver.take_attempts().pop().unwrap();
        assert!(url.ends_with(&sim.pd_endpoints()[2]), "{url}");
        Ok(())
    });
}

#[test]
fn a_request_that_hangs_ends_at_the_timeout() {
    calm(&[]).run(async |sim| {
        let (driver, client) = Scripted::connect(&sim, Default::default()).await?;
        driver.script(|_| Outcome::Hangs);
        let (began, mut request) = (sim.now(), HttpRequest::get(VERSION));
        let limited = client.with_timeout(2 * SECOND).pd();
        let error = limited.http(request.clone()).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::DeadlineExceeded, "{error}");
        assert_eq!(sim.now().since(began), 2 * SECOND);
        driver.take_attempts();

        request.attempt_timeout = SECOND;
        let error = client.pd().http(request).await.unwrap_err();
        assert!(error.is_temporary(), "{error}");
        assert_eq!(driver.take_attempts().len(), 3);
        Ok(())
    });
}

#[test]
fn errors_that_no_retry_can_help_are_returned_at_once() {
    calm(&[]).run(async |sim| {
        let (driver, client) = Scripted::connect(&sim, Default::default()).await?;
        let pd = client.pd();
        let error = pd.http(HttpRequest::get("stores")).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidArgument, "{error}");

        let mut small = HttpRequest::get(VERSION);
        small.max_response_bytes = 5;
        let error = pd.http(small).await.unwrap_err().to_string();
        assert!(error.contains("larger than 5 bytes"), "{error}");

        driver.script(|_| Outcome::Unknown);
        let error = pd.http(create_keyspace("shop")).await.unwrap_err();
        assert!(matches!(&error, Error::Unsupported(it) if it.feature == Feature::PdHttp));
        assert!(error.to_string().contains("Action::Http"), "{error}");

        client.close(SECOND).await;
        assert_eq!(pd.http(HttpRequest::get(VERSION)).await, Err(Error::Closed));
        assert_eq!(driver.take_attempts().len(), 2);
        Ok(())
    });
}

#[test]
fn the_minimum_resolved_timestamp_is_that_of_the_stores_with_leaders() {
    calm(&[]).run(async |sim| {
        let pd = sim.client().await?.pd();
        assert_eq!(pd.min_resolved_timestamp(&[]).await?.timestamp, None);
        let (resolved, leader) = sim.with_cluster(|cluster, now_ms| {
            let region = crate::region_of(cluster, "a");
            let leader = cluster.region(region).unwrap().leader.unwrap();
            (cluster.advance_safe_ts(now_ms, region).into(), leader)
        });
        let of_cluster = pd.min_resolved_timestamp(&[]).await?;
        assert_eq!(
            (of_cluster.timestamp, of_cluster.stores.len()),
            (Some(resolved), 0)
        );
        let by_store = pd.min_resolved_timestamp(&[1, 2, 3, 99]).await?;
        assert_eq!(by_store.timestamp, Some(resolved));
        assert_eq!(by_store.stores, [(leader, resolved)].into());
        Ok(())
    });
}

#[tokio::test]
async fn the_cluster_in_process_has_the_http_api() -> Result<()> {
    let pd = tikv_mock::Cluster::start().client().await?.pd();
    assert_eq!(pd.http(create_keyspace("shop")).await?.status, 200);
    assert!(pd.keyspaces().await?.iter().any(|it| it.name == "shop"));
    Ok(())
}

#[test]
fn an_error_names_the_path_without_its_query() {
    crate::calm(&[]).run(async |sim| {
        let pd = sim.client().await?.pd();
        let missing = pd.http(HttpRequest::get("/nothing?key=secret")).await?;
        let error = missing.error_for_status().unwrap_err().to_string();
        assert!(error.ends_with("failed: /nothing: status 404"), "{error}");
        Ok(())
    });
}
