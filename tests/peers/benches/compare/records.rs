//! The records of YCSB, and its operations on them. `go/load/records.go` does the same with client-go.

use std::ops::Range;
use std::time::{Duration, SystemTime};

use crate::ycsb::{self, Generator, Operation, Workload};

const VALUE_BYTES: usize = 1000;
/// The records that one transaction loads or deletes.
const BATCH: usize = 1000;

#[derive(Clone, clap::Args)]
pub struct Records {
    /// The start of all keys. It ends with a slash.
    pub prefix: String,
    pub loaded: u64,
    /// The number that earlier measurements have inserted.
    pub inserted: u64,
}

impl Records {
    /// Chooses a prefix that no earlier run has used, since an insert fails on an existing key.
    pub fn new(loaded: u64) -> Self {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap();
        Records {
            prefix: format!("ycsb/{:x}/", now.as_millis()),
            loaded,
            inserted: 0,
        }
    }

    pub fn generator(&self, workload: Workload) -> Generator {
        let distribution = workload.distribution();
        Generator::new(
            workload,
            distribution,
            self.loaded,
            self.inserted,
            VALUE_BYTES,
        )
    }

    pub async fn load(&self, pd: &str) {
        let generator = self.generator(Workload::C);
        self.change_all(pd, async |txn, record| {
            txn.put(self.key(record), generator.value(record).to_vec())
                .await
        })
        .await;
    }

    pub async fn delete(&self, pd: &str) {
        self.change_all(pd, async |txn, record| txn.delete(self.key(record)).await)
            .await;
    }

    async fn change_all(
        &self,
        pd: &str,
        change: impl AsyncFn(&tikv::Transaction, u64) -> tikv::Result<()>,
    ) {
        let client = tikv::connect(pd).await.unwrap();
        let end = self.loaded + self.inserted;
        for first in (0..end).step_by(BATCH) {
            let txn = client.begin().await.unwrap();
            for record in (first..end).take(BATCH) {
                change(&txn, record).await.unwrap();
            }
            txn.commit().await.unwrap();
        }
        client.close(Duration::from_secs(30)).await;
    }

    /// Runs operation number `n`, and checks its result.
    pub async fn operate(&self, client: &impl Table, generator: &Generator, n: u64) {
        let value = generator.value(n);
        match generator.operation(n) {
            Operation::Read(record) => assert_eq!(client.read(self.key(record)).await, VALUE_BYTES),
            Operation::Update(record) => client.update(self.key(record), value).await,
            Operation::Insert(record) => {
                client.insert(self.key(record), value).await;
                generator.acknowledge(record);
            }
            Operation::Scan(record, limit) => {
                let keys = self.key(record)..format!("{}v", self.prefix);
                assert!((1..=limit).contains(&client.scan(keys, limit).await));
            }
            Operation::ReadModifyWrite(record) => {
                client.read_modify_write(self.key(record), value).await
            }
        }
    }

    fn key(&self, record: u64) -> String {
        ycsb::key(&self.prefix, record)
    }
}

/// The calls of one client. Each is a transaction, which is repeated after a conflict.
pub trait Table: Sync {
    /// Returns the length of the value.
    fn read(&self, key: String) -> impl Future<Output = usize> + Send;
    fn update(&self, key: String, value: &[u8]) -> impl Future<Output = ()> + Send;
    fn insert(&self, key: String, value: &[u8]) -> impl Future<Output = ()> + Send;
    /// Returns the number of rows.
    fn scan(&self, keys: Range<String>, limit: usize) -> impl Future<Output = usize> + Send;
    fn read_modify_write(&self, key: String, value: &[u8]) -> impl Future<Output = ()> + Send;
}

impl Table for tikv::TransactionClient {
    async fn read(&self, key: String) -> usize {
        self.get(key).await.unwrap().unwrap().len()
    }

    async fn update(&self, key: String, value: &[u8]) {
        self.put(key, value.to_vec()).await.unwrap();
    }

    async fn insert(&self, key: String, value: &[u8]) {
        Self::insert(self, key, value.to_vec()).await.unwrap();
    }

    async fn scan(&self, keys: Range<String>, limit: usize) -> usize {
        let scan = self.snapshot().await.unwrap().scan(keys);
        scan.limit(limit).into_vec().await.unwrap().len()
    }

    async fn read_modify_write(&self, key: String, value: &[u8]) {
        let updated = Self::update(self, key, |_| tikv::Update::put(value)).await;
        assert!(updated.unwrap().previous.is_some());
    }
}
