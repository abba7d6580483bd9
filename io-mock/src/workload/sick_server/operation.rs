//! The calls of the workload, and the limits on their time.

use std::fmt::Display;
use std::time::Duration;

use tikv_core::driver::Instant;
use tikv_core::{KeyRange, ProtocolConfig, RawClient, ReplicaRead, Result, TransactionClient};

use crate::sim::Sim;

pub(super) const REGIONS: usize = 13;

/// A key in the region with this index.
pub(super) fn key(region: usize, suffix: impl Display) -> String {
    format!("key/{region:02}/{suffix}")
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Operation {
    Get,
    Scan,
    Put,
    /// A pessimistic transaction, or a raw swap.
    GuardedPut,
    GroupedPut,
    ReplicaGet(ReplicaRead),
    StaleGet,
}

/// The calls that learn from each other's missing responses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CallKind {
    LeaderRead,
    ReplicaRead,
    Write,
}

impl Operation {
    /// The operations that a raw client has, too.
    pub(super) const RAW: &[Operation] = &[Self::Get, Self::Scan, Self::Put, Self::GuardedPut];
    pub(super) const TRANSACTIONAL: &[Operation] = &[
        Self::Get,
        Self::Scan,
        Self::Put,
        Self::GuardedPut,
        Self::GroupedPut,
        Self::ReplicaGet(ReplicaRead::Follower),
        Self::ReplicaGet(ReplicaRead::Mixed),
        Self::ReplicaGet(ReplicaRead::Learner),
        Self::ReplicaGet(ReplicaRead::PreferLeader),
        Self::StaleGet,
    ];

    pub(super) fn kind(self) -> CallKind {
        match self {
            Self::Get | Self::Scan => CallKind::LeaderRead,
            Self::ReplicaGet(_) | Self::StaleGet => CallKind::ReplicaRead,
            Self::Put | Self::GuardedPut | Self::GroupedPut => CallKind::Write,
        }
    }

    /// The same operation, if only the leader may serve it.
    pub(super) fn at_leader(self) -> Self {
        if self.kind() == CallKind::ReplicaRead {
            return Self::ReplicaGet(ReplicaRead::Leader);
        }
        self
    }
}

/// The way in which a caller limits the time of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Limit {
    None,
    Timeout(Duration),
    /// The caller drops the future after this time.
    Drop(Duration),
}

impl Limit {
    /// The time after which the caller drops a call. One to a stuck region would never end.
    pub(super) fn dropped_after(self) -> Duration {
        match self {
            Limit::Drop(time) => time,
            Limit::None | Limit::Timeout(_) => Duration::from_secs(100),
        }
    }
}

#[derive(Clone)]
pub(super) enum Client {
    Transactional(TransactionClient),
    Raw(RawClient),
}

impl Client {
    /// Connects a client that has the default options, except for `forwarding`.
    pub(super) async fn connect(sim: &Sim, is_raw: bool, forwards: bool) -> Result<Self> {
        let mut config = ProtocolConfig::default();
        config.forwarding = forwards;
        let driver = sim.cluster().driver();
        let pd = sim.pd_endpoints();
        if is_raw {
            return Ok(Self::Raw(RawClient::connect_on(driver, pd, config).await?));
        }
        let client = TransactionClient::connect_on(driver, pd, config).await?;
        Ok(Self::Transactional(client))
    }

    pub(super) fn limited_by(self, limit: Limit) -> Self {
        let Limit::Timeout(timeout) = limit else {
            return self;
        };
        match self {
            Self::Transactional(client) => Self::Transactional(client.with_timeout(timeout)),
            Self::Raw(client) => Self::Raw(client.with_timeout(timeout)),
        }
    }

    /// Makes a call. Its key is derived from `now`, so that it meets no lock of a failed call.
    pub(super) async fn call(
        &self,
        operation: Operation,
        region: usize,
        now: Instant,
    ) -> Result<()> {
        let key = key(region, now.as_nanos());
        match self {
            Self::Transactional(client) => transactional_call(client, operation, key).await,
            Self::Raw(client) => raw_call(client, operation, key).await,
        }
    }
}

async fn transactional_call(
    client: &TransactionClient,
    operation: Operation,
    key: String,
) -> Result<()> {
    match operation {
        Operation::Get => client.get(key).await.map(drop),
        Operation::Scan => {
            let scan = client.snapshot().await?.scan(KeyRange::prefix(key));
            scan.into_vec().await.map(drop)
        }
        Operation::Put => client.put(key, "0").await.map(drop),
        Operation::GroupedPut => client.with_group_commit().put(key, "0").await.map(drop),
        Operation::GuardedPut => {
            let txn = client.begin_pessimistic().await?;
            txn.put(key, "0").await?;
            txn.commit().await.map(drop)
        }
        Operation::ReplicaGet(replicas) => {
            let snapshot = client.snapshot().await?.with_replica_read(replicas);
            snapshot.get(key).await.map(drop)
        }
        Operation::StaleGet => {
            let snapshot = client.stale_snapshot(Duration::from_secs(5)).await?;
            snapshot.get(key).await.map(drop)
        }
    }
}

async fn raw_call(client: &RawClient, operation: Operation, key: String) -> Result<()> {
    match operation {
        Operation::Get => client.get(key).await.map(drop),
        Operation::Scan => client
            .scan(KeyRange::prefix(key))
            .into_vec()
            .await
            .map(drop),
        Operation::Put => client.put(key, "0").await,
        Operation::GuardedPut => {
            let client = client.with_atomic();
            client
                .compare_and_swap(key, None::<&str>, "0")
                .await
                .map(drop)
        }
        _ => unreachable!("a raw client has no {operation:?}"),
    }
}
