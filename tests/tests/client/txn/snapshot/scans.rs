//! Scans: over regions, in pages, to be gone on with, and over rows that are locked.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::TryStreamExt;
use tikv_core::wire::Command;
use tikv_core::{Error, KeyRange, KvPair, Result, Scan, TransactionClient};
use tikv_mock::Failure;
use tikv_mock::sim::Sim;

use crate::{Requests, WAY, add_rule, calm, client_with, keep_busy};

#[test]
fn locked_rows_are_read_together() {
    calm(&["b"]).run(async |sim| {
        let seen = Requests::record(&sim);
        let client = sim.client().await?;
        let txn = client.begin().await?;
        txn.put("a", "0").await?;
        for n in 0..20 {
            txn.put(format!("b{n:02}"), n.to_string()).await?;
        }
        // Only the first key is committed by the client itself.
        keep_busy(&sim, "b", "Commit", u32::MAX);
        txn.commit().await?;

        let snapshot = client.snapshot().await?;
        for reverse in [false, true] {
            let mut scan = snapshot.scan(KeyRange::prefix("b"));
            if reverse {
                scan = scan.reverse();
            }
            let rows = scan.into_vec().await?;
            let mut found: Vec<_> = rows.iter().map(|row| row.value().clone()).collect();
            if reverse {
                found.reverse();
            }
            let wanted: Vec<_> = (0..20).map(|n| n.to_string()).collect();
            assert_eq!(found, wanted);
        }
        assert!(seen.count_if(|it| it.is_any(&["Get", "BatchGet"]) && !it.is_test_read()) <= 2);
        Ok(())
    });
}

const LETTERS: std::ops::RangeInclusive<u8> = b'a'..=b'z';

/// A client of a cluster with a row for each letter.
async fn alphabet(sim: &Sim) -> Result<TransactionClient> {
    let client = sim.client().await?;
    let txn = client.begin().await?;
    for letter in LETTERS {
        txn.put([letter], [letter]).await?;
    }
    txn.commit().await?;
    Ok(client)
}

fn letters(rows: &[KvPair]) -> String {
    let letters = rows.iter().map(|row| char::from(row.key()[0]));
    letters.collect()
}

#[test]
fn scan_multiple_regions() {
    calm(&["d", "k", "s"]).run(async |sim| {
        let txn = alphabet(&sim).await?.begin().await?;
        for (range, reverse, expected) in [
            (KeyRange::from("a"..), false, "abcdefghijklmnopqrstuvwxyz"),
            (KeyRange::from("a".."i"), false, "abcdefgh"),
            (KeyRange::from("b".."t"), true, "srqponmlkjihgfedcb"),
        ] {
            let scan = || {
                let scan = txn.scan(range.clone()).page_size(5);
                if reverse { scan.reverse() } else { scan }
            };
            assert_eq!(letters(&scan().into_vec().await?), expected);
            assert_eq!(letters(&scan().page_size(10).into_vec().await?), expected);
            assert_eq!(scan().count().await?, expected.len() as u64);
            for pages in [0, 1, 3] {
                let some: Vec<_> = scan().prefetch(pages).limit(7).try_collect().await?;
                assert_eq!(letters(&some), expected[..7]);
            }
        }
        Ok(())
    });
}

#[test]
fn a_scan_resumes_from_its_remaining_range_after_any_row() {
    calm(&["d", "k", "s"]).run(async |sim| {
        let snapshot = alphabet(&sim).await?.snapshot().await?;
        for (pages, reverse) in [(0, false), (2, false), (0, true), (2, true)] {
            let scan = |range: KeyRange| {
                let scan = snapshot.scan(range).page_size(4).prefetch(pages);
                if reverse { scan.reverse() } else { scan }
            };
            let all = scan(KeyRange::all()).into_vec().await?;
            let mut first = scan(KeyRange::all());
            for taken in 0..=all.len() {
                let rest = scan(first.remaining()).into_vec().await?;
                assert_eq!(letters(&rest), letters(&all[taken..]), "{pages} {reverse}");
                first.try_next().await?;
            }
            assert!(first.remaining().is_empty());
        }
        Ok(())
    });
}

