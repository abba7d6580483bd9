//! The driver of the core's unit tests. It completes each action at once, and a sleep advances the
//! clock. Callers' deadlines pass when a test says so; heartbeats and store lists are never due.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use tikv_proto::{kvrpcpb, metapb, pdpb};

use super::action::{Action, Reply};
use crate::base::{Instant, Mutex, Timestamp, TransportError, Why};
use crate::driver::{Driver, Responder, Task, Ticket};
use crate::wire::context::RequestContext;
use crate::wire::{Command, Response};

type ScriptedResponse = Box<dyn FnMut(&Command) -> Response + Send>;
type OnSpawn = Box<dyn FnOnce() + Send>;

pub(crate) struct TestDriver {
    state: Mutex<TestDriverState>,
    respond: Mutex<ScriptedResponse>,
}

#[derive(Default)]
struct TestDriverState {
    now: Instant,
    sleeps: Vec<(u64, Why)>,
    tasks: Vec<Task>,
    /// Sleeps until the deadlines of callers.
    deadlines: Vec<(Instant, Responder)>,
    /// Requests with these names get no response.
    unanswered: Vec<&'static str>,
    /// Requests with these names fail with this gRPC code and message.
    rejected: BTreeMap<&'static str, (u32, &'static str)>,
    /// Responders that are never used.
    kept: Vec<Responder>,
    on_spawn: Option<OnSpawn>,
    /// The number of timestamps granted.
    timestamps: u64,
    context: Option<RequestContext>,
}

impl TestDriver {
    /// A driver whose servers respond by a function.
    pub(crate) fn new(respond: impl FnMut(&Command) -> Response + Send + 'static) -> Arc<Self> {
        Arc::new(TestDriver {
            state: Mutex::default(),
            respond: Mutex::new(Box::new(respond)),
        })
    }

    /// A driver for code that sends no requests.
    pub(crate) fn idle() -> Arc<Self> {
        TestDriver::new(|command| panic!("{command:?}"))
    }

    /// A driver whose cluster has one store, with one region, in which each key has a value.
    pub(crate) fn with_one_region() -> Arc<Self> {
        TestDriver::new(one_region)
    }

    /// Runs a future, and background tasks beside it, to the future's end.
    pub(crate) fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        let mut future = pin!(future);
        let mut cx = Context::from_waker(Waker::noop());
        loop {
            if let Poll::Ready(output) = future.as_mut().poll(&mut cx) {
                return output;
            }
            let mut tasks = self.take_tasks();
            tasks.retain_mut(|task| task.as_mut().poll(&mut cx).is_pending());
            let mut state = self.state.lock();
            tasks.append(&mut state.tasks);
            state.tasks = tasks;
        }
    }

    /// The background tasks that have not ended.
    pub(crate) fn take_tasks(&self) -> Vec<Task> {
        std::mem::take(&mut self.state.lock().tasks)
    }

    /// Leaves requests of this name without a response from now on.
    pub(crate) fn leave_unanswered(&self, label: &'static str) {
        self.state.lock().unanswered.push(label);
    }

    /// Rejects requests of this name like a server that does not implement them.
    pub(crate) fn leave_unimplemented(&self, label: &'static str) {
        self.reject(label, 12, "unknown method");
    }

    /// Rejects requests of this name with a gRPC status.
    pub(crate) fn reject(&self, label: &'static str, code: u32, message: &'static str) {
        self.state.lock().rejected.insert(label, (code, message));
    }

    /// Does something in the middle of the next call of `spawn`, as another thread would.
    pub(crate) fn on_spawn(&self, act: impl FnOnce() + Send + 'static) {
        self.state.lock().on_spawn = Some(Box::new(act));
    }

    /// Lets the deadlines pass that callers wait for.
    pub(crate) fn pass_deadlines(&self) {
        let passed = {
            let mut state = self.state.lock();
            let passed = std::mem::take(&mut state.deadlines);
            let last = passed.iter().map(|(until, _)| *until).max();
            state.now = state.now.max(last.unwrap_or(state.now));
            passed
        };
        for (_, reply) in passed {
            reply.complete(Reply::Woke);
        }
    }

    /// The context of the last request.
    pub(crate) fn last_context(&self) -> Option<RequestContext> {
        self.state.lock().context.clone()
    }

    /// The ends of all sleeps in milliseconds, and their reasons.
    pub(crate) fn sleeps(&self) -> Vec<(u64, Why)> {
        self.state.lock().sleeps.clone()
    }
}

impl Driver for TestDriver {
    fn start(&self, action: Action<'_>, reply: Responder) -> Ticket {
        let result = {
            let mut state = self.state.lock();
            match action {
                Action::Send(rpc) if state.unanswered.contains(&rpc.command.label()) => {
                    state.kept.push(reply);
                    return Ticket::default();
                }
                Action::Send(rpc) if state.rejected.contains_key(rpc.command.label()) => {
                    let (code, message) = state.rejected[rpc.command.label()];
                    Reply::response(Err(TransportError::Status {
                        address: rpc.to.address().clone(),
                        code,
                        message: message.into(),
                    }))
                }
                Action::Send(rpc) if matches!(rpc.command, Command::GetClusterInfo(_)) => {
                    Reply::response(Ok(pd_allocates_timestamps()))
                }
                Action::Send(rpc) => {
                    state.context = rpc.context.cloned();
                    Reply::response(Ok((self.respond.lock())(rpc.command)))
                }
                // Drops the responder.
                Action::Open(_)
                | Action::Duplex { .. }
                | Action::CreateSpillFile(_)
                | Action::ForwardedTimestamp { .. }
                | Action::Http(_) => {
                    return Ticket::default();
                }
                Action::Timestamp(_) => {
                    state.timestamps += 1;
                    Reply::Timestamp(Ok(Timestamp::new(1, state.timestamps)))
                }
                Action::Sleep {
                    why: Why::CallerDeadline,
                    until,
                } => {
                    state.deadlines.push((until, reply));
                    return Ticket::default();
                }
                Action::Sleep {
                    why: Why::Heartbeat | Why::StoreList | Why::RegionRefresh,
                    ..
                } => {
                    state.kept.push(reply);
                    return Ticket::default();
                }
                Action::Sleep { until, why } => {
                    state.now = state.now.max(until);
                    state.sleeps.push((until.as_millis(), why));
                    Reply::Woke
                }
            }
        };
        reply.complete(result);
        Ticket::default()
    }

