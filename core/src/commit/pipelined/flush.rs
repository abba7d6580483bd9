//! Sends one generation of a pipelined transaction's writes. (client-go: `actionPipelinedFlush`)

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, Either, select};
use tikv_proto::kvrpcpb;

use super::progress::{FlushProgress, unless_rolled_back};
use crate::base::{Error, Instant, Mutex, Result, Timestamp, TxnConfig, boxed};
use crate::call::Call;
use crate::cluster::Cluster;
use crate::commit::mutation::Mutations;
use crate::commit::prewrite::{LockConflicts, judge};
use crate::dispatch::{
    Batch, BatchOutcome, BatchWork, FanOutPolicy, RequestKind, SendOptions, fan_out,
};
use crate::driver::Io;
use crate::plant;
use crate::txn::lock::TxnLock;
use crate::txn::lock::heartbeat::{PrimaryLock, keep_alive};
use crate::txn::lock::ttl::millis;
use crate::txn::lock::verdict::LockCaller;
use crate::txn::resolver::LockResolver;

/// Writes the locks of one generation.
pub(super) struct Flush<'a> {
    pub(super) io: &'a Io<'a>,
    pub(super) cluster: &'a Arc<Cluster>,
    pub(super) resolver: &'a Arc<LockResolver>,
    pub(super) progress: &'a Mutex<FlushProgress>,
    pub(super) config: &'a TxnConfig,
    pub(super) start_ts: Timestamp,
    /// The start of the transaction on the driver's clock.
    pub(super) began: Instant,
    pub(super) assertion_level: kvrpcpb::AssertionLevel,
    pub(super) mutations: &'a Mutations,
    pub(super) primary: PrimaryLock,
    /// Counts from 1. TiKV ignores a mutation unless its generation is newer than that of the lock.
    pub(super) generation: u64,
    /// Whether the primary is still to be locked.
    pub(super) is_first: bool,
}

impl Flush<'_> {
    /// Sends all batches. The first flush also sends heartbeats, from `due` on.
    pub(super) async fn run(
        &self,
        call: &mut Call<'_>,
        concurrency: usize,
        heartbeat_call: &Call<'_>,
        due: Instant,
    ) -> Result<()> {
        let mut policy = FanOutPolicy::of_writes(self.config, self.primary.key.len());
        policy.concurrency = concurrency;
        // Readers can bypass the other locks only once the primary is locked.
        policy.first = self.is_first.then(|| self.mutations.primary());
        let all = (0..self.mutations.len()).collect();
        let mut flushing = pin!(fan_out(self.cluster, call, self, all, policy));
        if self.is_first {
            let alive = keep_alive(
                heartbeat_call,
                self.cluster,
                self.primary.clone(),
                due,
                || true,
                drop,
            );
            // If the heartbeats end first, the flush continues without them.
            if let Either::Left((flushed, _)) = select(flushing.as_mut(), pin!(alive)).await {
                return Ok(flushed?);
            }
        }
        Ok(flushing.await?)
    }

    fn generation(&self) -> u64 {
        plant!(RepeatGeneration => 1);
        self.generation
    }
}

impl BatchWork for Flush<'_> {
    type Request = kvrpcpb::FlushRequest;
    type Blocker = Vec<TxnLock>;
    /// The locks that were reported as resolved after the last request.
    type State = Vec<TxnLock>;

    fn key(&self, item: usize) -> &[u8] {
        &self.mutations.items()[item].key
    }

    fn weight(&self, item: usize) -> usize {
        if self.is_first && item == self.mutations.primary() {
            // If one key of a flush request is blocked, TiKV still locks the other keys of that
            // request. So the primary gets a batch of its own.
            return self.config.commit_batch_bytes;
        }
        Mutations::weight(&self.mutations.items()[item])
    }

    fn request(&self, batch: &Batch<Vec<TxnLock>>) -> kvrpcpb::FlushRequest {
        let oracle = &self.cluster.oracle;
        let start_ts = self.start_ts;
        // The current age: a rewritten lock gets this TTL, even if heartbeats had extended it.
        let age = oracle.txn_age(start_ts, self.began, self.io.now()).at_most;
        let mutation = |item: &usize| self.mutations.items()[*item].clone();
        kvrpcpb::FlushRequest {
            mutations: batch.items.iter().map(mutation).collect(),
            primary_key: self.primary.key.as_bytes().clone(),
            start_ts: start_ts.as_u64(),
            min_commit_ts: start_ts.next().as_u64(),
            generation: self.generation(),
            lock_ttl: millis(age + self.config.lock_ttl),
            assertion_level: self.assertion_level.into(),
            ..Default::default()
        }
    }

    fn options(&self, batch: &mut Batch<Vec<TxnLock>>) -> SendOptions {
        SendOptions {
            is_retry: batch.is_retry,
            ..SendOptions::new(RequestKind::Write)
        }
    }

    fn on_locks_sent(&self, items: &[usize]) {
        if let (Some(first), Some(last)) = (items.first(), items.last()) {
            let mut progress = self.progress.lock();
            progress.extend_range(self.key(*first), self.key(*last));
        }
    }

    fn on_response(
        &self,
        _: &mut Batch<Vec<TxnLock>>,
        response: kvrpcpb::FlushResponse,
    ) -> Result<BatchOutcome<Vec<TxnLock>>> {
        judge(response.errors, self.start_ts, LockConflicts::Newer)
    }

    /// Fails the transaction, and returns how long to wait for the requests in flight. The rollback
    /// leaves no record on keys without a lock, so it must not overtake one of these requests.
    fn on_failure(&self, error: &Error) -> Option<Duration> {
        self.progress.lock().fail(error.clone());
        Some(self.config.lock_ttl)
    }

    fn wait_for_blocker<'a>(
        &'a self,
        call: &'a mut Call<'_>,
        cleared: &'a mut Vec<TxnLock>,
        locks: Vec<TxnLock>,
    ) -> BoxFuture<'a, Result<()>> {
        boxed(async move {
            let start_ts = self.start_ts;
            let caller = LockCaller::Writer { start_ts };
            let waiting = self.resolver.wait_for_locks(call, caller, locks, cleared);
            unless_rolled_back(self.progress, waiting).await?
        })
    }
}
