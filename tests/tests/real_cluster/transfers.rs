//! Transfers in all kinds of transactions at once. Servers may be killed and restarted while this runs.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use tikv::{KeyRange, Mode, ReplicaRead, Result, TransactionClient, TransactionOptions};

use crate::{MINUTE, Prefix, Target, all_modes, number, variable, write};

const BALANCE: u64 = 1_000_000;

/// Moves one unit, and writes a receipt that shows whether the transaction has committed.
async fn transfer(
    client: &TransactionClient,
    options: TransactionOptions,
    [from, to, receipt]: [&str; 3],
) -> Result<()> {
    let txn = client.begin_with(options).await?;
    for (key, change) in [(from, -1), (to, 1)] {
        let balance = match txn.mode() {
            Mode::Pessimistic => txn.get_for_update(key).await?,
            _ => txn.get(key).await?,
        };
        txn.put(
            key,
            number(balance.as_deref())
                .saturating_add_signed(change)
                .to_string(),
        )
        .await?;
    }
    txn.insert(receipt, "1").await?;
    txn.commit().await.map(drop)
}

async fn balances(
    client: &TransactionClient,
    accounts: KeyRange,
    replicas: ReplicaRead,
) -> Result<Vec<u64>> {
    let snapshot = client.snapshot().await?.with_replica_read(replicas);
    let rows = snapshot.scan(accounts).into_vec().await?;
    Ok(rows.iter().map(|row| number(Some(row.value()))).collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn balances_match_the_reported_outcomes() -> Result<()> {
    let rounds = variable("TRANSFERS").map_or(20, |it| it.parse().expect("TRANSFERS is a number"));
    let target = Target::new().await;
    let client = target.client().await?;
    let prefix = Prefix::new(&client).await?;
    let accounts = prefix.keys([
        "a0", "a1", "a2", "b0", "b1", "b2", "c0", "c1", "c2", "c3", "c4",
    ]);
    let count = accounts.len();
    let range = || KeyRange::from(prefix.key("a")..prefix.key("d"));
    write(&client, &accounts, &BALANCE.to_string()).await?;

    let caller = async |(caller, options): (usize, TransactionOptions)| {
        let client = client.with_timeout(MINUTE / 6);
        let mut outcomes = Vec::new();
        for round in 0..rounds {
            let from = (caller * 2 + round * (caller + 1)) % count;
            let to = (from + 1 + round % (count - 1)) % count;
            let receipt = prefix.key(&format!("receipt/{caller}/{round}"));
            let outcome = transfer(
                &client,
                options.clone(),
                [&accounts[from], &accounts[to], &receipt],
            )
            .await;
            outcomes.push((from, to, receipt, outcome));
            let replicas = [ReplicaRead::Leader, ReplicaRead::Follower][round % 2];
            match balances(&client, range(), replicas).await {
                Ok(found) => assert_eq!(
                    found.iter().sum::<u64>(),
                    BALANCE * count as u64,
                    "{replicas:?}"
                ),
                Err(error) => assert!(error.is_temporary(), "{error}"),
            }
        }
        outcomes
    };
    let outcomes = join_all(
        all_modes(&client)
            .await?
            .into_iter()
            .enumerate()
            .map(caller),
    )
    .await
    .concat();

    // Commits that outlasted their callers must end before the result is read.
    assert_eq!(client.close(2 * MINUTE).await.left, 0);
    let client = target.client().await?;
    let receipts = client
        .snapshot()
        .await?
        .batch_get(outcomes.iter().map(|(_, _, receipt, _)| receipt))
        .await?;
    let mut expected = vec![BALANCE; count];
    let mut tally = BTreeMap::new();
    for ((from, to, key, outcome), receipt) in outcomes.into_iter().zip(receipts) {
        match &outcome {
            Ok(()) => assert!(receipt.is_some(), "{key} is lost"),
            Err(error) if error.is_undetermined() => {}
            Err(error) => {
                assert!(receipt.is_none(), "{key} is committed: {error}");
                assert!(
                    error.is_retryable() || error.is_temporary(),
                    "{key}: {error}"
                );
            }
        }
        if receipt.is_some() {
            expected[from] -= 1;
            expected[to] += 1;
        }
        *tally
            .entry(format!("{:?}", outcome.map_err(|error| error.kind())))
            .or_insert(0) += 1;
    }
    println!("{tally:?}");
    assert!(tally.contains_key("Ok(())"));
    assert_eq!(
        balances(&client, range(), ReplicaRead::Leader).await?,
        expected
    );
    Ok(())
}