#[test]
fn pages_are_fetched_while_rows_are_used() {
    calm(&[]).run(async |sim| {
        let snapshot = alphabet(&sim).await?.snapshot().await?;
        let took = async |pages| {
            let mut scan = snapshot.scan(..).page_size(5).prefetch(pages);
            let began = sim.now();
            while scan.try_next().await?.is_some() {
                sim.sleep(WAY).await;
            }
            Ok::<_, Error>(sim.now() - began)
        };
        let rows = WAY * 26;
        // Five full pages, and one with the last row.
        assert_eq!(took(0).await?, rows + WAY * 2 * 6);
        assert_eq!(took(1).await?, rows + WAY * 2);
        Ok(())
    });
}

#[test]
fn the_next_page_is_fetched_while_a_page_is_used() {
    calm(&[]).run(async |sim| {
        let snapshot = alphabet(&sim).await?.snapshot().await?;
        let took = async |pages| {
            let mut scan = snapshot.scan(..).page_size(5).prefetch(pages);
            let began = sim.now();
            while scan.next_page().await?.is_some() {
                sim.sleep(WAY * 3).await;
            }
            Ok::<_, Error>(sim.now() - began)
        };
        assert_eq!(took(0).await?, WAY * (3 + 2) * 6);
        assert_eq!(took(1).await?, WAY * (3 * 6 + 2));
        Ok(())
    });
}

#[test]
fn a_prefetch_frees_its_slot_while_the_scan_is_not_polled() {
    calm(&[]).run(async |sim| {
        alphabet(&sim).await?;
        let limit = 1.try_into().ok();
        let client = client_with(&sim, |config| config.stores.max_in_flight = limit).await?;
        let snapshot = client.snapshot().await?;
        let mut scan = snapshot.scan(..).page_size(5).prefetch(1);
        scan.next_page().await?;
        sim.sleep(WAY * 3).await;
        // The only slot at the store is free again.
        assert!(snapshot.get("z").await?.is_some());
        Ok(())
    });
}

#[test]
fn dropping_a_scan_cancels_its_prefetch() {
    calm(&[]).run(async |sim| {
        let snapshot = alphabet(&sim).await?.snapshot().await?;
        let mut scan = snapshot.scan(..).page_size(5).prefetch(1);
        scan.next_page().await?;
        keep_busy(&sim, "a", "Scan", 100);
        drop(scan);
        let before = sim.cluster().requests();
        sim.sleep(Duration::from_secs(30)).await;
        assert!(sim.cluster().requests() - before <= 1);
        Ok(())
    });
}

#[test]
fn a_failed_prefetch_leaves_the_caller_its_whole_timeout() {
    let timeout = Duration::from_secs(1);
    for pause in [Duration::ZERO, timeout / 2, timeout * 3] {
        calm(&[]).run(async move |sim| {
            let snapshot = alphabet(&sim).await?.snapshot().await?;
            let scan = snapshot.with_timeout(timeout).scan(..);
            let mut scan = scan.page_size(5).prefetch(1);
            let is_down = Arc::new(AtomicBool::new(false));
            let hangs = is_down.clone();
            add_rule(&sim, move |request| {
                let hangs = request.is("Scan") && hangs.load(Ordering::Relaxed);
                hangs.then_some(Failure::Delay(timeout * 2))
            });
            scan.next_page().await?;
            is_down.store(true, Ordering::Relaxed);
            sim.sleep(pause).await;

            let began = sim.now();
            let error = scan.next_page().await.unwrap_err();
            assert_eq!(sim.now() - began, timeout);
            let has_cause = matches!(&error, Error::DeadlineExceeded(it) if it.last.is_some());
            assert!(has_cause, "{error}");

            is_down.store(false, Ordering::Relaxed);
            // The page is smaller after the timeouts.
            let page = scan.next_page().await?.unwrap();
            assert_eq!(letters(&page.into_vec()), "f");
            Ok(())
        });
    }
}

