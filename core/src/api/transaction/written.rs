//! The state of an open transaction in TiKV, by mode: nothing, pessimistic locks or flushed writes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};

use futures_util::future::BoxFuture;

use super::{Mode, TransactionOptions};
use crate::api::shared::Shared;
use crate::base::{Instant, Mutex};
use crate::call::CallOptions;
use crate::commit::pipelined::Pipeline;
use crate::driver::Io;
use crate::txn::buffer::MemBuffer;
use crate::txn::pessimistic::TxnLocks;
use crate::txn::removals::Removals;
use crate::txn::snapshot::SnapshotReader;
use crate::txn::unattended::Abandoned;

/// The state that an open transaction has in TiKV.
pub(super) enum WrittenState {
    /// Nothing: the transaction is optimistic.
    Nothing,
    /// The locks of a pessimistic transaction.
    Locks(Arc<TxnLocks>),
    /// The flushed writes of a pipelined transaction.
    Pipeline(Arc<Pipeline>),
}

/// Removes locks.
type Removal = Box<dyn FnOnce(Io<'static>) -> BoxFuture<'static, ()> + Send>;

impl WrittenState {
    /// Creates the state of a new transaction.
    pub(super) fn begin(
        shared: &Shared,
        options: &TransactionOptions,
        reads: &SnapshotReader,
        buffer: &Arc<Mutex<MemBuffer>>,
        removals: Arc<Removals>,
        began: Instant,
    ) -> Self {
        let start_ts = reads.version();
        match options.mode {
            Mode::Optimistic => WrittenState::Nothing,
            Mode::Pessimistic => {
                let services = shared.read_services.clone();
                let locks = TxnLocks::new(services, buffer.clone(), removals, start_ts, began);
                WrittenState::Locks(Arc::new(locks))
            }
            Mode::Pipelined => {
                let is_committing = Arc::<AtomicBool>::default();
                reads.ignore_locks_of(start_ts, &is_committing);
                WrittenState::Pipeline(Arc::new(Pipeline {
                    cluster: shared.cluster.clone(),
                    resolver: shared.read_services.resolver.clone(),
                    removals,
                    buffer: buffer.clone(),
                    start_ts,
                    began,
                    options: options.pipeline,
                    assertion_level: Mutex::new(options.assertions.into()),
                    generation: AtomicU64::new(0),
                    has_deletions: AtomicBool::new(false),
                    progress: Mutex::default(),
                    flush_lock: Default::default(),
                    flushes: Default::default(),
                    abandoned: Abandoned::default(),
                    is_committing,
                }))
            }
        }
    }

    pub(super) fn locks(&self) -> Option<&Arc<TxnLocks>> {
        match self {
            WrittenState::Locks(locks) => Some(locks),
            WrittenState::Nothing | WrittenState::Pipeline(_) => None,
        }
    }

    pub(super) fn pipeline(&self) -> Option<&Arc<Pipeline>> {
        match self {
            WrittenState::Pipeline(pipeline) => Some(pipeline),
            WrittenState::Nothing | WrittenState::Locks(_) => None,
        }
    }

    /// Whether background work refers to the transaction's buffer.
    pub(super) fn is_used_in_background(&self) -> bool {
        match self {
            WrittenState::Nothing => false,
            WrittenState::Locks(locks) => Arc::strong_count(locks) > 1,
            WrittenState::Pipeline(pipeline) => Arc::strong_count(pipeline) > 1,
        }
    }

    /// Ends the transaction. Returns `None` if there are no locks to remove, or a commit or a
    /// rollback already removes them.
    pub(super) fn roll_back(&self, call_options: &Arc<CallOptions>) -> Option<Removal> {
        match self {
            WrittenState::Nothing => None,
            WrittenState::Locks(locks) => Some(Box::new(locks.roll_back(call_options.clone())?)),
            WrittenState::Pipeline(pipeline) => {
                Some(Box::new(pipeline.roll_back(call_options.clone())?))
            }
        }
    }
}
