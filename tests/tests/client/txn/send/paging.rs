//! Coprocessor requests that are read page by page.

use std::time::Duration;

use bytes::Bytes;
use tikv_core::{Error, ErrorKind, KeyRange, Replies, Result, TransactionClient};
use tikv_mock::cluster::commands::coprocessor_plugin::{CoprocessorPlugin, PluginRequest};
use tikv_mock::sim::SeededRun;
use tikv_proto::coprocessor;

use crate::{calm, keep_busy, report, split_at, writing};

const DESCENDING: &[u8] = b"descending";
const STUCK: &[u8] = b"stuck";

/// Returns the last byte of each key. Like TiKV, it stops after a page, and then names the range
/// that it has scanned.
struct PagedKeys;

impl CoprocessorPlugin for PagedKeys {
    fn coprocessor(
        &self,
        context: &PluginRequest<'_>,
        request: &coprocessor::Request,
    ) -> Option<coprocessor::Response> {
        let (first, last) = (request.ranges.first()?, request.ranges.last()?);
        let ranges = request.ranges.iter();
        let rows = ranges.flat_map(|it| context.scan(request.start_ts, &it.start, &it.end));
        let mut keys: Vec<Bytes> = rows.map(|(key, _)| key).collect();
        if request.data == DESCENDING {
            keys.reverse();
        }
        let is_drained = keys.len() <= request.paging_size as usize;
        keys.truncate(request.paging_size as usize);
        let range = keys.last().filter(|_| !is_drained).map(|key| {
            let (start, end) = match &*request.data {
                DESCENDING => (key.clone(), last.end.clone()),
                STUCK => (Bytes::new(), first.start.clone()),
                _ => (first.start.clone(), [key, &[0][..]].concat().into()),
            };
            coprocessor::KeyRange { start, end }
        });
        Some(coprocessor::Response {
            data: keys.iter().filter_map(|key| key.last().copied()).collect(),
            range,
            ..Default::default()
        })
    }
}

const KEYS: [&str; 8] = ["a", "b", "c", "d", "e", "g", "h", "i"];

fn two_regions() -> SeededRun {
    calm(&["f"]).coprocessor_plugin(PagedKeys)
}

async fn plan(client: &TransactionClient, data: &'static [u8]) -> Result<coprocessor::Request> {
    Ok(coprocessor::Request {
        start_ts: client.current_timestamp().await?.into(),
        data: data.into(),
        paging_size: 2,
        ..Default::default()
    })
}

/// The pages of some ranges, of one region after the other.
async fn pages(
    client: &TransactionClient,
    ranges: &[KeyRange],
    is_reverse: bool,
) -> Result<Replies<coprocessor::Response>> {
    let plan = plan(client, if is_reverse { DESCENDING } else { b"" }).await?;
    let request = client.send(plan).over(ranges.to_vec()).concurrency(1);
    Ok(match is_reverse {
        true => request.paged_in_reverse().stream(),
        false => request.paged().stream(),
    })
}

async fn read(mut replies: Replies<coprocessor::Response>) -> Result<Vec<String>> {
    let mut pages = Vec::new();
    while let Some(reply) = replies.try_next().await? {
        pages.push(String::from_utf8_lossy(&reply.message.data).into_owned());
    }
    Ok(pages)
}

async fn check_both_directions(client: &TransactionClient) -> Result<()> {
    let (all, some) = ([KeyRange::all()], [("b".."c").into(), ("d".."i").into()]);
    let cases: [(&[KeyRange], bool, &str); 5] = [
        (&all, false, "ab cd e gh i"),
        (&all, true, "ih g ed cb a"),
        (&some, false, "bd e gh"),
        (&some, true, "hg ed b"),
        (&[], false, ""),
    ];
    for (ranges, is_reverse, expected) in cases {
        let found = read(pages(client, ranges, is_reverse).await?).await?;
        assert_eq!(found.join(" "), expected);
    }
    Ok(())
}