#[test]
fn a_prefetch_ends_when_its_client_is_closed() {
    calm(&[]).run(async |sim| {
        let client = sim.raw_client().await?;
        client.batch_put(LETTERS.map(|it| ([it], [it]))).await?;
        let mut scan = client.scan(..).page_size(5).prefetch(1);
        scan.next_page().await?;
        client.close(WAY).await;
        // The page that was requested before may still arrive.
        assert_eq!(pages(&mut scan).await, Err(Error::Closed));
        Ok(())
    });
}

/// The rest of a scan: each key with its value, and a space after each page.
async fn pages(scan: &mut Scan) -> Result<String> {
    let mut text = Vec::new();
    while let Some(page) = scan.next_page().await? {
        let rows = page.iter().map(|(key, value)| KvPair::new(key, value));
        assert_eq!(rows.collect::<Vec<_>>(), page.clone().into_vec());
        text.extend(page.iter().flat_map(|(key, value)| [key, value].concat()));
        text.push(b' ');
    }
    Ok(String::from_utf8(text).unwrap())
}

#[test]
fn pages_continue_after_single_rows_and_end_at_the_limit() {
    calm(&["d", "e0", "e1"]).run(async |sim| {
        let snapshot = alphabet(&sim).await?.snapshot().await?;
        let scan = || snapshot.scan("a".."j").page_size(3);
        // The region between "e0" and "e1" has no rows, and gives no page.
        assert_eq!(pages(&mut scan()).await?, "aabbcc ddee ffgghh ii ");
        let mut reversed = scan().reverse().keys_only().limit(5);
        assert_eq!(pages(&mut reversed).await?, "ihg f e ");

        let mut scan = scan();
        scan.try_next().await?;
        let mut scan = scan.limit(1);
        assert_eq!(pages(&mut scan).await?, "bb ");
        assert_eq!(scan.remaining(), KeyRange::from("c".."j"));
        assert_eq!(pages(&mut scan.limit(2)).await?, "cc dd ");
        Ok(())
    });
}

#[test]
fn pages_of_a_transaction_have_its_writes() {
    calm(&[]).run(async |sim| {
        let txn = alphabet(&sim).await?.begin().await?;
        txn.put("c0", "1").await?;
        txn.batch_delete(["e", "f"]).await?;
        let scan = || txn.scan("a".."i").page_size(2);
        assert_eq!(pages(&mut scan()).await?, "aabb ccc01dd gghh ");
        assert_eq!(pages(&mut scan().keys_only()).await?, "ab cc0d gh ");
        assert_eq!(pages(&mut scan().prefetch(1)).await?, "aabb ccc01dd gghh ");
        Ok(())
    });
}

/// An application may take longer for a row than a call may take.
#[test]
fn a_page_that_was_fetched_ahead_does_not_time_out() {
    calm(&[]).run(async |sim| {
        let snapshot = alphabet(&sim).await?.snapshot().await?;
        let snapshot = snapshot.with_timeout(WAY * 3);
        let mut scan = snapshot.scan(..).page_size(5).prefetch(1);
        let mut rows = 0;
        while scan.try_next().await?.is_some() {
            rows += 1;
            sim.sleep(WAY * 5).await;
        }
        assert_eq!(rows, 26);
        Ok(())
    });
}

#[test]
fn a_sample_has_every_nth_row() {
    calm(&[]).run(async |sim| {
        let snapshot = alphabet(&sim).await?.snapshot().await?;
        let rows = snapshot.scan(..).sample(5).into_vec().await?;
        assert_eq!(letters(&rows), "afkpuz");
        Ok(())
    });
}

#[test]
fn pages_shrink_when_rows_become_large() {
    calm(&[]).run(async |sim| {
        for row in 1..=12_u8 {
            sim.cluster()
                .put([row], vec![b'v'; if row <= 3 { 1 } else { 600_000 }]);
        }
        let client = client_with(&sim, |config| config.requests.page_size = 1).await?;
        let before = sim.cluster().requests();
        assert_eq!(
            client.snapshot().await?.scan(..).into_vec().await?.len(),
            12
        );
        // Pages of 1, 2 and 4 rows, five of one row, and an empty one.
        assert_eq!(sim.cluster().requests() - before, 9);
        Ok(())
    });
}

