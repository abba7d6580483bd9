//! The calls that `bench` makes, on raw or transactional data.

use tikv::stats::Stats;
use tikv::{KeyRange, RawClient, Transaction, TransactionClient, Update, Value};

use crate::failure::{Failure, of_raw_write};
use crate::ycsb::{self, Generator, Operation};

#[derive(Clone)]
pub(super) enum Client {
    Raw(RawClient),
    Transactions(TransactionClient),
}

impl Client {
    /// Reads from a new snapshot.
    pub(super) async fn read(&self, key: String) -> tikv::Result<()> {
        match self {
            Client::Raw(client) => client.get(key).await.map(drop),
            Client::Transactions(client) => client.snapshot().await?.get(key).await.map(drop),
        }
    }

    /// Writes in a transaction with the default options.
    pub(super) async fn write(&self, key: String, value: Vec<u8>) -> Result<(), Failure> {
        match self {
            Client::Raw(client) => {
                write_raw(client, |it| async move { it.put(key, value).await }).await
            }
            Client::Transactions(client) => {
                let write = async |txn: Transaction| txn.put(&key, value.clone()).await;
                Ok(client.transact(write).await?)
            }
        }
    }

    /// Runs operation number `n` of a workload of YCSB. Returns whether it has only read.
    pub(super) async fn operate(
        &self,
        generator: &Generator,
        prefix: &str,
        n: u64,
    ) -> Result<bool, Failure> {
        let key = |record| ycsb::key(prefix, record);
        let value = || Value::from(generator.value(n));
        let operation = generator.operation(n);
        let is_found = match operation {
            Operation::Read(record) => self.get(key(record)).await?,
            Operation::Update(record) => {
                self.put(key(record), value()).await?;
                true
            }
            Operation::Insert(record) => {
                self.insert(key(record), value()).await?;
                generator.acknowledge(record);
                true
            }
            Operation::Scan(record, rows) => {
                let range = KeyRange::new(key(record), KeyRange::prefix(prefix).end().cloned());
                self.scan(range, rows).await? > 0
            }
            Operation::ReadModifyWrite(record) => self.replace(key(record), value()).await?,
        };
        match is_found {
            true => Ok(matches!(
                operation,
                Operation::Read(_) | Operation::Scan(..)
            )),
            false => Err(format!(
                "a record under `{prefix}` is missing; a `tikv bench` without `--workload` deletes \
                 those of other runs when it ends"
            )
            .into()),
        }
    }

    /// Returns whether the record exists.
    async fn get(&self, key: String) -> tikv::Result<bool> {
        let value = match self {
            Client::Raw(client) => client.get(key).await?,
            Client::Transactions(client) => client.get(key).await?,
        };
        Ok(value.is_some())
    }

    pub(super) async fn put(&self, key: String, value: Value) -> Result<(), Failure> {
        match self {
            Client::Raw(client) => {
                write_raw(client, |it| async move { it.put(key, value).await }).await
            }
            Client::Transactions(client) => Ok(client.put(key, value).await.map(drop)?),
        }
    }

    async fn insert(&self, key: String, value: Value) -> Result<(), Failure> {
        match self {
            Client::Raw(client) => {
                write_raw(client, |it| async move { it.put(key, value).await }).await
            }
            Client::Transactions(client) => Ok(client.insert(key, value).await.map(drop)?),
        }
    }

    /// Returns the number of rows.
    async fn scan(&self, range: KeyRange, limit: usize) -> tikv::Result<usize> {
        let rows = match self {
            Client::Raw(client) => client.scan(range),
            Client::Transactions(client) => client.snapshot().await?.scan(range),
        };
        Ok(rows.limit(limit).into_vec().await?.len())
    }

    /// Returns whether the record existed. On raw data this is not atomic, as in YCSB.
    async fn replace(&self, key: String, value: Value) -> Result<bool, Failure> {
        match self {
            Client::Raw(client) => {
                let old = client.get(&key).await?;
                write_raw(client, |it| async move { it.put(key, value).await })
                    .await
                    .map(|()| old.is_some())
            }
            Client::Transactions(client) => {
                let updated = client.update(key, |_| Update::Put(value.clone())).await?;
                Ok(updated.previous.is_some())
            }
        }
    }

    pub(super) async fn put_all(&self, rows: Vec<(String, Value)>) -> Result<(), Failure> {
        match self {
            Client::Raw(client) => {
                write_raw(client, |it| async move { it.batch_put(rows).await }).await
            }
            Client::Transactions(client) => {
                let write = async |txn: Transaction| txn.batch_put(rows.clone()).await;
                Ok(client.transact(write).await?)
            }
        }
    }

    pub(super) async fn delete_all(&self, prefix: &str) -> Result<(), Failure> {
        let keys = KeyRange::prefix(prefix);
        match self {
            Client::Raw(client) => {
                write_raw(client, |it| async move { it.delete_range(keys).await }).await
            }
            Client::Transactions(client) => {
                client.delete_range_in_batches(keys, |_, _| ()).await?;
                Ok(())
            }
        }
    }
}

/// Makes a raw write, whose failure says whether it may have been applied.
async fn write_raw<F: Future<Output = tikv::Result<()>>>(
    client: &RawClient,
    write: impl FnOnce(RawClient) -> F,
) -> Result<(), Failure> {
    let stats = Stats::default();
    let written = write(client.with_stats(&stats)).await;
    written.map_err(|error| of_raw_write(error, &stats))
}
