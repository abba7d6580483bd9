//! Injected failures: of the next request for a key, or of any request that a hook chooses.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tikv_core::Key;
use tikv_core::wire::{Command, Response};
use tikv_proto::errorpb;
use tikv_proto::kvrpcpb::ApiVersion;

use super::ClusterState;
use super::key::encode;
use super::lock_wait::WaiterId;
use super::region::errors::{disk_full, region_not_found, stale_command, unknown_leader};
use super::types::{RegionId, StoreId};

/// An injected failure of a request. A client retries after most of them, but can't
/// know whether a commit has taken effect whose response is lost.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum Failure {
    /// The store is overloaded.
    ServerIsBusy,
    /// The replica is not the leader, and does not know the leader.
    NotLeader,
    /// The store has no replica of the region.
    RegionNotFound,
    /// The leader has changed before the request was executed, or while it was.
    StaleCommand,
    /// The disk of the store is full.
    DiskFull,
    /// The request is executed, but its connection breaks before the response arrives.
    LoseReply,
    /// The store crashes when it has executed the request. Its regions elect leaders on other
    /// stores, and it restarts at once.
    Crash,
    /// The request is executed after this delay.
    Delay(Duration),
    /// The request is not executed, and this is the response. For tests of what a client does with
    /// responses that no correct server sends.
    Reply(Box<Response>),
    /// A transactional write is not executed, because the store did not get its snapshot in time.
    /// The response has a `KeyError.abort` with the text `Timeout`. Any other request gets a broken
    /// connection.
    SnapshotTimeout,
}

impl Failure {
    /// The region error that a store returns; `None` for other failures.
    pub(crate) fn region_error(&self, region: RegionId) -> Option<errorpb::Error> {
        Some(match self {
            Failure::ServerIsBusy => errorpb::Error {
                message: "server is busy".into(),
                server_is_busy: Some(errorpb::ServerIsBusy::default()),
                ..Default::default()
            },
            Failure::NotLeader => unknown_leader(region),
            Failure::RegionNotFound => region_not_found(region),
            Failure::StaleCommand => stale_command(),
            Failure::DiskFull => disk_full(Vec::new(), "disk full".into()),
            Failure::LoseReply
            | Failure::Crash
            | Failure::Delay(_)
            | Failure::Reply(_)
            | Failure::SnapshotTimeout => {
                return None;
            }
        })
    }
}

/// A request that has arrived at a server.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct RequestInfo<'a> {
    /// The command name, such as `"Prewrite"`, `"Commit"`, `"Get"` or `"RawPut"`.
    pub command: &'static str,
    /// The store that has received it; `None` for a request to PD.
    pub store: Option<StoreId>,
    /// The whole request.
    pub message: &'a Command,
    /// The length of the keyspace prefix of its keys.
    prefix_len: usize,
}

impl RequestInfo<'_> {
    /// The keys of the request, without the keyspace prefix. For a scan, the start key.
    pub fn keys(&self) -> Vec<Key> {
        let without_prefix = |key: Bytes| key.slice(self.prefix_len.min(key.len())..).into();
        keys(self.message).into_iter().map(without_prefix).collect()
    }
}

/// The keys that a request names.
pub(crate) fn keys(command: &Command) -> Vec<Bytes> {
    match command {
        Command::Get(get) => vec![get.key.clone()],
        Command::BatchGet(get) => get.keys.clone(),
        Command::Scan(scan) => vec![scan.start_key.clone()],
        Command::Prewrite(prewrite) => {
            let mutations = prewrite.mutations.iter();
            mutations.map(|mutation| mutation.key.clone()).collect()
        }
        Command::PessimisticLock(lock) => {
            let mutations = lock.mutations.iter();
            mutations.map(|mutation| mutation.key.clone()).collect()
        }
        Command::Flush(flush) => flush.mutations.iter().map(|it| it.key.clone()).collect(),
        Command::BufferBatchGet(get) => get.keys.clone(),
        Command::PessimisticRollback(rollback) => rollback.keys.clone(),
        Command::Commit(commit) => commit.keys.clone(),
        Command::BatchRollback(rollback) => rollback.keys.clone(),
        Command::ResolveLock(resolve) => resolve.keys.clone(),
        Command::CheckTxnStatus(check) => vec![check.primary_key.clone()],
        Command::CheckSecondaryLocks(check) => check.keys.clone(),
        Command::TxnHeartBeat(beat) => vec![beat.primary_lock.clone()],
        Command::RawGet(get) => vec![get.key.clone()],
        Command::RawBatchGet(get) => get.keys.clone(),
        Command::RawPut(put) => vec![put.key.clone()],
        Command::RawBatchPut(puts) => puts.pairs.iter().map(|pair| pair.key.clone()).collect(),
        Command::RawDelete(delete) => vec![delete.key.clone()],
        Command::RawBatchDelete(delete) => delete.keys.clone(),
        Command::RawCompareAndSwap(swap) => vec![swap.key.clone()],
        Command::RawScan(scan) => vec![scan.start_key.clone()],
        _ => Vec::new(),
    }
}

