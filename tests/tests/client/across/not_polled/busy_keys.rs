//! The turns and the locks of calls on a busy key.

use tikv_tests::searches::contention::{Write, among, data_centre, number, slow_writes};

use super::*;

#[test]
fn the_body_of_a_loop_over_buffered_writes_can_write_the_same_key() {
    for write in [Write::Put, Write::Update, Write::TwoKeys] {
        for width in [8, 32] {
            data_centre().run(async |sim| {
                let client = client_with(&sim, |_| {}).await?.with_timeout(5 * SECOND);
                slow_writes(&sim, ms(2));
                let calls = stream::iter(0..40).map(|_| write.run(&client));
                let mut calls = pin!(calls.buffered(width));
                while let Some(result) = calls.next().await {
                    assert_eq!(result, Ok(()), "{write:?}, {width} at once");
                    promptly(&sim, write.run(&client)).await?;
                }
                if write != Write::Put {
                    assert_eq!(number(client.get("k").await?), 80);
                }
                Ok(())
            });
        }
    }
}

#[test]
fn the_stalls_of_many_queued_calls_do_not_add_up() {
    for write in [Write::Put, Write::Update] {
        data_centre().run(async |sim| {
            let client = client_with(&sim, |_| {}).await?;
            slow_writes(&sim, ms(20));
            let all = futures_util::future::try_join_all((0..300).map(|_| write.run(&client)));
            let all = run_for(&sim, ms(10), all).await;
            let own = sim.within(ms(200), write.run(&client)).await;
            assert_eq!(own, Some(Ok(())), "{write:?}");
            Ok(all.await.map(drop)?)
        });
    }
}

#[test]
fn a_slow_closure_keeps_its_locks_only_while_it_is_polled() {
    data_centre().run(async |sim| {
        let client = client_with(&sim, |_| {}).await?;
        let other = client_with(&sim, |_| {}).await?;
        // The first run takes 5 s and loses, so the second one may keep its locks for over 10 s.
        let call = run_for(&sim, SECOND, Write::Transact(5 * SECOND).run(&client)).await;
        Write::Update.run(&other).await?;
        let call = run_for(&sim, 7 * SECOND, call).await;
        assert!(lock_on(&sim, "k").is_some());
        promptly(&sim, Write::Update.run(&other)).await?;
        call.await?;
        assert_eq!(number(client.get("k").await?), 3);
        Ok(())
    });
}

#[test]
fn a_call_that_is_polled_slowly_commits_among_other_writers() {
    for write in [Write::Update, Write::TwoKeys] {
        data_centre().run(async |sim| {
            let client = client_with(&sim, |_| {}).await?;
            slow_writes(&sim, ms(5));
            let slow = poll_slowly(&sim, ms(80), write.run(&client));
            let (ended, _) = among(&sim, std::slice::from_ref(&client), write, slow).await;
            assert_eq!(ended, Some(Ok(())), "{write:?}");
            Ok(())
        });
    }
}

#[test]
fn calls_that_are_all_polled_slowly_commit_or_end_at_their_timeout() {
    for (count, interval, must_commit) in [(3, 60, true), (3, 300, true), (8, 500, false)] {
        for write in [Write::Update, Write::TwoKeys] {
            data_centre().run(async |sim| {
                let client = client_with(&sim, |_| {}).await?.with_timeout(10 * SECOND);
                slow_writes(&sim, ms(5));
                let calls = (0..count).map(async |index| {
                    sim.sleep(ms(index * interval / count)).await;
                    let mut call = pin!(write.run(&client));
                    loop {
                        if let Some(result) = poll_immediate(&mut call).await {
                            return result;
                        }
                        sim.sleep(ms(interval)).await;
                    }
                });
                let calls = futures_util::future::join_all(calls);
                let results = sim.within(12 * SECOND, calls).await;
                let case = format!("{count} of {write:?}, every {interval} ms");
                for result in results.expect(&case) {
                    let is_timeout = matches!(result, Err(Error::DeadlineExceeded(_)));
                    assert!(result.is_ok() || is_timeout && !must_commit, "{case}");
                }
                Ok(())
            });
        }
    }
}
