//! The calls on which a surviving client and a new one are compared.
//!
//! A probe has the same result whichever client runs it, and however often. One that writes reads
//! its keys back, so that its result shows whether the write has taken effect.
//!
//! The probes cover timestamps, reads and scans, follower and stale reads, commits of each mode,
//! locks, raw calls, GC state and barriers, requests to PD over gRPC and HTTP, and the calls that
//! need newer servers.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::time::Duration;

use bytes::Bytes;
use tikv_core::{
    HttpRequest, Key, KvPair, Mode, Pd, RawClient, Regions, ReplicaRead, ResourceGroup, Result,
    Scan, TransactionClient, TransactionOptions,
};
use tikv_proto::{meta_storagepb, pdpb};

use crate::sim::Sim;
use crate::sim::survivors::{AnyClient, Connected};
use crate::workload::calls::{Caller, call};
use crate::workload::errors::Given;

const BARRIER_TTL: Duration = Duration::from_secs(10);
/// One page holds the rows of any region.
const PAGE_SIZE: u32 = 1_024;

/// A few calls that belong together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Probe {
    Timestamps,
    BatchGet,
    GetLatest,
    Scan,
    FollowerRead,
    StaleRead,
    OnePhaseCommit,
    AsyncCommit,
    TwoPhaseCommit,
    PessimisticCommit,
    PipelinedCommit,
    SharedLock,
    CommitTimestamp,
    GcStatus,
    Barrier,
    RawWrite,
    RawSwap,
    RawCompareAndDelete,
    Regions,
    Keyspaces,
    Metadata,
    ResourceGroups,
    Http,
}

/// The keys of the probes.
pub(super) struct Keys {
    /// At least one.
    pub(super) all: Vec<Key>,
    /// The name of the objects in PD.
    pub(super) name: String,
}

impl Probe {
    /// The probes of a client. Reads come before writes, as in most programs: a write to an old
    /// address may be undetermined.
    pub(super) fn all_for(client: &AnyClient) -> Vec<Probe> {
        use Probe::*;
        let own: &[Probe] = match client {
            AnyClient::Raw(_) => &[BatchGet, Scan, RawWrite, RawSwap, RawCompareAndDelete],
            AnyClient::Transactional(_) => &[
                Timestamps,
                BatchGet,
                GetLatest,
                Scan,
                FollowerRead,
                StaleRead,
                CommitTimestamp,
                OnePhaseCommit,
                AsyncCommit,
                TwoPhaseCommit,
                PessimisticCommit,
                PipelinedCommit,
                SharedLock,
                GcStatus,
                Barrier,
            ],
        };
        [own, &[Regions, Keyspaces, Metadata, ResourceGroups, Http]].concat()
    }

    /// Makes the calls, and returns their results as a text.
    pub(super) async fn run(self, sim: &Sim, on: &Connected, keys: &Keys) -> Result<String> {
        let run = Run {
            sim,
            caller: Caller::new(sim, &on.driver, None),
            keys: &keys.all,
            first: keys.all[0].clone(),
            name: &keys.name,
            value: format!("{} at {:?}", on.driver.client_id(), sim.now()).into(),
        };
        let (pd, regions) = match &on.client {
            AnyClient::Transactional(client) => (client.pd(), client.regions()),
            AnyClient::Raw(client) => (client.pd(), client.regions()),
        };
        match (self, &on.client) {
            (Probe::Regions, _) => run.regions(regions).await,
            (Probe::Keyspaces | Probe::Metadata | Probe::ResourceGroups | Probe::Http, _) => {
                Box::pin(run.pd(self, pd, on.config.keyspace.is_some())).await
            }
            (_, AnyClient::Raw(client)) => Box::pin(run.raw(self, client.clone())).await,
            (_, AnyClient::Transactional(client)) => {
                Box::pin(run.transactional(self, client.clone())).await
            }
        }
    }
}

fn text(result: impl Debug) -> Result<String> {
    Ok(format!("{result:?}"))
}

/// One run of a probe.
struct Run<'a> {
    sim: &'a Sim,
    caller: Caller,
    keys: &'a [Key],
    first: Key,
    name: &'a str,
    /// No other run writes it.
    value: Bytes,
}

