//! The requests that remove pessimistic locks.

use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::future::BoxFuture;
use tikv_proto::kvrpcpb;

use crate::base::{Key, Result, Timestamp};
use crate::call::Call;
use crate::dispatch::{Batch, BatchOutcome, BatchWork, RequestKind, SendOptions, to_bytes};
use crate::txn::resolver::rolled_back;

/// Removes a transaction's locks of these sorted keys, up to a `for_update_ts`.
pub(super) struct PessimisticRollback<'a> {
    pub(super) keys: &'a [Key],
    pub(super) start_ts: Timestamp,
    pub(super) for_update_ts: Timestamp,
    /// Whether a request was sent again. Its first copy may still arrive.
    pub(super) is_repeated: AtomicBool,
}

impl BatchWork for PessimisticRollback<'_> {
    type Request = kvrpcpb::PessimisticRollbackRequest;
    type Blocker = Infallible;
    type State = ();

    fn key(&self, item: usize) -> &[u8] {
        &self.keys[item]
    }

    fn weight(&self, item: usize) -> usize {
        self.keys[item].len()
    }

    fn request(&self, batch: &Batch<()>) -> Self::Request {
        kvrpcpb::PessimisticRollbackRequest {
            start_version: self.start_ts.as_u64(),
            for_update_ts: self.for_update_ts.as_u64(),
            keys: to_bytes(batch.items.iter().map(|item| &self.keys[*item]).collect()),
            ..Default::default()
        }
    }

    fn options(&self, _: &mut Batch<()>) -> SendOptions {
        SendOptions::new(RequestKind::Write)
    }

    fn on_response(
        &self,
        batch: &mut Batch<()>,
        response: kvrpcpb::PessimisticRollbackResponse,
    ) -> Result<BatchOutcome<Infallible>> {
        self.is_repeated.fetch_or(batch.is_retry, Ordering::Relaxed);
        rolled_back(response)?;
        Ok(BatchOutcome::Done)
    }

    fn wait_for_blocker<'a>(
        &'a self,
        _: &'a mut Call<'_>,
        (): &'a mut (),
        blocker: Infallible,
    ) -> BoxFuture<'a, Result<()>> {
        match blocker {}
    }
}