#[test]
fn a_limited_scan_of_own_writes_can_be_resumed() {
    calm(&[]).run(async |sim| {
        sim.cluster().put("c", "1");
        let txn = sim.client().await?.begin().await?;
        txn.batch_put(["a", "b", "d", "e"].map(|key| (key, "1")))
            .await?;
        for mut rows in [txn.scan(..).limit(2), txn.scan(..).reverse().limit(2)] {
            while rows.try_next().await?.is_some() {}
            assert_eq!(txn.scan(rows.remaining()).count().await?, 3);
        }
        Ok(())
    });
}

/// Without an end key TiKV checks the in-memory locks of the whole store. It allocates room for
/// `limit` rows.
#[test]
fn each_request_is_bounded_in_keys_and_rows() {
    calm(&["b"]).run(async |sim| {
        let requests = Requests::record(&sim);
        let snapshot = sim.client().await?.snapshot().await?;
        snapshot.scan("a".."c").page_size(u32::MAX).count().await?;
        let bounds = requests.select(|request| match &request.message {
            Command::Scan(scan) => Some((scan.end_key.clone(), scan.limit)),
            _ => None,
        });
        assert_eq!(bounds, [("b".into(), 65_536), ("c".into(), 65_536)]);
        Ok(())
    });
}

#[test]
fn the_stream_ends_after_a_final_error() {
    use futures_util::StreamExt;
    calm(&[]).run(async |sim| {
        let txn = sim.client().await?.begin().await?;
        let items: Vec<_> = txn.scan("a"..).sample(2).take(3).collect().await;
        assert!(matches!(items[..], [Err(Error::InvalidArgument { .. })]));
        Ok(())
    });
}

#[test]
fn a_few_pages_are_collected_by_one_request() {
    calm(&[]).run(async |sim| {
        let seen = Requests::record(&sim);
        let client = client_with(&sim, |config| config.requests.page_size = 2).await?;
        (0..9).for_each(|n| sim.cluster().put(n.to_string(), "1"));
        let snapshot = client.snapshot().await?;
        for (limit, sent) in [(8, 1), (9, 1 + 2)] {
            assert_eq!(
                snapshot
                    .scan(KeyRange::all())
                    .limit(limit)
                    .into_vec()
                    .await?
                    .len(),
                limit
            );
            assert_eq!(seen.count("Scan"), sent);
        }
        // After a page with large rows, the rest is read page by page.
        sim.cluster().put("0", vec![7; 1 << 20]);
        client
            .snapshot()
            .await?
            .scan(KeyRange::all())
            .limit(9)
            .into_vec()
            .await?;
        assert_eq!(seen.count("Scan"), 3 + 4);
        Ok(())
    });
}

#[test]
fn deleted_rows_are_skipped_by_growing_requests() {
    calm(&[]).run(async |sim| {
        let seen = Requests::record(&sim);
        let key = |n: u32| format!("k{n:03}");
        (0..600).for_each(|n| sim.cluster().put(key(n), "1"));
        let txn = sim.client().await?.begin().await?;
        txn.batch_delete((0..550).map(key)).await?;
        let mut scan = txn.scan(KeyRange::all()).limit(1);
        assert_eq!(scan.try_next().await?, Some(KvPair::new(key(550), "1")));
        assert_eq!(scan.try_next().await?, None);
        // For one row, for 128 more, and for the rest.
        assert_eq!(seen.count("Scan"), 3);
        let next = txn.scan(scan.remaining()).limit(1).into_vec().await?;
        assert_eq!(next, [KvPair::new(key(551), "1")]);
        Ok(())
    });
}

/// A row beyond the limit could be locked, and the scan would wait for it.
#[test]
fn a_deletion_elsewhere_does_not_make_a_scan_read_beyond_its_limit() {
    calm(&["k"]).run(async |sim| {
        (0..9).for_each(|n| sim.cluster().put(format!("k{n}"), "1"));
        let txn = sim.client().await?.begin().await?;
        txn.delete("z").await?;
        add_rule(&sim, |request| {
            assert!(!matches!(&request.message, Command::Scan(scan) if scan.limit > 1));
            None
        });
        let rows = txn.scan(KeyRange::all()).limit(1).into_vec().await?;
        assert_eq!(rows, [KvPair::new("k0", "1")]);
        Ok(())
    });
}
