//! Running calls of clients and the actions that they wait for.

use std::collections::BTreeMap;
use std::fmt;
use std::task::Waker;

use tikv_core::driver::{Instant, Reply, Responder, SlowCallWatch, TransportError, Why};

use crate::address_book::Node;
use crate::sim::client_id::ClientId;

/// Names an action and the call that waits for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Waiter {
    /// The number of the call.
    pub(crate) call: u64,
    /// The number of the action.
    pub(crate) action: u64,
}

/// All pending actions.
#[derive(Default)]
pub(crate) struct RunningOperations {
    pending: BTreeMap<u64, Pending>,
    actions: u64,
    calls: BTreeMap<CallKey, Call>,
    /// The tasks for the executor to wake.
    pub(crate) woken: Vec<Waker>,
    /// The requests of the last sweep, which the executor checks without the lock.
    pub(crate) swept: Vec<SlowCallWatch>,
    /// Whether a sweep is scheduled.
    pub(crate) has_sweep: bool,
}

/// Task, name and start time identify a call.
type CallKey = (u64, &'static str, Instant);

struct Call {
    number: u64,
    requests: RequestCount,
    /// The second to which the count belongs.
    second: u64,
}

/// The number of requests that a call has sent so far.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RequestCount {
    pub(crate) total: u32,
    /// Those of the current second.
    pub(crate) this_second: u32,
}

/// An action without a reply.
struct Pending {
    reply: Responder,
    client: ClientId,
    kind: Kind,
    reason: WaitReason,
    /// Its slot on a stream, which is released when the action is cancelled.
    seat: Option<StreamSlot>,
}

/// A slot on a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StreamSlot {
    /// On a `BatchCommands` stream.
    Request(u64),
    /// On a TSO stream.
    Timestamp(u64),
}

/// Whether a task has to end.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A caller waits for it.
    #[default]
    Call,
    /// It may run as long as its client.
    Background,
}

/// The event that an action waits for.
#[derive(Clone, Copy, Debug)]
pub(crate) enum WaitReason {
    Answer {
        label: &'static str,
        from: Node,
    },
    Timestamp,
    Http,
    /// For a call of the change data service to open.
    FeedCall,
    Time {
        until: Instant,
        why: Why,
    },
    /// Its process has crashed, so it never ends.
    Frozen,
}

impl WaitReason {
    /// Whether closing the client completes the action. The application's sleeps go on.
    fn ends_at_close(self) -> bool {
        match self {
            WaitReason::Frozen => false,
            WaitReason::Time { why, .. } => why != Why::Application,
            _ => true,
        }
    }

    /// The reply of a closed driver.
    fn closed(self) -> Reply {
        let closed = TransportError::Closed { sent: true };
        match self {
            WaitReason::Answer { .. } => Reply::Response(Err(closed)),
            WaitReason::Timestamp => Reply::Timestamp(Err(closed)),
            WaitReason::Http => Reply::Http(Err(closed)),
            WaitReason::FeedCall => Reply::Stream(Err(closed)),
            WaitReason::Time { .. } | WaitReason::Frozen => Reply::Woke,
        }
    }
}

impl RunningOperations {
    /// The call that this responder belongs to.
    fn call(&mut self, task: u64, reply: &Responder) -> &mut Call {
        let number = self.calls.len() as u64;
        let call = self.calls.entry((task, reply.label(), reply.began()));
        call.or_insert(Call {
            number,
            requests: RequestCount::default(),
            second: 0,
        })
    }

    /// Counts a request that a call sends now.
    pub(crate) fn count_request(
        &mut self,
        now: Instant,
        task: u64,
        reply: &Responder,
    ) -> RequestCount {
        let call = self.call(task, reply);
        let second = now.as_millis() / 1_000;
        // A change feed has no end, so its total is that of the current minute.
        if reply.label() == "change_feed" && call.second / 60 != second / 60 {
            call.requests.total = 0;
        }
        if std::mem::replace(&mut call.second, second) != second {
            call.requests.this_second = 0;
        }
        call.requests.total += 1;
        call.requests.this_second += 1;
        call.requests
    }

    /// Adds an action.
    pub(crate) fn wait(
        &mut self,
        (task, kind): (u64, Kind),
        client: ClientId,
        reason: WaitReason,
        reply: Responder,
    ) -> Waiter {
        let call = self.call(task, &reply).number;
        self.actions += 1;
        let pending = Pending {
            reply,
            client,
            kind,
            reason,
            seat: None,
        };
        self.pending.insert(self.actions, pending);
        Waiter {
            call,
            action: self.actions,
        }
    }

    /// The client of a pending action.
    pub(crate) fn client(&self, waiter: Waiter) -> Option<ClientId> {
        Some(self.pending.get(&waiter.action)?.client)
    }

