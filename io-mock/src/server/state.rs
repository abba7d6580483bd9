//! The cluster behind all servers, requests that wait, and watches.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use tikv_core::wire::{Command, Response};
use tikv_core::{HttpRequest, HttpResponse, Timestamp};
use tikv_proto::cdcpb::ChangeDataEvent;
use tokio::sync::{oneshot, watch};
use tonic::Status;

use super::faults::ServerFaults;
use super::grpc;
use super::grpc::ResponseStream;
use crate::address_book::Node;
use crate::cluster::ClusterState;
use crate::cluster::change_data::{CallEnd, FeedCallId, ScanPace};
use crate::cluster::error::{GrpcCode, GrpcError};
use crate::cluster::types::{RegionId, StoreId};
use crate::in_process::{self, Inner, LocalDriver, Waiter};

/// Number of regions whose safe timestamp is computed under one lock.
const REGIONS_AT_ONCE: usize = 1_024;

/// The cluster, shared by all servers.
pub(super) struct SharedCluster {
    host: Host,
    /// Notifies watches of changes.
    changed: watch::Sender<()>,
    impairments: Mutex<BTreeMap<Node, Arc<ServerFaults>>>,
}

/// The owner of the cluster.
enum Host {
    InProcess {
        shared: Arc<in_process::Shared>,
        /// Its thread ends lock waits.
        _timers: LocalDriver,
    },
    #[cfg_attr(not(feature = "workloads"), allow(dead_code))]
    Simulator(Box<dyn Simulator>),
}

/// A cluster that injects faults of its own into requests.
pub(crate) trait Simulator: Send + Sync {
    /// Accesses the cluster at the present time.
    fn with(&self, change: &mut dyn FnMut(&mut ClusterState, u64));

    /// Executes a request. It may have to wait.
    fn ask(&self, node: Node, command: Command) -> Result<PendingReply, GrpcError>;

    /// Executes a request to PD's HTTP API.
    fn http(&self, request: &HttpRequest) -> HttpResponse;

    /// The last timestamp of a batch of `count`, if a fault makes it too low.
    fn low_timestamp(&self, count: u32) -> Option<Timestamp>;

    /// The pace of the scans of a new call of the change data service.
    fn scan_pace(&self) -> ScanPace;

    /// Takes the next message of such a call, or else wakes `reader` when there is one.
    fn poll_feed_call(
        &self,
        call: FeedCallId,
        reader: &Waker,
    ) -> Poll<Result<ChangeDataEvent, CallEnd>>;

    /// Closes such a call. The run may be over.
    fn close_feed_call(&self, call: FeedCallId);
}

/// Access to the cluster for the duration of some requests.
pub(super) enum StoreHandle<'a> {
    Locked { inner: &'a mut Inner, now_ms: u64 },
    Simulator(&'a dyn Simulator),
}

/// The immediate result of a request.
pub(crate) enum PendingReply {
    Answered(Response),
    /// The request waits for a lock. As in TiKV, it keeps waiting when its client has disconnected.
    Waits(oneshot::Receiver<Result<Response, GrpcError>>),
    /// There will be no response.
    #[cfg_attr(not(feature = "workloads"), allow(dead_code))]
    Never,
}

impl StoreHandle<'_> {
    /// Executes a request on a store. It may have to wait.
    ///
    /// # Errors
    ///
    /// A gRPC error.
    pub(super) fn ask(
        &mut self,
        store: StoreId,
        command: Command,
    ) -> Result<PendingReply, GrpcError> {
        let (inner, now_ms) = match self {
            StoreHandle::Locked { inner, now_ms } => (inner, *now_ms),
            StoreHandle::Simulator(simulator) => return simulator.ask(Node::Store(store), command),
        };
        let mut waits = None;
        let waiter = || -> Waiter {
            let (answered, response) = oneshot::channel();
            waits = Some(response);
            Box::new(move |response| {
                // Fails if the client has disconnected.
                let _ = answered.send(response);
            })
        };
        let response = inner.start(now_ms, store, command, waiter)?;
        Ok(match (response, waits) {
            (Some(response), _) => PendingReply::Answered(response),
            (None, Some(waits)) => PendingReply::Waits(waits),
            (None, None) => unreachable!("a request without a response waits"),
        })
    }
}

impl PendingReply {
    /// Waits for the response.
    pub(super) async fn answer(self) -> Result<Response, GrpcError> {
        let stopped = "the server has been stopped";
        match self {
            PendingReply::Answered(response) => Ok(response),
            PendingReply::Never => std::future::pending().await,
            PendingReply::Waits(waits) => waits
                .await
                .unwrap_or_else(|_| Err(GrpcError::new(GrpcCode::Unavailable, stopped))),
        }
    }
}

impl SharedCluster {
    pub(super) fn new(host: Arc<in_process::Shared>) -> Arc<Self> {
        let changed = watch::Sender::new(());
        let notify = changed.clone();
        host.on_change(move || {
            notify.send_replace(());
        });
        Arc::new(SharedCluster {
            host: Host::InProcess {
                _timers: LocalDriver::new(host.clone()),
                shared: host,
            },
            changed,
            impairments: Mutex::default(),
        })
    }

