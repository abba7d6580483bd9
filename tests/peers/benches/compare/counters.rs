//! Increments of a few counters by several clients. `go/load/counters.go` does the same with client-go.

use clap::ValueEnum;

/// The clients among which the callers are divided. They share a process, and nothing else.
pub const CLIENTS: usize = 4;
const COUNTERS: usize = 10;

/// The counters that each transaction increments.
#[derive(Clone, Copy, PartialEq, ValueEnum)]
pub enum Counters {
    One,
    OneOfTen,
    AllTen,
}

impl Counters {
    /// The sorted keys of transaction number `n`.
    pub fn keys(self, prefix: &str, n: usize) -> Vec<String> {
        let drawn = crate::load::draw(n, COUNTERS);
        let indexes = match self {
            Counters::One => 0..1,
            Counters::OneOfTen => drawn..drawn + 1,
            Counters::AllTen => 0..COUNTERS,
        };
        indexes.map(|it| format!("{prefix}counter/{it}")).collect()
    }

    /// Deletes the counters. Fails unless their sum is that of so many transactions.
    pub async fn check(self, pd: &str, prefix: &str, transactions: u64) -> crate::Result {
        let (client, keys) = (tikv::connect(pd).await?, Counters::AllTen.keys(prefix, 0));
        let values = client.transact(async |txn| {
            let values = txn.batch_get(keys.clone()).await?;
            txn.batch_delete(keys.clone()).await.map(|()| values)
        });
        let sum: u64 = values.await?.iter().map(|it| number(it.as_deref())).sum();
        match sum == transactions * self.keys(prefix, 0).len() as u64 {
            true => Ok(()),
            false => Err(format!("the counters sum to {sum} after {transactions} commits").into()),
        }
    }
}

fn number(value: Option<&[u8]>) -> u64 {
    value.map_or(0, |it| u64::from_be_bytes(it.try_into().unwrap()))
}

pub fn plus_one(value: Option<&[u8]>) -> Vec<u8> {
    (number(value) + 1).to_be_bytes().into()
}

/// Increments keys with this client.
pub async fn increment(client: &tikv::TransactionClient, keys: &[String]) -> tikv::Result<()> {
    if let [key] = keys {
        let updated = client.update(key.clone(), |old| {
            tikv::Update::put(plus_one(old.as_deref()))
        });
        return updated.await.map(drop);
    }
    let body = async |txn: tikv::Transaction| {
        for (key, old) in keys.iter().zip(txn.batch_get(keys.to_vec()).await?) {
            txn.put(key.clone(), plus_one(old.as_deref())).await?;
        }
        Ok(())
    };
    let options = tikv::TransactionOptions::optimistic().causal_consistency(true);
    client.transact_with(options, body).await
}

/// Increments keys with this client's pessimistic transactions.
pub async fn increment_with_locks(
    client: &tikv::TransactionClient,
    keys: &[String],
) -> tikv::Result<()> {
    let body = async |txn: tikv::Transaction| {
        for (key, old) in keys
            .iter()
            .zip(txn.batch_get_for_update(keys.to_vec()).await?)
        {
            txn.put(key.clone(), plus_one(old.as_deref())).await?;
        }
        Ok(())
    };
    let options = tikv::TransactionOptions::pessimistic().causal_consistency(true);
    client.transact_with(options, body).await
}
