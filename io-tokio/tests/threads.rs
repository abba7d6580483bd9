//! Threads race on one transaction. Each round draws new random delays before its calls.

mod slow {
    use std::sync::Barrier;
    use std::thread;
    use std::time::Duration;

    use futures_executor::block_on;
    use futures_util::FutureExt;
    use oorandom::Rand32;
    use tikv::{Error, KeyRange, Result, TransactionClient, TransactionOptions};

    use crate::common::serve;

    const THREADS: usize = 6;
    const ROUNDS: u64 = 120;

    #[test]
    #[ignore = "slow: many rounds in real time"]
    fn the_results_of_a_shared_transaction_do_not_depend_on_timing() -> Result<()> {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        let runtime = builder.worker_threads(4).enable_all().build().unwrap();
        let cluster = runtime.block_on(serve());
        let client = runtime.block_on(tikv::connect(cluster.pd_endpoints()))?;
        for round in 0..ROUNDS {
            block_on(exactly_the_successful_puts_are_committed(&client, round))?;
            block_on(each_successful_read_is_validated(&client, round))?;
            block_on(a_rollback_leaves_no_lock(&client, round))?;
        }
        Ok(())
    }

    /// Runs `call` on each thread, and returns the results in the order of the threads.
    fn race<T: Send>(
        seed: u64,
        delay_max_us: u32,
        call: impl AsyncFn(usize) -> T + Sync,
    ) -> [T; THREADS] {
        let (mut rng, start, call) = (Rand32::new(seed), &Barrier::new(THREADS), &call);
        thread::scope(|scope| {
            let threads = std::array::from_fn(|index| {
                let delay = Duration::from_micros(rng.rand_range(0..delay_max_us).into());
                scope.spawn(move || {
                    start.wait();
                    thread::sleep(delay);
                    block_on(call(index))
                })
            });
            threads.map(|thread| thread.join().unwrap())
        })
    }

    /// The only accepted error is that another thread has ended the transaction.
    fn was_in_time<T>(result: Result<T>) -> bool {
        match result {
            Ok(_) => true,
            Err(Error::TransactionEnded) => false,
            Err(error) => panic!("{error}"),
        }
    }

    async fn exactly_the_successful_puts_are_committed(
        client: &TransactionClient,
        round: u64,
    ) -> Result<()> {
        let options = match round % 4 {
            0 => TransactionOptions::optimistic(),
            1 => TransactionOptions::pessimistic(),
            2 => TransactionOptions::serializable(),
            _ => TransactionOptions::pipelined(),
        };
        let key = |index| format!("put/{round}/{index}");
        let txn = client.begin_with(options).await?;
        let in_time = race(
            round,
            [200, 5_000][round as usize / 4 % 2],
            async |index| match index {
                0 | 1 => was_in_time(txn.clone().commit().await),
                _ => was_in_time(txn.put(key(index), "v").await),
            },
        );
        assert_ne!(in_time[0], in_time[1], "round {round}");
        let stored = client
            .snapshot()
            .await?
            .batch_get((2..THREADS).map(key))
            .await?;
        let stored = Vec::from_iter(stored.iter().map(Option::is_some));
        assert_eq!(stored, in_time[2..], "round {round}");
        Ok(())
    }

    async fn each_successful_read_is_validated(
        client: &TransactionClient,
        round: u64,
    ) -> Result<()> {
        let changed = format!("read/{round}/");
        let txn = client
            .begin_with(TransactionOptions::serializable())
            .await?;
        txn.put(format!("written/{round}"), "v").await?;
        client.put(&changed, "v").await?;
        let [commit, reads @ ..] = race(round, 5_000, async |index| match index {
            0 => txn.clone().commit().await.map(drop),
            1 => txn
                .scan(KeyRange::prefix(&changed))
                .try_next()
                .await
                .map(drop),
            _ => txn.get(&changed).await.map(drop),
        });
        let has_read = reads.map(was_in_time).contains(&true);
        match commit {
            Ok(()) => assert!(!has_read, "round {round}"),
            Err(error) => assert!(error.is_retryable(), "round {round}: {error}"),
        }
        Ok(())
    }

    async fn a_rollback_leaves_no_lock(client: &TransactionClient, round: u64) -> Result<()> {
        let key = |index| format!("lock/{round}/{index}");
        let txn = client.begin_pessimistic().await?;
        race(round, 2_000, async |index| match index {
            0 => txn.rollback_checked().await.unwrap(),
            1 | 2 => _ = txn.get_for_update(key(index)).now_or_never(),
            _ => _ = was_in_time(txn.get_for_update(key(index)).await),
        });
        let next = client.begin_pessimistic().await?;
        next.lock_keys((1..THREADS).map(key)).no_wait().await?;
        next.rollback_checked().await
    }
}