    /// The cluster of a simulator. Its watches see no changes.
    #[cfg(feature = "workloads")]
    pub(super) fn simulated(simulator: Box<dyn Simulator>) -> Arc<Self> {
        Arc::new(SharedCluster {
            host: Host::Simulator(simulator),
            changed: watch::Sender::new(()),
            impairments: Mutex::default(),
        })
    }

    pub(super) fn simulator(&self) -> Option<&dyn Simulator> {
        match &self.host {
            Host::InProcess { .. } => None,
            Host::Simulator(simulator) => Some(&**simulator),
        }
    }

    /// Accesses the cluster at the present time.
    pub(super) fn with<R>(&self, change: impl FnOnce(&mut ClusterState, u64) -> R) -> R {
        self.serve(|stores| match stores {
            StoreHandle::Locked { inner, now_ms } => change(&mut inner.cluster, *now_ms),
            StoreHandle::Simulator(simulator) => {
                let (mut change, mut result) = (Some(change), None);
                simulator.with(&mut |cluster, now_ms| {
                    result = change.take().map(|change| change(cluster, now_ms));
                });
                result.expect("a simulator calls it once")
            }
        })
    }

    /// Executes requests on stores at the present time.
    pub(super) fn serve<R>(&self, ask: impl FnOnce(&mut StoreHandle<'_>) -> R) -> R {
        match &self.host {
            Host::InProcess { shared, .. } => shared.change(|inner, now_ms| {
                inner.cluster.fire_timers(now_ms);
                ask(&mut StoreHandle::Locked { inner, now_ms })
            }),
            Host::Simulator(simulator) => ask(&mut StoreHandle::Simulator(&**simulator)),
        }
    }

    /// Opens a call of the change data service, with the value of its metadata `features`.
    pub(super) fn open_feed_call(&self, store: StoreId, features: Option<&str>) -> FeedCallId {
        let pace = self.simulator().map(Simulator::scan_pace);
        self.with(|cluster, _| cluster.open_feed_call(store, features, pace.unwrap_or_default()))
    }

    /// Takes the next message of such a call, or else wakes `reader` when there is one.
    pub(super) fn poll_feed_call(
        &self,
        call: FeedCallId,
        reader: &Waker,
    ) -> Poll<Result<ChangeDataEvent, CallEnd>> {
        self.serve(|stores| match stores {
            StoreHandle::Locked { inner, now_ms } => inner.poll_feed_call(*now_ms, call, reader),
            StoreHandle::Simulator(simulator) => simulator.poll_feed_call(call, reader),
        })
    }

    /// Closes such a call.
    pub(super) fn close_feed_call(&self, call: FeedCallId) {
        match self.simulator() {
            Some(simulator) => simulator.close_feed_call(call),
            None => self.with(|cluster, _| cluster.close_feed_call(call)),
        }
    }

    /// Advances the safe timestamps of all regions now, and then in this interval.
    pub(super) fn advance_safe_ts(self: &Arc<Self>, every: Duration) {
        // The timer must not keep the cluster alive.
        let this = Arc::downgrade(self);
        tokio::spawn(async move {
            loop {
                let Some(state) = this.upgrade() else {
                    return;
                };
                let regions: Vec<RegionId> =
                    state.with(|cluster, _| cluster.regions().ids().collect());
                for some in regions.chunks(REGIONS_AT_ONCE) {
                    state.with(|cluster, now_ms| {
                        for region in some {
                            cluster.advance_safe_ts(now_ms, *region);
                        }
                    });
                    tokio::task::yield_now().await;
                }
                drop(state);
                tokio::time::sleep(every).await;
            }
        });
    }

    /// Notifies of changes from now on.
    pub(super) fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// The faults of a server.
    pub(super) fn faults(&self, node: Node) -> Arc<ServerFaults> {
        lock(&self.impairments).entry(node).or_default().clone()
    }

    /// A stream for a watch. `next` is called at the start and after every change, until it fails.
    pub(super) fn watch<F>(self: Arc<Self>, next: F) -> ResponseStream
    where
        F: FnMut(&ClusterState) -> Result<Option<Bytes>, Status> + Send + 'static,
    {
        let seen = self.changed.subscribe();
        grpc::unfold(
            (self, seen, next),
            |(state, mut seen, mut next)| async move {
                loop {
                    seen.mark_unchanged();
                    if let Some(message) = state.with(|cluster, _| next(cluster))? {
                        return Ok(Some((message, (state, seen, next))));
                    }
                    if seen.changed().await.is_err() {
                        return Ok(None);
                    }
                }
            },
        )
    }

    pub(super) fn host(&self) -> Arc<in_process::Shared> {
        match &self.host {
            Host::InProcess { shared, .. } => shared.clone(),
            Host::Simulator(_) => unreachable!("a `GrpcCluster` is in process"),
        }
    }

    /// The cluster's clock.
    pub(super) fn now_ms(&self) -> u64 {
        match &self.host {
            Host::InProcess { shared, .. } => shared.now_ms(),
            Host::Simulator(_) => self.with(|_, now_ms| now_ms),
        }
    }
}

impl fmt::Debug for SharedCluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SharedCluster").finish_non_exhaustive()
    }
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // A panic is a bug in one request. The servers continue.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
