//! One call of each kind, as a program would write it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tikv_core::driver::{Driver, Instant};
use tikv_core::{
    Key, KeyRange, Result, Runtime, Transaction, TransactionClient, TransactionOptions, Update,
};

use super::load::{Group, Kind, PREFIX, key};
use crate::model::{Random, World};

/// A client, with the random numbers of its callers.
pub(super) struct Node {
    pub(super) client: TransactionClient,
    pub(super) runtime: Runtime,
    pub(super) random: Random,
}

impl Node {
    /// Connects, and fills the caches of regions and stores.
    pub(super) async fn connect(world: &Arc<World>) -> Result<Arc<Node>> {
        let client = world.clone().client().await?;
        client.regions().warm_up(KeyRange::prefix(PREFIX)).await?;
        client.get(key(0)).await?;
        Ok(Arc::new(Node {
            runtime: client.runtime(),
            random: Random::new(world.seed()),
            client,
        }))
    }

    pub(super) async fn sleep_until(&self, time: Instant) {
        self.runtime.sleep(time.since(self.runtime.now())).await;
    }
}

pub(super) struct Call<'a> {
    pub(super) node: &'a Node,
    pub(super) group: &'a Group,
    pub(super) keys: Vec<Key>,
    pub(super) began: Instant,
}

impl Call<'_> {
    pub(super) async fn run(&self) -> Result<()> {
        let client = match self.group.timeout {
            Some(timeout) => self.node.client.with_timeout(timeout),
            None => self.node.client.clone(),
        };
        let key = self.keys[0].clone();
        let body = |txn: Transaction| async move { self.increment(&txn).await };
        match self.group.kind {
            Kind::Get => client.get(key).await.map(drop),
            Kind::Keep => client.update(key, |_| Update::Keep).await.map(drop),
            Kind::Update => client
                .update(key, |old| Update::put(plus_one(old)))
                .await
                .map(drop),
            Kind::Put if self.keys.len() == 1 => client.put(key, "1").await.map(drop),
            Kind::Put => {
                let pairs = self.keys.iter().map(|key| (key.clone(), Bytes::from("1")));
                client.batch_put(Vec::from_iter(pairs)).await.map(drop)
            }
            Kind::Transact | Kind::Stuck => client.transact(body).await,
            Kind::Pessimistic => {
                client
                    .transact_with(TransactionOptions::pessimistic(), body)
                    .await
            }
            Kind::Own | Kind::OwnSlow => self.own_loop(&client).await,
            #[cfg(not(without_serializable))]
            Kind::Book | Kind::BookKey => self.book(&client).await,
            #[cfg(without_serializable)]
            Kind::Book | Kind::BookKey => unreachable!("these cells are left out"),
        }
    }

    async fn increment(&self, txn: &Transaction) -> Result<()> {
        let mut values = Vec::new();
        if self.group.kind == Kind::Pessimistic {
            for key in &self.keys {
                values.push(txn.get_for_update(key.clone()).await?);
            }
        } else if let [key] = &self.keys[..] {
            values.push(txn.get(key.clone()).await?);
        } else {
            values = txn.batch_get(self.keys.clone()).await?;
        }
        if self.group.kind == Kind::Stuck && self.node.runtime.now() > self.began + STUCK_FROM {
            self.node.sleep_until(self.began + STUCK_UNTIL).await;
        } else if !self.group.work.is_zero() {
            self.node.runtime.sleep(self.group.work).await;
        }
        for (key, old) in self.keys.iter().zip(values) {
            txn.put(key.clone(), plus_one(old)).await?;
        }
        Ok(())
    }

    async fn own_loop(&self, client: &TransactionClient) -> Result<()> {
        loop {
            let txn = client.begin_with(TransactionOptions::optimistic()).await?;
            self.increment(&txn).await?;
            match txn.commit().await {
                Err(error) if error.is_retryable() => {}
                result => return result.map(drop),
            }
            if self.group.kind == Kind::OwnSlow {
                let backoff = self.node.random.within(OWN_BACKOFF_MAX);
                self.node.runtime.sleep(backoff).await;
            }
        }
    }

    #[cfg(not(without_serializable))]
    async fn book(&self, client: &TransactionClient) -> Result<()> {
        let flight = &format!("{PREFIX}flight/");
        let passenger = self.node.random.below(u64::MAX);
        let body = |txn: Transaction| async move {
            if self.group.kind == Kind::BookKey {
                txn.get_for_update(key(0)).await?;
            }
            if txn.scan(KeyRange::prefix(flight.clone())).count().await? < SEATS {
                txn.put(format!("{flight}{passenger}"), "1").await?;
            }
            Ok(())
        };
        client
            .transact_with(TransactionOptions::serializable(), body)
            .await
    }
}

pub(super) fn number(value: &[u8]) -> u64 {
    let text = String::from_utf8_lossy(value);
    text.parse().expect("all values are numbers")
}

fn plus_one(old: Option<Bytes>) -> String {
    (old.as_deref().map_or(0, number) + 1).to_string()
}

/// The bookings that the flight can take.
pub(super) const SEATS: u64 = 180;
/// The ages of a call between which the closure of [`Kind::Stuck`] hangs.
const STUCK_FROM: Duration = Duration::from_millis(30);
const STUCK_UNTIL: Duration = Duration::from_secs(4);
const OWN_BACKOFF_MAX: Duration = Duration::from_millis(100);