#[test]
fn pages_cover_each_key_once_in_the_order_of_the_scan() {
    two_regions().run(async |sim| {
        let client = sim.client().await?;
        writing(&client, &KEYS).await?.commit().await?;
        check_both_directions(&client).await?;
        let request = client.send(plan(&client, b"").await?).over([..]).paged();
        let mut found = read(request.stream()).await?;
        assert!(
            found[..2].contains(&"gh".into()),
            "both regions are read at once: {found:?}"
        );
        found.sort();
        assert_eq!(found.join(" "), "ab cd e gh i");
        Ok(())
    });
}

#[test]
fn pages_continue_in_a_keyspace() {
    let builder = tikv_mock::Cluster::builder().keyspace("shop");
    let cluster = builder
        .config(|it| it.coprocessor_plugin = Some(PagedKeys.into()))
        .start();
    cluster.split_at("f");
    KEYS.iter().for_each(|key| cluster.put(*key, "1"));
    let checked = async { check_both_directions(&cluster.client().await?).await };
    pollster::block_on(checked).unwrap();
}

#[test]
fn pages_wait_for_the_reader_and_continue_after_splits_and_errors() {
    for (is_reverse, expected) in [(false, "cdeghi"), (true, "gedcba")] {
        two_regions().run(async move |sim| {
            let client = sim.client().await?;
            writing(&client, &KEYS).await?.commit().await?;
            sim.sleep(Duration::from_secs(1)).await;
            let mut replies = pages(&client, &[KeyRange::all()], is_reverse).await?;
            replies.try_next().await?;
            let sent = sim.cluster().requests();
            sim.sleep(Duration::from_secs(1)).await;
            assert_eq!(sim.cluster().requests(), sent);
            report(&sim, &split_at(&sim, &["b", "d"]));
            keep_busy(&sim, "e", "Coprocessor", 1);
            assert_eq!(read(replies).await?.concat(), expected);
            Ok(())
        });
    }
}

#[test]
fn paging_that_cannot_cover_the_ranges_is_an_error() {
    two_regions().run(async |sim| {
        let client = sim.client().await?;
        writing(&client, &KEYS).await?.commit().await?;
        let stuck = client.send(plan(&client, STUCK).await?).over(["a".."f"]);
        let error = read(stuck.paged().stream()).await.unwrap_err();
        assert!(matches!(error, Error::Protocol { .. }), "{error}");

        let plan = plan(&client, b"").await?;
        let limited = coprocessor::Request {
            max_keys_read: 1,
            ..plan.clone()
        };
        for (request, problem) in [
            (client.send(plan.clone()).over([..]), "unless it is `paged`"),
            (client.send(plan).to_key("a").paged(), "needs `over`"),
            (client.send(limited).over([..]).paged(), "max_keys_read"),
        ] {
            let error = read(request.stream()).await.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidArgument);
            assert!(error.to_string().contains(problem), "{error}");
        }
        Ok(())
    });
}

#[test]
fn a_slow_consumer_does_not_use_up_the_timeouts_of_other_regions() {
    const TIMEOUT: Duration = Duration::from_secs(5);
    for is_paged in [true, false] {
        for disturbance in ["none", "split", "move", "busy"] {
            two_regions().run(async move |sim| {
                let client = sim.client().await?;
                writing(&client, &KEYS).await?.commit().await?;
                sim.sleep(Duration::from_secs(1)).await;
                match disturbance {
                    "split" => report(&sim, &split_at(&sim, &["h"])),
                    "move" => {
                        sim.cluster().move_leader_of("h");
                    }
                    "busy" => keep_busy(&sim, "h", "Coprocessor", 1),
                    _ => {}
                }
                let mut plan = plan(&client, b"").await?;
                plan.paging_size = if is_paged { 2 } else { 0 };
                let request = client.send(plan).over([..]).timeout(TIMEOUT);
                let mut replies = match is_paged {
                    true => request.paged().stream(),
                    false => request.stream(),
                };
                let (mut keys, mut count) = (Vec::new(), 0);
                while let Some(reply) = replies.try_next().await? {
                    keys.extend_from_slice(&reply.message.data);
                    count += 1;
                    sim.sleep(2 * TIMEOUT).await;
                }
                keys.sort_unstable();
                match is_paged {
                    true => assert_eq!(keys, KEYS.concat().as_bytes(), "{disturbance}"),
                    false => assert_eq!(count, 2 + u32::from(disturbance == "split")),
                }
                Ok(())
            });
        }
    }
}