impl Run<'_> {
    /// Whether each value is the one that this run has written.
    fn are_own(&self, values: &[Option<Bytes>]) -> Vec<bool> {
        let is_own = |value: &Option<Bytes>| value.as_ref() == Some(&self.value);
        values.iter().map(is_own).collect()
    }

    async fn scan(&self, scan: Scan) -> Result<String> {
        let scan = scan.page_size(PAGE_SIZE);
        let rows = call!(self.caller, scan.into_vec()).await?;
        let rows = rows.into_iter().map(KvPair::into_parts);
        // Late requests of the workload may still change the other rows.
        let rows: BTreeMap<_, _> = rows.filter(|(key, _)| self.keys.contains(key)).collect();
        text(rows)
    }

    async fn transactional(&self, probe: Probe, client: TransactionClient) -> Result<String> {
        let (caller, keys) = (&self.caller, self.keys);
        let (optimistic, gc) = (TransactionOptions::optimistic(), client.gc());
        match probe {
            Probe::Timestamps => {
                let first = call!(caller, client.current_timestamp()).await?;
                text(first < call!(caller, client.current_timestamp()).await?)
            }
            Probe::GetLatest => text(call!(caller, client.get(self.first.clone())).await?),
            Probe::OnePhaseCommit => {
                let options = optimistic.async_commit(true).one_pc(true);
                self.commit(client, Mode::Optimistic, options, &keys[..1])
                    .await
            }
            Probe::AsyncCommit => {
                let options = optimistic.async_commit(true).one_pc(false);
                self.commit(client, Mode::Optimistic, options, self.ends().as_slice())
                    .await
            }
            Probe::TwoPhaseCommit => {
                let options = optimistic.async_commit(false).one_pc(false);
                self.commit(client, Mode::Optimistic, options, keys).await
            }
            Probe::PessimisticCommit => {
                let options = TransactionOptions::pessimistic();
                self.commit(client, Mode::Pessimistic, options, self.ends().as_slice())
                    .await
            }
            Probe::PipelinedCommit => {
                let options = TransactionOptions::pipelined();
                self.commit(client, Mode::Pipelined, options, self.ends().as_slice())
                    .await
            }
            Probe::SharedLock => {
                let txn = call!(caller, client.begin_pessimistic()).await?;
                // The first lock of a transaction can't be shared.
                let primary = Key::from([&self.first[..], b"/primary"].concat());
                call!(caller, txn.lock_keys([primary])).await?;
                let sharing = caller.given(Given::SharedLocks);
                let lock = txn.lock_keys([&self.first]).shared().return_values();
                let locked = call!(sharing, lock.into_future()).await;
                // Also after a refusal, since the other client's probe locks the same primary next.
                call!(caller, txn.rollback()).await?;
                text(locked?.into_value(&self.first))
            }
            Probe::GcStatus => {
                let status = call!(caller, gc.status()).await?;
                text((status.safe_point, status.collected))
            }
            Probe::Barrier => {
                let now = call!(caller, client.current_timestamp()).await?;
                // A late request to remove an earlier barrier would remove one with the same name.
                let name = format!("{}-{}", self.name, now.as_u64());
                let barrier = call!(caller, gc.barrier(&name, now, BARRIER_TTL)).await?;
                text(barrier.timestamp() == now)
            }
            _ => self.read(probe, client).await,
        }
    }

    /// The first and the last key.
    fn ends(&self) -> Vec<Key> {
        let last = self.keys[1..].last().cloned();
        [self.first.clone()].into_iter().chain(last).collect()
    }

    async fn read(&self, probe: Probe, client: TransactionClient) -> Result<String> {
        let caller = &self.caller;
        let snapshot = call!(caller, client.snapshot()).await?;
        let snapshot = match probe {
            Probe::Scan => return self.scan(snapshot.scan(..)).await,
            Probe::CommitTimestamp => {
                let first = self.first.clone();
                return text(call!(caller, snapshot.get_with_commit_ts(first)).await?);
            }
            Probe::FollowerRead => snapshot.with_replica_read(ReplicaRead::Follower),
            Probe::StaleRead => {
                // A safe timestamp is below those of its millisecond.
                self.sim.sleep(Duration::from_millis(2)).await;
                self.sim.with_cluster(|cluster, now_ms| {
                    let regions: Vec<_> = cluster.regions().ids().collect();
                    for region in regions {
                        cluster.advance_safe_ts(now_ms, region);
                    }
                });
                snapshot.with_stale_read(true)
            }
            _ => snapshot,
        };
        text(call!(caller, snapshot.batch_get(self.keys)).await?)
    }

    async fn commit(
        &self,
        client: TransactionClient,
        mode: Mode,
        options: TransactionOptions,
        keys: &[Key],
    ) -> Result<String> {
        let caller = self.caller.given(mode);
        let txn = call!(caller, client.begin_with(options)).await?;
        for key in keys {
            call!(caller, txn.put(key.clone(), self.value.clone())).await?;
        }
        call!(caller, txn.commit()).await?;
        // A read that meets the locks of the commit takes more requests.
        super::wait_for_own_locks(self.sim, keys).await;
        let snapshot = call!(self.caller, client.snapshot()).await?;
        text(self.are_own(&call!(self.caller, snapshot.batch_get(keys)).await?))
    }

    async fn raw(&self, probe: Probe, raw: RawClient) -> Result<String> {
        let (caller, first, value) = (&self.caller, self.first.clone(), self.value.clone());
        let atomic = raw.with_atomic();
        match probe {
            Probe::Scan => self.scan(raw.scan(..)).await,
            Probe::RawWrite => {
                let pairs = self.keys.iter().map(|key| (key.clone(), value.clone()));
                call!(caller, raw.batch_put(pairs)).await?;
                text(self.are_own(&call!(caller, raw.batch_get(self.keys)).await?))
            }
            Probe::RawSwap => {
                let before = call!(caller, raw.get(first.clone())).await?;
                let swap = call!(caller, atomic.compare_and_swap(first, before, value));
                text(swap.await?.swapped)
            }
            Probe::RawCompareAndDelete => {
                call!(caller, atomic.put(first.clone(), value.clone())).await?;
                let swap = call!(caller, atomic.compare_and_delete(first, value));
                text(swap.await?.swapped)
            }
            _ => text(call!(caller, raw.batch_get(self.keys)).await?),
        }
    }

    async fn regions(&self, regions: Regions) -> Result<String> {
        let caller = &self.caller;
        let cached = call!(caller, regions.locate(self.first.clone())).await?;
        regions.invalidate(&cached);
        let loaded = call!(caller, regions.locate(self.first.clone())).await?;
        let stores = call!(caller, regions.stores()).await?;
        let stores: Vec<_> = stores.iter().map(|it| (it.id, &it.address)).collect();
        text((loaded.id, loaded.epoch, stores))
    }

    async fn pd(&self, probe: Probe, pd: Pd, is_in_keyspace: bool) -> Result<String> {
        let caller = &self.caller;
        match probe {
            Probe::Keyspaces => {
                let keyspaces = call!(caller, pd.keyspaces()).await?;
                text((keyspaces.len(), keyspaces.last()))
            }
            Probe::Metadata => {
                // Every version of PD allows this prefix.
                let key = Bytes::from(format!("/tidb/br-stream/{}", self.name));
                let put = meta_storagepb::PutRequest {
                    key: key.clone(),
                    value: self.value.clone(),
                    ..Default::default()
                };
                call!(caller, pd.send(put)).await?;
                let get = meta_storagepb::GetRequest {
                    key,
                    ..Default::default()
                };
                let found = call!(caller, pd.send(get)).await?.kvs.pop();
                let id = call!(caller, pd.send(pdpb::AllocIdRequest::default())).await?;
                text((self.are_own(&[found.map(|it| it.value)]), id.id > 0))
            }
            Probe::ResourceGroups => {
                // Before PD `master`, a client in a keyspace can't change them.
                if !is_in_keyspace {
                    let group = ResourceGroup::new(self.name, 1_000);
                    call!(caller, pd.put_resource_group(group)).await?;
                }
                let groups = call!(caller, pd.resource_groups()).await?;
                text(groups.iter().any(|group| group.name == self.name))
            }
            _ => {
                call!(caller, pd.min_resolved_timestamp(&[])).await?;
                let request = HttpRequest::get("/pd/api/v1/gc/safepoint");
                let response = call!(caller, pd.http(request)).await?;
                text(response.error_for_status()?.status)
            }
        }
    }
}