    /// Notes the slot on a stream that an action has taken.
    pub(crate) fn reserve_slot(&mut self, waiter: Waiter, seat: StreamSlot) {
        if let Some(pending) = self.pending.get_mut(&waiter.action) {
            pending.seat = Some(seat);
        }
    }

    /// Reports to the core whether an action waits for a connection.
    pub(crate) fn set_connecting(&mut self, waiter: Waiter, is_connecting: bool) {
        let pending = self.pending.get(&waiter.action);
        let waker = pending.and_then(|pending| pending.reply.set_connecting(is_connecting));
        self.woken.extend(waker);
    }

    /// Collects the requests that may become overdue, except those of paused clients. Returns
    /// whether there are any, including those.
    pub(crate) fn sweep(&mut self, is_paused: impl Fn(ClientId) -> bool) -> bool {
        self.has_sweep = false;
        for pending in self.pending.values() {
            if !matches!(pending.reason, WaitReason::Time { .. } | WaitReason::Frozen)
                && let Some(watch) = pending.reply.watch()
            {
                self.has_sweep = true;
                self.swept
                    .extend((!is_paused(pending.client)).then_some(watch));
            }
        }
        self.has_sweep
    }

    /// Removes an action that is complete. Returns its responder.
    pub(crate) fn end(&mut self, waiter: Waiter) -> Option<Responder> {
        Some(self.pending.remove(&waiter.action)?.reply)
    }

    /// The slot of a pending action on a stream.
    pub(crate) fn seat_of(&self, action: u64) -> Option<StreamSlot> {
        self.pending.get(&action)?.seat
    }

    /// Removes a cancelled action. Returns its responder and its slot on a stream.
    pub(crate) fn cancel(&mut self, action: u64) -> Option<(Responder, Option<StreamSlot>)> {
        let pending = self.pending.remove(&action)?;
        Some((pending.reply, pending.seat))
    }

    /// Completes the pending actions of a client, as a closed driver does. That includes those of
    /// its tasks, since a call can take over their work.
    pub(crate) fn close(&mut self, client: ClientId) -> Vec<(Responder, Reply)> {
        let is_closed = |(_, pending): &(u64, Pending)| {
            pending.client == client && pending.reason.ends_at_close()
        };
        let pending = std::mem::take(&mut self.pending).into_iter();
        let (closed, open): (BTreeMap<_, _>, _) = pending.partition(is_closed);
        self.pending = open;
        closed
            .into_values()
            .map(|pending| (pending.reply, pending.reason.closed()))
            .collect()
    }

    /// Makes the pending actions of a client wait for ever, without failing the run.
    pub(crate) fn freeze(&mut self, client: ClientId) {
        for pending in self.pending.values_mut().filter(|it| it.client == client) {
            pending.kind = Kind::Background;
            pending.reason = WaitReason::Frozen;
        }
    }

    /// Adds an action that is [frozen](Self::freeze) from the start.
    pub(crate) fn add_frozen(&mut self, client: ClientId, reply: Responder) -> Waiter {
        self.wait((0, Kind::Background), client, WaitReason::Frozen, reply)
    }

    pub(crate) fn is_frozen(&self, waiter: Waiter) -> bool {
        let pending = self.pending.get(&waiter.action);
        pending.is_some_and(|pending| matches!(pending.reason, WaitReason::Frozen))
    }

    /// When the oldest running call started.
    pub(crate) fn oldest_call(&self) -> Option<Instant> {
        let pending = self.pending.values();
        let calls = pending.filter(|pending| pending.kind == Kind::Call);
        calls.map(|pending| pending.reply.began()).min()
    }

    /// A line for each pending action, oldest call first.
    pub(crate) fn lines(&self) -> Vec<String> {
        let mut pending: Vec<&Pending> = self.pending.values().collect();
        pending.sort_by_key(|pending| pending.reply.began());
        pending.iter().map(ToString::to_string).collect()
    }
}

impl fmt::Display for Pending {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (label, since) = (self.reply.label(), self.reply.began().as_millis());
        write!(f, "{label} of {} since {since} ms ", self.client)?;
        match self.reason {
            WaitReason::Answer { label, from } => write!(f, "waits for {from} to answer {label}"),
            WaitReason::Timestamp => write!(f, "waits for a timestamp"),
            WaitReason::Http => write!(f, "waits for an HTTP response"),
            WaitReason::FeedCall => write!(f, "waits for the call of a change feed to open"),
            WaitReason::Frozen => write!(f, "never ends, since its process has ended"),
            WaitReason::Time { until, why } => {
                write!(f, "sleeps until {} ms ({why})", until.as_millis())
            }
        }
    }
}
