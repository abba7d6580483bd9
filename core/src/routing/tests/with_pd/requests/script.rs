//! Stores that record each attempt, and fail it with the error that a test names. Backoffs are
//! counted and take no time. Test reads are not recorded.
//!
//! | error | |
//! |---|---|
//! | `N` `N3` | not leader, without and with a hint |
//! | `B` `W` `W500` | busy, without an estimate, with one of 10 ms, with one of 500 ms |
//! | `X` `K` `F` | data not ready, stale command, flashback |
//! | `M` `I` `U` | region not found, region not initialized, unknown |
//! | `D` `C` | no response in time, no connection; the store fails health checks from then on |
//! | `D!` `C!` | the same, but the store passes health checks |
//! | `H` | as `D!`, after the whole timeout |
//! | `grpc4` | this gRPC status |

use std::collections::BTreeMap;
use std::fmt;

use tikv_proto::{errorpb, kvrpcpb};

use super::*;
use crate::base::{BackoffKind, TransportError};
use crate::driver::{Action, Endpoint, Reply, Responder, Rpc, Task, Ticket};
use crate::wire::context::AttemptContext;
use crate::wire::{Command, Response};

pub(super) struct Scripted {
    inner: Arc<TimedDriver>,
    /// Names the error of an attempt; the empty name is success.
    script: Mutex<Script>,
    attempts: Mutex<Vec<Attempt>>,
    counts: Mutex<BTreeMap<&'static str, u32>>,
    /// The store that serves test reads. The others refuse them as busy, which changes no route.
    pub(super) new_leader: Mutex<Option<u64>>,
    /// The addresses whose connections were closed.
    pub(super) closed: Mutex<Vec<String>>,
}

type Script = Box<dyn FnMut(&Attempt) -> String + Send>;

pub(super) struct Attempt {
    pub(super) store: u64,
    pub(super) via: Option<u64>,
    pub(super) context: AttemptContext,
}

impl fmt::Display for Attempt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut how = String::new();
        if self.context.replica_read {
            how.push('R');
        }
        if self.context.stale_read {
            how.push('S');
        }
        if how.is_empty() {
            how.push('L');
        }
        let via = self.via.map(|via| format!("{via}>")).unwrap_or_default();
        write!(f, "{via}{}{how}", self.store)
    }
}

impl Scripted {
    pub(super) fn new(inner: Arc<TimedDriver>) -> Arc<Self> {
        Arc::new(Scripted {
            inner,
            script: Mutex::new(Box::new(|_: &Attempt| String::new())),
            attempts: Mutex::default(),
            counts: Mutex::default(),
            new_leader: Mutex::default(),
            closed: Mutex::default(),
        })
    }

    /// Sets the rule that names the error of each attempt.
    pub(super) fn answer<T: Into<String>>(
        &self,
        mut rule: impl FnMut(&Attempt) -> T + Send + 'static,
    ) {
        *self.script.lock() = Box::new(move |attempt: &Attempt| rule(attempt).into());
    }

    /// Fails the next attempts with the errors of a list, and serves the later ones.
    pub(super) fn fail_with(&self, errors: &str) {
        let mut errors: Vec<String> = errors.rsplit(',').map(String::from).collect();
        self.answer(move |_| errors.pop().unwrap_or_default());
    }

    /// The attempts and the backoffs since the last call.
    pub(super) fn take_record(&self) -> (Vec<Attempt>, String) {
        let counts = std::mem::take(&mut *self.counts.lock());
        let counts = counts.iter().map(|(kind, n)| format!(" {kind}*{n}"));
        (std::mem::take(&mut *self.attempts.lock()), counts.collect())
    }

    fn count(&self, kind: &'static str) {
        *self.counts.lock().entry(kind).or_default() += 1;
    }

    fn serve(&self, rpc: Rpc<'_>, responder: Responder) {
        let attempt = Attempt {
            store: rpc.to.store_id().unwrap(),
            via: rpc.via.and_then(|via| via.store_id()),
            context: rpc.context.unwrap().attempt.clone(),
        };
        assert_eq!(attempt.context.peer.unwrap().store_id, attempt.store);
        if attempt.context.request_source == "route_check" {
            let is_leader = *self.new_leader.lock() == Some(attempt.store);
            let refusal = region_error(if is_leader { "" } else { "B" });
            return responder.complete(Reply::response(Ok(response(rpc.command, refusal))));
        }
        let name = (*self.script.lock())(&attempt);
        if name == "D" || name == "C" {
            let contacted = attempt.via.unwrap_or(attempt.store);
            self.inner.servers.lock().stopped.insert(contacted);
        }
        self.attempts.lock().push(attempt);
        let response = match transport_error(&name, rpc.to.address().clone()) {
            Some(error) => Err(error),
            None => Ok(response(rpc.command, region_error(&name))),
        };
        let due = if name == "H" {
            rpc.deadline
        } else {
            self.now()
        };
        self.inner
            .reply_at(due, responder, Reply::response(response));
    }

