//! The raw client.

use std::time::Duration;

use bytes::Bytes;
use tikv::request::Command;
use tikv::request::proto::kvrpcpb::RawCoprocessorRequest;
use tikv_client::{Backoff, Error, IntoOwnedRange, RawClient, Result};
use tikv_mock::cluster::commands::coprocessor_plugin::{CoprocessorPlugin, PluginRequest};
use tikv_mock::{Cluster, Failure};
use tikv_tests::kit::{add_rule, fail};
use tokio::time::Instant;

use super::{key, names, pair};

/// A cluster of two regions with the keys `a` to `d`.
async fn start() -> Result<(Cluster, RawClient)> {
    let tikv = Cluster::builder().raw_ttl().split_raw_at(["c"]).start();
    let client = RawClient::from(tikv.raw_client().await?);
    client
        .batch_put(["a", "b", "c", "d"].map(|name| pair(name, name)))
        .await?;
    Ok((tikv, client))
}

#[tokio::test]
async fn reads_leave_out_missing_keys_and_keep_empty_values() -> Result<()> {
    let (_tikv, client) = start().await?;
    client.put(key("e"), "").await?;
    assert_eq!(client.get(key("e")).await?, Some(vec![]));
    assert_eq!(client.get(key("x")).await?, None);
    let found = client.batch_get(["e", "x", "a"].map(key)).await?;
    assert_eq!(found, [pair("a", "a"), pair("e", "")]);
    assert_eq!(client.batch_get(Vec::<String>::new()).await?, []);
    Ok(())
}

#[tokio::test]
async fn scans_cross_regions_up_to_their_limit() -> Result<()> {
    let (_tikv, client) = start().await?;
    assert_eq!(
        client.scan(key("b")..key(""), 2).await?,
        [pair("b", "b"), pair("c", "c")]
    );
    assert_eq!(names(client.scan_reverse(.., 3).await?), "d c b");
    assert_eq!(
        names(client.scan_keys(..=key(""), 10_240).await?),
        "a b c d"
    );
    assert_eq!(names(client.scan_keys_reverse(..key("d"), 2).await?), "c b");
    assert_eq!(client.scan(.., 0).await?, []);
    assert_eq!(client.scan(key("d")..key("a"), 9).await?, []);
    let ranges = || [("b".."").into_owned(), (.."b").into_owned()];
    assert_eq!(names(client.batch_scan(ranges(), 2).await?), "b c a");
    assert_eq!(names(client.batch_scan_keys(ranges(), 1).await?), "b a");
    for result in [
        client.scan(.., 10_241).await,
        client.batch_scan([..], 10_241).await,
    ] {
        assert!(matches!(
            result,
            Err(Error::MaxScanLimitExceeded {
                limit: 10_241,
                max_limit: 10_240
            })
        ));
    }
    Ok(())
}

