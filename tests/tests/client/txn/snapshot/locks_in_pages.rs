//! A scan waits for a lock only when its caller needs the locked row.

use std::time::Duration;

use futures_util::TryStreamExt;
use tikv_core::{Error, Result, Scan, TransactionClient};
use tikv_mock::Failure;
use tikv_proto::kvrpcpb;

use crate::{Requests, SECOND, WAY, calm, fail, fail_for_key, with_old};

const KEYS: [&str; 8] = ["a", "b", "c", "d", "e", "f", "g", "h"];

/// Leaves the lock of an async commit that has crashed after its first prewrite.
async fn crash_at(client: &TransactionClient, key: &'static str, ttl: Duration) -> Result<()> {
    let start_version = client.current_timestamp().await?.as_u64();
    let put = kvrpcpb::Mutation {
        key: key.into(),
        value: "new".into(),
        ..Default::default()
    };
    let prewrite = kvrpcpb::PrewriteRequest {
        mutations: vec![put],
        primary_lock: key.into(),
        start_version,
        lock_ttl: ttl.as_millis() as u64,
        use_async_commit: true,
        secondaries: vec!["z".into()],
        min_commit_ts: start_version + 1,
        txn_size: 1,
        ..Default::default()
    };
    let reply = client.send(prewrite).to_key(key).await?;
    assert_eq!(reply.message.errors, []);
    Ok(())
}

/// The keys of the next rows, as one string.
async fn take(scan: &mut Scan, rows: usize) -> Result<String> {
    let mut keys = String::new();
    for _ in 0..rows {
        let row = scan.try_next().await?.expect("a row is left");
        assert_eq!(&**row.value(), b"old");
        keys.push(row.key()[0].into());
    }
    Ok(keys)
}

#[test]
fn the_rows_before_a_live_lock_need_only_its_check() {
    for (is_reverse, before, after) in [(false, "abcd", "efgh"), (true, "hgf", "edcba")] {
        calm(&[]).run(async |sim| {
            let client = with_old(&sim, &KEYS).await?;
            crash_at(&client, "e", 3 * SECOND).await?;
            let txn = client.begin().await?;
            for mut scan in [txn.scan(..), client.snapshot().await?.scan(..)] {
                if is_reverse {
                    scan = scan.reverse();
                }
                let began = sim.now();
                assert_eq!(take(&mut scan, before.len()).await?, before);
                assert!(sim.now().since(began) <= 6 * WAY);
            }

            let mut scan = txn.scan(..);
            if is_reverse {
                scan = scan.reverse();
            }
            assert_eq!(take(&mut scan, KEYS.len()).await?, [before, after].concat());
            assert_eq!(scan.try_next().await?, None);
            Ok(())
        });
    }
}

#[test]
fn a_scan_that_has_waited_for_one_lock_does_not_wait_for_the_next() {
    calm(&[]).run(async |sim| {
        let client = with_old(&sim, &KEYS).await?;
        crash_at(&client, "a", SECOND).await?;
        crash_at(&client, "e", 60 * SECOND).await?;
        let mut scan = client.with_timeout(3 * SECOND).snapshot().await?.scan(..);
        assert_eq!(take(&mut scan, 4).await?, "abcd");

        let error = scan.try_next().await.unwrap_err();
        let Error::DeadlineExceeded(exceeded) = &error else {
            panic!("{error}");
        };
        assert!(matches!(exceeded.last, Some(Error::Locked(_))), "{error}");
        assert_eq!(scan.remaining().start().as_ref(), b"d\0");
        Ok(())
    });
}

#[test]
fn locks_that_need_no_wait_do_not_end_the_page() {
    calm(&[]).run(async |sim| {
        let client = with_old(&sim, &KEYS).await?;
        for key in &KEYS[1..] {
            crash_at(&client, key, SECOND).await?;
        }
        sim.sleep(2 * SECOND).await;
        let requests = Requests::record(&sim);
        let mut scan = client.snapshot().await?.scan(..);
        assert_eq!(take(&mut scan, KEYS.len()).await?, KEYS.concat());
        assert_eq!(requests.count("Scan"), 1);
        Ok(())
    });
}

#[test]
fn a_call_that_collects_all_rows_reads_its_page_once() {
    calm(&[]).run(async |sim| {
        let client = with_old(&sim, &KEYS).await?;
        crash_at(&client, "e", SECOND).await?;
        let requests = Requests::record(&sim);
        let rows = client.snapshot().await?.scan(..).into_vec().await?;
        assert_eq!(rows.len(), KEYS.len());
        assert_eq!(requests.count("Scan"), 1);
        Ok(())
    });
}

#[test]
fn a_lock_that_cannot_be_checked_does_not_withhold_the_rows_before_it() {
    calm(&[]).run(async |sim| {
        let client = with_old(&sim, &KEYS).await?;
        crash_at(&client, "b", Duration::ZERO).await?;
        sim.cluster().leave_lock("e", 60 * SECOND);
        fail_for_key(&sim, "CheckTxnStatus", "e", Failure::LoseReply);
        let mut scan = client.with_timeout(SECOND).snapshot().await?.scan(..);
        assert_eq!(take(&mut scan, 4).await?, "abcd");
        Ok(())
    });
}

#[test]
fn a_sample_does_not_begin_to_count_again_at_a_lock() {
    calm(&[]).run(async |sim| {
        let client = with_old(&sim, &KEYS).await?;
        crash_at(&client, "f", SECOND).await?;
        let snapshot = client.snapshot().await?;
        let rows: Vec<_> = snapshot.scan(..).sample(3).try_collect().await?;
        let keys = String::from_iter(rows.iter().map(|row| char::from(row.key()[0])));
        // TiKV reports each locked row, and does not count it.
        assert_eq!(keys, "adfh");
        Ok(())
    });
}

#[test]
fn slow_checks_of_locks_do_not_cost_a_page_for_each_lock() {
    for timeout in [SECOND, 60 * SECOND] {
        calm(&[]).run(async |sim| {
            let client = with_old(&sim, &KEYS).await?;
            for key in &KEYS[1..] {
                sim.cluster().leave_lock(*key, Duration::ZERO);
            }
            sim.sleep(SECOND).await;
            let check_time = SECOND.min(timeout * 3 / 5);
            fail(&sim, "CheckTxnStatus", Failure::Delay(check_time));
            let requests = Requests::record(&sim);
            let mut scan = client.with_timeout(timeout).snapshot().await?.scan(..);
            assert_eq!(take(&mut scan, KEYS.len()).await?, KEYS.concat());
            assert!(requests.count("Scan") <= 2, "{timeout:?}");
            Ok(())
        });
    }
}

#[test]
fn one_slow_check_ends_a_page_only_at_its_own_lock() {
    calm(&[]).run(async |sim| {
        let client = with_old(&sim, &KEYS).await?;
        for key in &KEYS[1..] {
            sim.cluster().leave_lock(*key, Duration::ZERO);
        }
        sim.sleep(SECOND).await;
        fail_for_key(&sim, "CheckTxnStatus", "h", Failure::Delay(3 * SECOND));
        let requests = Requests::record(&sim);
        let mut scan = client.snapshot().await?.scan(..);
        assert_eq!(take(&mut scan, KEYS.len()).await?, KEYS.concat());
        assert_eq!(requests.count("Scan"), 2);
        Ok(())
    });
}
