//! One generation of a pipelined transaction's writes on its way to TiKV. (client-go: `actionPipelinedFlush`)

use std::time::Duration;

use futures_util::future::BoxFuture;
use tikv_proto::kvrpcpb;

use super::pipeline::Pipeline;
use crate::base::boxed::boxed;
use crate::base::error::{Error, Result};
use crate::base::key::Key;
use crate::call::Call;
use crate::commit::{LockConflicts, Mutations, judge_prewrite};
use crate::dispatch::{Batch, BatchOutcome, BatchWork, Kind, SendOptions};
use crate::driver::io::Io;
use crate::txn::lock::TxnLock;
use crate::txn::lock::ttl::millis;
use crate::txn::lock::verdict::LockCaller;

/// Writes the locks of one generation.
pub(super) struct Flush<'a> {
    pub(super) io: &'a Io<'a>,
    pub(super) pipeline: &'a Pipeline,
    pub(super) mutations: &'a Mutations,
    pub(super) primary: Key,
    /// Counts from 1. TiKV ignores a mutation if it has one of the same key and of this generation, or a later one.
    pub(super) generation: u64,
    pub(super) lock_ttl: Duration,
    /// The primary, if it is still to be locked, and the weight of a full batch.
    pub(super) alone: Option<(usize, usize)>,
}

impl BatchWork for Flush<'_> {
    type Request = kvrpcpb::FlushRequest;
    type Blocker = Vec<TxnLock>;
    /// The locks that were said to be gone after the last request.
    type State = Vec<TxnLock>;

    fn key(&self, item: usize) -> &[u8] {
        &self.mutations.items()[item].key
    }

    fn weight(&self, item: usize) -> usize {
        match self.alone {
            // If one key of a flush is locked by another transaction, TiKV still locks the others.
            Some((primary, full)) if primary == item => full,
            _ => Mutations::weight(&self.mutations.items()[item]),
        }
    }

    fn request(&self, batch: &Batch<Vec<TxnLock>>) -> kvrpcpb::FlushRequest {
        let Pipeline {
            start_ts, began, ..
        } = *self.pipeline;
        // As of now: a lock that is written again gets this TTL, whatever heartbeats have made of the last one.
        let oracle = &self.pipeline.cluster.oracle;
        let age = oracle.txn_age(start_ts, began, self.io.now());
        let items = batch
            .items
            .iter()
            .map(|item| &self.mutations.items()[*item]);
        kvrpcpb::FlushRequest {
            mutations: items.cloned().collect(),
            primary_key: self.primary.as_bytes().clone(),
            start_ts: start_ts.as_u64(),
            min_commit_ts: start_ts.next().as_u64(),
            generation: self.generation,
            lock_ttl: millis(age + self.lock_ttl),
            assertion_level: self.pipeline.assertion_level.into(),
            ..Default::default()
        }
    }

    fn options(&self, batch: &mut Batch<Vec<TxnLock>>) -> SendOptions {
        SendOptions {
            is_retry: batch.is_retry,
            ..SendOptions::new(Kind::Write)
        }
    }

    fn on_locks_sent(&self, items: &[usize]) {
        if let (Some(first), Some(last)) = (items.first(), items.last()) {
            let mut progress = self.pipeline.progress.lock();
            progress.extend_range(self.key(*first), self.key(*last));
        }
    }

    fn on_answer(
        &self,
        _: &mut Batch<Vec<TxnLock>>,
        answer: kvrpcpb::FlushResponse,
    ) -> Result<BatchOutcome<Vec<TxnLock>>> {
        judge_prewrite(answer.errors, self.pipeline.start_ts, LockConflicts::Newer).answer()
    }

    /// The rollback leaves no record on keys without a lock, so it must not overtake a request.
    fn on_failure(&self, error: &Error) -> Option<Duration> {
        self.pipeline.progress.lock().fail(error.clone());
        Some(self.lock_ttl)
    }

    fn wait_for_blocker<'a>(
        &'a self,
        call: &'a mut Call<'_>,
        cleared: &'a mut Vec<TxnLock>,
        locks: Vec<TxnLock>,
    ) -> BoxFuture<'a, Result<()>> {
        boxed(async move {
            let (pipeline, start_ts) = (self.pipeline, self.pipeline.start_ts);
            let waiting = pipeline.resolver.wait_for_locks(
                call,
                LockCaller::Writer { start_ts },
                locks,
                cleared,
            );
            pipeline.unless_rolled_back(waiting).await?
        })
    }
}