#[tokio::test]
async fn delete_range_treats_only_an_empty_end_key_as_unbounded() -> Result<()> {
    for (range, left) in [
        (("b".."").into_owned(), "a"),
        (("b"..="").into_owned(), "a"),
        (("b"..="c").into_owned(), "a d"),
        (("c".."b").into_owned(), "a b c d"),
        (("b".."b").into_owned(), "a b c d"),
        (("", "\0").into_owned(), "a b c d"),
        ((..).into_owned(), ""),
    ] {
        let (_tikv, client) = start().await?;
        client.delete_range(range.clone()).await?;
        assert_eq!(names(client.scan(.., 9).await?), left, "{range:?}");
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_ttl_of_zero_never_expires() -> Result<()> {
    let (_tikv, client) = start().await?;
    client.put_with_ttl(key("a"), "1", 0).await?;
    client.put_with_ttl(key("b"), "1", 10).await?;
    let pairs = [pair("c", "old"), pair("d", "1"), pair("c", "new")];
    client.batch_put_with_ttl(pairs.clone(), [0, 0, 10]).await?;
    assert_eq!(client.get(key("c")).await?, Some(b"new".into()));
    assert_eq!(client.get_key_ttl_secs(key("a")).await?, Some(0));
    assert_eq!(client.get_key_ttl_secs(key("b")).await?, Some(10));
    assert_eq!(client.get_key_ttl_secs(key("x")).await?, None);
    assert!(matches!(
        client.batch_put_with_ttl(pairs, [0]).await,
        Err(Error::StringError(_))
    ));
    tokio::time::sleep(Duration::from_secs(11)).await;
    assert_eq!(names(client.scan(.., 9).await?), "a d");
    Ok(())
}

#[tokio::test]
async fn each_mode_refuses_the_calls_of_the_other() -> Result<()> {
    let (tikv, plain) = start().await?;
    let atomic = plain.with_atomic_for_cas();
    for refused in [
        plain.compare_and_swap(key("a"), None, "2").await.map(drop),
        atomic.batch_delete([key("a")]).await,
        atomic.delete_range(..).await,
    ] {
        assert!(matches!(refused, Err(Error::UnsupportedMode)));
    }
    let old = Some(b"a".to_vec());
    assert_eq!(
        atomic.compare_and_swap(key("a"), None, "2").await?,
        (old.clone(), false)
    );
    assert_eq!(
        atomic.compare_and_swap(key("a"), old.clone(), "2").await?,
        (old, true)
    );
    atomic.delete(key("b")).await?;
    plain.batch_delete([key("c")]).await?;
    assert_eq!(plain.scan(.., 9).await?, [pair("a", "2"), pair("d", "d")]);

    tikv.fail_next("a", Failure::LoseReply);
    let lost = atomic.compare_and_swap(key("a"), b"2".to_vec(), "3").await;
    assert!(matches!(lost, Err(Error::UndeterminedError(_))), "{lost:?}");
    Ok(())
}

#[tokio::test]
async fn single_and_batch_puts_wrap_a_server_error_in_different_variants() -> Result<()> {
    let tikv = Cluster::start();
    let client = RawClient::from(tikv.raw_client().await?);
    let is_kv_error = |all: &[Error]| matches!(all, [Error::KvError { .. }]);
    let one = client.put_with_ttl(key("a"), "1", 5).await;
    assert!(
        matches!(&one, Err(Error::MultipleKeyErrors(all)) if is_kv_error(all)),
        "{one:?}"
    );
    let many = client.batch_put_with_ttl([pair("a", "1")], [5]).await;
    assert!(
        matches!(&many, Err(Error::ExtractedErrors(all)) if is_kv_error(all)),
        "{many:?}"
    );
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn retries_end_with_their_schedule() -> Result<()> {
    let (tikv, client) = start().await?;
    fail(&tikv, "RawGet", Failure::ServerIsBusy);
    for (backoff, seconds) in [
        (Backoff::no_backoff(), 0..1),
        (Backoff::no_jitter_backoff(500, 500, 4), 1..13),
    ] {
        let began = Instant::now();
        let error = client
            .with_backoff(backoff)
            .get(key("a"))
            .await
            .unwrap_err();
        assert!(
            seconds.contains(&began.elapsed().as_secs()),
            "{:?}",
            began.elapsed()
        );
        assert!(
            matches!(&error, Error::RegionError(it) if it.server_is_busy.is_some()),
            "{error}"
        );
    }
    let endless = client.with_backoff(Backoff::no_jitter_backoff(1, u64::MAX, u32::MAX));
    endless.put(key("a"), "2").await
}

#[tokio::test(start_paused = true)]
async fn a_long_schedule_outlasts_the_native_budget() -> Result<()> {
    let (tikv, client) = start().await?;
    fail(&tikv, "RawGet", Failure::NotLeader);
    let client = client.with_backoff(Backoff::no_jitter_backoff(30_000, 30_000, 10));
    let began = Instant::now();
    client.get(key("a")).await.unwrap_err();
    assert_eq!(began.elapsed().as_secs(), 10 * 30 + 11 * 2);
    Ok(())
}

/// Responds with the request, or fails if that is empty.
struct Echo;

impl CoprocessorPlugin for Echo {
    fn raw_coprocessor(
        &self,
        _: &PluginRequest<'_>,
        request: &RawCoprocessorRequest,
    ) -> Option<std::result::Result<Bytes, String>> {
        Some(
            Some(request.data.clone())
                .filter(|it| !it.is_empty())
                .ok_or("empty".into()),
        )
    }
}

#[tokio::test(start_paused = true)]
async fn a_coprocessor_request_is_built_for_each_current_region() -> Result<()> {
    let tikv = Cluster::builder().coprocessor(Echo).start();
    let client = RawClient::from(tikv.raw_client().await?);
    client.put(key("a"), "1").await?;
    // Through another client, so that the cached region is outdated.
    tikv.raw_client().await?.regions().split_at(["c"]).await?;
    let call = |version: &'static str, has_data: bool| {
        client.coprocessor(
            "echo",
            version,
            [key("b")..],
            move |_, parts| match has_data {
                true => parts[0].start.clone().into(),
                false => Vec::new(),
            },
        )
    };
    let first = (vec![key("b")..key("c")], b"b".to_vec());
    let second = (vec![key("c")..key("")], b"c".to_vec());
    assert_eq!(call("^1", true).await?, [first, second]);
    assert!(matches!(
        call("^1", false).await,
        Err(Error::MultipleKeyErrors(_))
    ));
    assert!(matches!(
        call("one", true).await,
        Err(Error::InvalidSemver(_))
    ));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_coprocessor_runs_in_all_regions_at_once_and_responds_in_key_order() -> Result<()> {
    let tikv = Cluster::builder()
        .coprocessor(Echo)
        .split_raw_at(["b", "c", "d"])
        .start();
    let client = RawClient::from(tikv.raw_client().await?);
    add_rule(&tikv, |it| {
        let Command::RawCoprocessor(request) = &it.message else {
            return None;
        };
        let millis = if request.data == "a" { 900 } else { 500 };
        Some(Failure::Delay(Duration::from_millis(millis)))
    });
    let began = Instant::now();
    let responses = client.coprocessor("echo", "*", [key("a")..], |region, parts| {
        assert!(region.start_key <= Vec::from(parts[0].start.clone()));
        parts[0].start.clone().into()
    });
    assert_eq!(
        names(responses.await?.into_iter().map(|(_, data)| data)),
        "a b c d"
    );
    assert!(
        began.elapsed() < Duration::from_secs(1),
        "{:?}",
        began.elapsed()
    );
    Ok(())
}
