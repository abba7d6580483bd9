//! The calls with the API of `tikv-client`. This is compiled once for each crate that has it.

use super::tikv_client;
use crate::load::{BATCH_KEYS, KEYS, Operate, Operation, SCAN_ROWS, VALUE, batch, key, written};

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
    async fn operate(&self, operation: Operation, n: usize) {
        let options = tikv_client::TransactionOptions::new_optimistic;
        let snapshot = || self.client.snapshot(self.version.clone(), options());
        match operation {
            Operation::Get => assert!(snapshot().get(key(n)).await.unwrap().is_some()),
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
            Operation::TwoPhase | Operation::OnePhase => {
                let options = match operation {
                    Operation::OnePhase => options().try_one_pc(),
                    _ => options(),
                };
                let mut txn = self.client.begin_with_options(options).await.unwrap();
                for key in written(n) {
                    txn.put(key, VALUE).await.unwrap();
                }
                txn.commit().await.unwrap();
            }
            Operation::Timestamp => drop(self.client.current_timestamp().await.unwrap()),
        }
    }
}