    fn cancel(&self, _: Ticket) {}

    fn spawn(&self, task: Task) {
        let act = self.state.lock().on_spawn.take();
        act.into_iter().for_each(|act| act());
        self.state.lock().tasks.push(task);
    }

    fn now(&self) -> Instant {
        self.state.lock().now
    }

    fn seed(&self) -> u64 {
        7
    }
}

fn pd_allocates_timestamps() -> Response {
    Response::GetClusterInfo(pdpb::GetClusterInfoResponse {
        service_modes: vec![pdpb::ServiceMode::PdSvcMode.into()],
        ..Default::default()
    })
}

pub(crate) fn one_region(command: &Command) -> Response {
    let header = Some(pdpb::ResponseHeader {
        cluster_id: 1,
        error: None,
    });
    let peer = metapb::Peer {
        id: 3,
        store_id: 1,
        ..Default::default()
    };
    match command {
        Command::Get(_) => Response::Get(kvrpcpb::GetResponse {
            value: "value".into(),
            ..Default::default()
        }),
        Command::BatchGet(_) => Response::BatchGet(kvrpcpb::BatchGetResponse::default()),
        Command::Scan(_) => Response::Scan(kvrpcpb::ScanResponse::default()),
        Command::Prewrite(_) => Response::Prewrite(kvrpcpb::PrewriteResponse::default()),
        Command::Commit(_) => Response::Commit(kvrpcpb::CommitResponse::default()),
        Command::GetMembers(_) => {
            let member = pdpb::Member {
                client_urls: vec!["pd:1".into()],
                ..Default::default()
            };
            Response::GetMembers(pdpb::GetMembersResponse {
                header,
                members: vec![member.clone()],
                leader: Some(Box::new(member)),
                ..Default::default()
            })
        }
        Command::BatchScanRegions(request) => regions_found(request, |_| {
            let region = metapb::Region {
                id: 2,
                region_epoch: Some(metapb::RegionEpoch {
                    conf_ver: 1,
                    version: 1,
                }),
                peers: vec![peer],
                ..Default::default()
            };
            (region, peer)
        }),
        Command::GetStore(_) => Response::GetStore(pdpb::GetStoreResponse {
            header,
            store: Some(Box::new(metapb::Store {
                id: 1,
                address: "store:1".into(),
                version: "9.0.0".into(),
                ..Default::default()
            })),
            ..Default::default()
        }),
        // The stores become known one by one, with their regions.
        Command::GetAllStores(_) => Response::GetAllStores(Default::default()),
        other => panic!("{other:?}"),
    }
}

/// PD's response to lookups by key. A function gives the region and leader of each key.
pub(crate) fn regions_found(
    request: &pdpb::BatchScanRegionsRequest,
    region: impl Fn(&[u8]) -> (metapb::Region, metapb::Peer),
) -> Response {
    let mut response = pdpb::BatchScanRegionsResponse::default();
    for range in &request.ranges {
        let (region, leader) = region(&range.start_key);
        response.regions.push(pdpb::Region {
            region: Some(Box::new(region)),
            leader: Some(leader),
            ..Default::default()
        });
    }
    response.regions.dedup();
    Response::BatchScanRegions(response)
}

/// The responses of a cluster with a region for each letter, each on a store of its own.
pub(crate) fn region_per_letter(command: &Command) -> Response {
    let region = |key: &[u8]| {
        let letter = key.first().copied().unwrap_or(b'a');
        let peer = metapb::Peer {
            id: letter.into(),
            store_id: letter.into(),
            ..Default::default()
        };
        let region = metapb::Region {
            id: letter.into(),
            start_key: vec![letter].into(),
            end_key: vec![letter + 1].into(),
            region_epoch: Some(Default::default()),
            peers: vec![peer],
            ..Default::default()
        };
        (region, peer)
    };
    match command {
        Command::BatchScanRegions(request) => {
            let letters = request.ranges.iter().flat_map(|range| {
                let first = range.start_key.first().copied().unwrap_or(b'a');
                let is_in = |letter: &u8| *letter == first || [*letter][..] < *range.end_key;
                (first..=b'z').take_while(is_in).collect::<Vec<_>>()
            });
            let found = letters.map(|letter| {
                let (region, leader) = region(&[letter]);
                pdpb::Region {
                    region: Some(Box::new(region)),
                    leader: Some(leader),
                    ..Default::default()
                }
            });
            Response::BatchScanRegions(pdpb::BatchScanRegionsResponse {
                regions: found.collect(),
                ..Default::default()
            })
        }
        Command::GetStore(request) => Response::GetStore(pdpb::GetStoreResponse {
            store: Some(Box::new(metapb::Store {
                id: request.store_id,
                address: format!("store:{}", request.store_id),
                ..Default::default()
            })),
            ..Default::default()
        }),
        other => one_region(other),
    }
}
