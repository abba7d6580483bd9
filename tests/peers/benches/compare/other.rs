//! The calls with the API of `tikv-client`. This is compiled once for each crate that has it.

use std::ops::Range;

use super::tikv_client::{self, Error};
use crate::counters::plus_one;
use crate::load::{BATCH_KEYS, KEYS, Operate, Operation, SCAN_ROWS, VALUE, batch, key, written};
use crate::puts;
use crate::records::Table;

pub struct Other {
    client: tikv_client::TransactionClient,
    version: tikv_client::Timestamp,
}

impl Other {
    pub async fn connect(pd: &str) -> Self {
        let client = tikv_client::TransactionClient::new(vec![pd]).await.unwrap();
        let version = client.current_timestamp().await.unwrap();
        Other { client, version }
    }
}

impl Operate for Other {
    async fn increment(&self, keys: Vec<String>, is_pessimistic: bool) {
        loop {
            let options = match is_pessimistic {
                true => tikv_client::TransactionOptions::new_pessimistic(),
                false => tikv_client::TransactionOptions::new_optimistic(),
            };
            let options = options.try_one_pc().use_async_commit();
            let options = options.drop_check(tikv_client::CheckLevel::None);
            let mut txn = self.client.begin_with_options(options).await.unwrap();
            let attempt = async {
                let found = txn.batch_get_for_update(keys.clone()).await?;
                let put = |key: &String| {
                    let key = tikv_client::Key::from(key.clone());
                    let old = found.iter().find(|it| it.0 == key);
                    tikv_client::transaction::Mutation::Put(key, plus_one(old.map(|it| &it.1[..])))
                };
                let mutations: Vec<_> = keys.iter().map(put).collect();
                txn.batch_mutate(mutations).await?;
                txn.commit().await
            };
            match attempt.await {
                Ok(_) => return,
                Err(error) => assert!(is_conflict(&error), "{error:?}"),
            }
        }
    }

    fn table(&self) -> &impl Table {
        self
    }

    async fn operate(&self, operation: Operation, n: usize) {
        let options = tikv_client::TransactionOptions::new_optimistic;
        let snapshot = || self.client.snapshot(self.version.clone(), options());
        match operation {
            Operation::Get | Operation::LatestGet => {
                assert!(snapshot().get(key(n)).await.unwrap().is_some());
            }
            Operation::BatchGet => {
                assert_eq!(
                    snapshot().batch_get(batch(n)).await.unwrap().count(),
                    BATCH_KEYS
                );
            }
            Operation::RoundTrips => {
                for _ in 0..2 {
                    let version = self.client.current_timestamp().await.unwrap();
                    let mut snapshot = self.client.snapshot(version, options());
                    assert!(snapshot.get(key(n)).await.unwrap().is_some());
                }
            }
            Operation::Scan | Operation::ScanPage => {
                let range = key(n % (KEYS - SCAN_ROWS))..;
                let rows = snapshot().scan(range, SCAN_ROWS as u32).await.unwrap();
                assert_eq!(rows.count(), SCAN_ROWS);
            }
            Operation::TwoPhase | Operation::OnePhase | Operation::BatchPut => {
                let options = match operation {
                    Operation::TwoPhase => options(),
                    _ => options().try_one_pc(),
                };
                let mut txn = self.client.begin_with_options(options).await.unwrap();
                for key in written(n) {
                    txn.put(key, VALUE).await.unwrap();
                }
                txn.commit().await.unwrap();
            }
            Operation::Put => self.table().update(puts::key(n), puts::VALUE).await,
            Operation::PutSpread => self.table().update(puts::spread_key(n), puts::VALUE).await,
            Operation::Timestamp => drop(self.client.current_timestamp().await.unwrap()),
        }
    }
}

impl Other {
    async fn snapshot(&self) -> tikv_client::Snapshot {
        let version = self.client.current_timestamp().await.unwrap();
        let options = tikv_client::TransactionOptions::new_optimistic();
        self.client.snapshot(version, options)
    }

    async fn write(&self, key: String, value: &[u8], reads_first: bool) {
        loop {
            let options = tikv_client::TransactionOptions::new_optimistic()
                .try_one_pc()
                .use_async_commit();
            // A one-phase commit that has met a conflict leaves nothing to roll back.
            let options = options.drop_check(tikv_client::CheckLevel::None);
            let mut txn = self.client.begin_with_options(options).await.unwrap();
            if reads_first {
                assert!(txn.get(key.clone()).await.unwrap().is_some());
            }
            txn.put(key.clone(), value).await.unwrap();
            match txn.commit().await {
                Ok(_) => return,
                Err(error) => assert!(is_conflict(&error), "{error:?}"),
            }
        }
    }
}

/// `TxnNotFound` means that it has met a lock whose primary was missing.
fn is_conflict(error: &Error) -> bool {
    match error {
        Error::KeyError(error) => error.conflict.is_some() || error.txn_not_found.is_some(),
        Error::ExtractedErrors(all) | Error::MultipleKeyErrors(all) => all.iter().all(is_conflict),
        Error::PessimisticLockError { inner, .. } => is_conflict(inner),
        Error::ResolveLockError(_) | Error::TxnNotFound(_) => true,
        _ => false,
    }
}

impl Table for Other {
    async fn read(&self, key: String) -> usize {
        self.snapshot().await.get(key).await.unwrap().unwrap().len()
    }

    async fn update(&self, key: String, value: &[u8]) {
        self.write(key, value, false).await;
    }

    async fn insert(&self, key: String, value: &[u8]) {
        self.write(key, value, false).await;
    }

    async fn scan(&self, keys: Range<String>, limit: usize) -> usize {
        let mut snapshot = self.snapshot().await;
        snapshot.scan(keys, limit as u32).await.unwrap().count()
    }

    async fn read_modify_write(&self, key: String, value: &[u8]) {
        self.write(key, value, true).await;
    }
}