    fn is_stopped(&self, store: &Endpoint) -> bool {
        let servers = self.inner.servers.lock();
        store
            .store_id()
            .is_some_and(|id| servers.stopped.contains(&id))
    }
}

impl Driver for Scripted {
    fn start(&self, action: Action<'_>, responder: Responder) -> Ticket {
        match action {
            Action::Send(rpc) => match rpc.command {
                Command::Get(_) | Command::Prewrite(_) | Command::RawPut(_) => {
                    self.serve(rpc, responder);
                }
                command => {
                    if matches!(command, Command::HealthCheck(_)) && self.is_stopped(rpc.to) {
                        self.count("lost");
                    }
                    return self.inner.start(Action::Send(rpc), responder);
                }
            },
            Action::Sleep {
                why: Why::Backoff(kind),
                ..
            } => {
                self.count(match kind {
                    BackoffKind::RegionScheduling => "rs",
                    BackoffKind::TikvServerBusy => "busy",
                    BackoffKind::TikvRpc => "rpc",
                    BackoffKind::RegionMiss => "miss",
                    other => other.name(),
                });
                self.inner.reply_at(self.now(), responder, Reply::Woke);
            }
            other => return self.inner.start(other, responder),
        }
        Ticket::default()
    }

    fn cancel(&self, _: Ticket) {}

    fn spawn(&self, task: Task) {
        self.inner.spawn(task);
    }

    fn now(&self) -> Instant {
        self.inner.now()
    }

    fn seed(&self) -> u64 {
        self.inner.seed()
    }

    fn reconnect(&self, store: &Endpoint) {
        self.closed.lock().push(store.address().to_string());
    }
}

fn response(command: &Command, region_error: Option<Box<errorpb::Error>>) -> Response {
    match command {
        Command::Get(_) => Response::Get(kvrpcpb::GetResponse {
            value: if region_error.is_none() { "value" } else { "" }.into(),
            region_error,
            ..Default::default()
        }),
        Command::Prewrite(_) => Response::Prewrite(kvrpcpb::PrewriteResponse {
            region_error,
            ..Default::default()
        }),
        _ => Response::RawPut(kvrpcpb::RawPutResponse {
            region_error,
            ..Default::default()
        }),
    }
}

fn transport_error(name: &str, address: Arc<str>) -> Option<TransportError> {
    let message = "refused".into();
    let sent = true;
    Some(match name {
        "D" | "D!" | "H" => TransportError::Deadline { address, sent },
        "C" | "C!" => TransportError::Connect { address, message },
        "Throttled" => TransportError::Refused(Box::new(Error::Throttled {
            resource_group: "group".into(),
            wait: None,
        })),
        _ => TransportError::Status {
            address,
            code: number(name, "grpc")? as u32,
            message,
        },
    })
}

fn region_error(name: &str) -> Option<Box<errorpb::Error>> {
    fn set<T: Default>(field: &mut Option<T>) {
        *field = Some(T::default());
    }
    let mut error = Box::<errorpb::Error>::default();
    match name.trim_end_matches(|c: char| c.is_ascii_digit()) {
        "" => return None,
        "U" => {}
        "N" => {
            let hint = number(name, "N").map(|store| match store {
                0 => metapb::Peer::default(),
                store => peer(1, store),
            });
            error.not_leader.get_or_insert_default().leader = hint;
        }
        "W" => {
            let busy = error.server_is_busy.get_or_insert_default();
            busy.estimated_wait_ms = number(name, "W").unwrap_or(10) as u32;
        }
        "B" => set(&mut error.server_is_busy),
        "X" => set(&mut error.data_is_not_ready),
        "K" => set(&mut error.stale_command),
        "F" => set(&mut error.flashback_in_progress),
        "M" => set(&mut error.region_not_found),
        "I" => set(&mut error.region_not_initialized),
        "MaxTs" => set(&mut error.max_timestamp_not_synced),
        "Merging" => set(&mut error.proposal_in_merging_mode),
        "ReadIndex" => set(&mut error.read_index_not_ready),
        "DiskFull" => set(&mut error.disk_full),
        "Key" => set(&mut error.key_not_in_region),
        "Epoch" => set(&mut error.epoch_not_match),
        "Store" => set(&mut error.store_not_match),
        "TooLarge" => set(&mut error.raft_entry_too_large),
        "Recovery" => set(&mut error.recovery_in_progress),
        "Unprepared" => set(&mut error.flashback_not_prepared),
        "Witness" => set(&mut error.is_witness),
        "PeerId" => set(&mut error.mismatch_peer_id),
        "Buckets" => set(&mut error.bucket_version_not_match),
        other => panic!("no error {other}"),
    }
    Some(error)
}
