//! Converts requests and responses for a store whose version lacks parts of the protocol.
//!
//! The handlers implement `master`. An older store skips the fields that it does not know, reads an
//! unknown enum value as 0, and never sets the newer fields of a response.

use tikv_core::wire::{Command, Response};
use tikv_proto::kvrpcpb::{Context, KeyError, Mutation, MvccInfo, Op};

use crate::cluster::ClusterState;
use crate::cluster::types::StoreId;
use crate::cluster::version::{Feature, ServerVersion};

impl ClusterState {
    /// Changes a request into what a store decodes from it, and records a violation if the request
    /// endangers an older store.
    pub(crate) fn adapt_request(&mut self, now_ms: u64, store: StoreId, command: &mut Command) {
        if self.config.record_protocol_violations
            && self.is_up(store)
            && let Some(text) = self.danger(store, command)
        {
            self.add_protocol_violation(now_ms, store, command.label(), text);
        }
        drop_unknown_fields(self.store_version(store), command);
    }

    /// Removes the fields from a response that a store does not know.
    pub(crate) fn adapt_response(&self, store: StoreId, response: &mut Response) {
        let lacks = |feature| !self.store_has(store, feature);
        match response {
            Response::Commit(it) if lacks(Feature::CommitErrorDetails) => {
                drop_error_details(it.error.as_deref_mut());
            }
            Response::ResolveLock(it) if lacks(Feature::CommitErrorDetails) => {
                drop_error_details(it.error.as_deref_mut());
            }
            Response::MvccGetByKey(it) if lacks(Feature::MvccWriteDetails) => {
                drop_write_details(it.info.as_deref_mut());
            }
            Response::MvccGetByStartTs(it) if lacks(Feature::MvccWriteDetails) => {
                drop_write_details(it.info.as_deref_mut());
            }
            _ => {}
        }
    }

    /// The damage that a request can do to an older store, if any.
    fn danger(&self, store: StoreId, command: &Command) -> Option<String> {
        let version = self.store_version(store);
        let is_pipelined = matches!(command, Command::Flush(_) | Command::BroadcastTxnStatus(_));
        if is_pipelined && !version.has(Feature::SafePipelining) {
            return Some(format!(
                "a pipelined transaction can deadlock TiKV {version}"
            ));
        }
        let deletes = matches!(command, Command::RawCompareAndSwap(swap) if swap.delete);
        if deletes && !version.has(Feature::CompareAndDelete) {
            return Some(format!(
                "TiKV {version} writes a value in place of a deletion"
            ));
        }
        let (context, mutations) = mutations_of(command)?;
        if !mutations.iter().any(is_shared) {
            return None;
        }
        if !version.has(Feature::SharedLocks) {
            return Some(match command {
                Command::PessimisticLock(_) => format!("a shared lock makes TiKV {version} exit"),
                _ => format!("TiKV {version} writes an empty value in place of a shared lock"),
            });
        }
        let peers = &self.regions.get(context?.region_id)?.meta.peers;
        let mut stores = peers.iter().map(|peer| peer.store_id);
        let old = stores.find(|id| !self.store_has(*id, Feature::SharedLocks))?;
        Some(format!(
            "a shared lock is replicated to store {old}, and TiKV {} can't parse it",
            self.store_version(old)
        ))
    }
}

fn drop_unknown_fields(version: ServerVersion, command: &mut Command) {
    let lacks = |feature| !version.has(feature);
    match command {
        Command::Get(it) if lacks(Feature::CommitTsOfReads) => it.need_commit_ts = false,
        Command::BatchGet(it) if lacks(Feature::CommitTsOfReads) => it.need_commit_ts = false,
        Command::RawCompareAndSwap(it) if lacks(Feature::CompareAndDelete) => it.delete = false,
        Command::Coprocessor(it) | Command::CoprocessorStream(it)
            if lacks(Feature::CoprocessorLimits) =>
        {
            (it.max_keys_read, it.paging_size_bytes) = (0, 0);
        }
        Command::Prewrite(it) if lacks(Feature::SharedLocks) => read_as_puts(&mut it.mutations),
        Command::Flush(it) if lacks(Feature::SharedLocks) => read_as_puts(&mut it.mutations),
        Command::PessimisticLock(it) if lacks(Feature::SharedLocks) => {
            read_as_puts(&mut it.mutations);
        }
        _ => {}
    }
}

fn mutations_of(command: &Command) -> Option<(Option<&Context>, &[Mutation])> {
    match command {
        Command::Prewrite(it) => Some((it.context.as_deref(), &it.mutations)),
        Command::Flush(it) => Some((it.context.as_deref(), &it.mutations)),
        Command::PessimisticLock(it) => Some((it.context.as_deref(), &it.mutations)),
        _ => None,
    }
}

fn is_shared(mutation: &Mutation) -> bool {
    matches!(mutation.op(), Op::SharedLock | Op::SharedPessimisticLock)
}

/// `Put` is the operation with the number 0.
fn read_as_puts(mutations: &mut [Mutation]) {
    for mutation in mutations.iter_mut().filter(|it| is_shared(it)) {
        mutation.set_op(Op::Put);
    }
}

fn drop_error_details(error: Option<&mut KeyError>) {
    if let Some(error) = error {
        error.txn_lock_not_found = None;
        error.debug_info = None;
        error.retryable = error.retryable.replace(", mvcc_info: None", "");
    }
}

fn drop_write_details(info: Option<&mut MvccInfo>) {
    for write in info.into_iter().flat_map(|info| &mut info.writes) {
        write.has_overlapped_rollback = false;
        (write.has_gc_fence, write.gc_fence) = (false, 0);
    }
}