type Hook = Arc<dyn Fn(&RequestInfo<'_>) -> Option<Failure> + Send + Sync>;

/// Decides which requests fail, and counts them.
#[derive(Clone, Default)]
pub(super) struct RequestHooks {
    hook: Option<Hook>,
    /// Failures of the next request for the region of an encoded key.
    next: Vec<(Bytes, Failure)>,
    /// Requests to stores so far.
    count: u64,
    /// By the time at which they are executed.
    delayed: BTreeMap<(u64, WaiterId), DelayedRequest>,
}

/// A request that is executed later.
#[derive(Clone, Debug)]
pub(crate) struct DelayedRequest {
    pub(crate) id: WaiterId,
    pub(crate) store: StoreId,
    pub(crate) command: Command,
}

thread_local! {
    static IN_HOOK: Cell<bool> = const { Cell::new(false) };
}

struct InsideHook;

impl InsideHook {
    fn enter() -> Self {
        IN_HOOK.set(true);
        InsideHook
    }
}

impl Drop for InsideHook {
    fn drop(&mut self) {
        // Also after a panic of the hook.
        IN_HOOK.set(false);
    }
}

/// Panics if a hook calls this. It would wait for itself.
pub(crate) fn assert_outside_hook() {
    assert!(
        !IN_HOOK.get(),
        "an `on_request` hook must not use a `Cluster`"
    );
}

impl ClusterState {
    /// Calls `hook` for every request from now on, in place of an earlier hook.
    pub(crate) fn set_request_hook(
        &mut self,
        hook: impl Fn(&RequestInfo<'_>) -> Option<Failure> + Send + Sync + 'static,
    ) {
        self.request_hooks.hook = Some(Arc::new(hook));
    }

    /// Fails the next request for the region of a key.
    pub(crate) fn fail_next(&mut self, key: &Key, failure: Failure) {
        self.request_hooks.next.push((encode(key), failure));
    }

    /// The number of requests that stores have received.
    pub(crate) fn requests(&self) -> u64 {
        self.request_hooks.count
    }

    /// Counts a request and decides whether it fails. `region` is that of its context.
    pub(crate) fn take_failure(
        &mut self,
        store: Option<StoreId>,
        region: Option<RegionId>,
        message: &Command,
    ) -> Option<Failure> {
        let hooks = &mut self.request_hooks;
        hooks.count += u64::from(store.is_some());
        if let Some(region) = region.filter(|_| !hooks.next.is_empty()) {
            let regions = &self.regions;
            let is_meant = |key: &Bytes| {
                regions
                    .find(key)
                    .is_some_and(|found| found.meta.id == region)
            };
            if let Some(place) = hooks.next.iter().position(|(key, _)| is_meant(key)) {
                return Some(hooks.next.remove(place).1);
            }
        }
        let hook = hooks.hook.as_ref()?;
        let command = message.label();
        let _inside = InsideHook::enter();
        hook(&RequestInfo {
            prefix_len: if self.config.api_version == ApiVersion::V2 {
                4
            } else {
                0
            },
            command,
            store,
            message,
        })
    }

    /// Keeps a request that is executed at `due_ms`.
    pub(crate) fn delay_request(
        &mut self,
        due_ms: u64,
        store: StoreId,
        command: Command,
    ) -> WaiterId {
        let id = self.lock_waits.next_waiter_id();
        let request = DelayedRequest { id, store, command };
        self.request_hooks.delayed.insert((due_ms, id), request);
        id
    }

    /// Allocates an id for a request that the host keeps waiting.
    #[cfg(feature = "sim")]
    pub(crate) fn next_waiter_id(&mut self) -> WaiterId {
        self.lock_waits.next_waiter_id()
    }

    /// When the next delayed request is executed.
    pub(super) fn next_delayed_ms(&self) -> Option<u64> {
        let ((due_ms, _), _) = self.request_hooks.delayed.first_key_value()?;
        Some(*due_ms)
    }

    /// Takes the delayed requests whose time has come, in the order of their arrival.
    pub(crate) fn take_delayed(&mut self, now_ms: u64) -> Vec<DelayedRequest> {
        let mut due = Vec::new();
        while let Some(first) = self.request_hooks.delayed.first_entry()
            && first.key().0 <= now_ms
        {
            due.push(first.remove());
        }
        due.sort_by_key(|request| request.id);
        due
    }
}

impl fmt::Debug for RequestHooks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RequestHooks")
            .field("next", &self.next)
            .field("count", &self.count)
            .finish_non_exhaustive()
    }
}
