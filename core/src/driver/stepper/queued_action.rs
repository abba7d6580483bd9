//! A copy of an [`Action`], which only borrows its request, and the replies that fit it.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use crate::base::{Instant, TransportError};
use crate::driver::action::{Action, Endpoint, HttpCall, Reply, Rpc};
use crate::driver::request_stream::RequestStream;
use crate::driver::tso_request::TsoRequest;
use crate::wire::context::RequestContext;
use crate::wire::{Command, HttpRequest};

/// An action that the user performs: any but a sleep.
pub(super) enum QueuedAction {
    Send(QueuedRpc),
    Open(QueuedRpc),
    Duplex(QueuedRpc, RequestStream),
    Timestamp(TsoRequest),
    ForwardedTimestamp {
        request: TsoRequest,
        via: Arc<str>,
    },
    Http {
        url: Arc<str>,
        request: HttpRequest,
        deadline: Instant,
    },
    CreateSpillFile(PathBuf),
}

pub(super) struct QueuedRpc {
    to: Arc<Endpoint>,
    via: Option<Arc<Endpoint>>,
    context: Option<RequestContext>,
    command: Command,
    priority: u32,
    deadline: Instant,
}

impl QueuedAction {
    /// Copies an action; `None` for a sleep.
    pub(super) fn of(action: Action<'_>) -> Option<Self> {
        Some(match action {
            Action::Send(rpc) => Self::Send(QueuedRpc::of(rpc)),
            Action::Open(rpc) => Self::Open(QueuedRpc::of(rpc)),
            Action::Duplex { rpc, more } => Self::Duplex(QueuedRpc::of(rpc), more.clone()),
            Action::Timestamp(request) => Self::Timestamp(request.clone()),
            Action::ForwardedTimestamp { request, via } => Self::ForwardedTimestamp {
                request: request.clone(),
                via: via.clone(),
            },
            Action::Http(call) => Self::Http {
                url: call.url.clone(),
                request: call.request.clone(),
                deadline: call.deadline,
            },
            Action::CreateSpillFile(folder) => Self::CreateSpillFile(folder.to_owned()),
            Action::Sleep { .. } => return None,
        })
    }

    pub(super) fn as_action(&self) -> Action<'_> {
        match self {
            Self::Send(rpc) => Action::Send(rpc.as_rpc()),
            Self::Open(rpc) => Action::Open(rpc.as_rpc()),
            Self::Duplex(rpc, more) => Action::Duplex {
                rpc: rpc.as_rpc(),
                more,
            },
            Self::Timestamp(request) => Action::Timestamp(request),
            Self::ForwardedTimestamp { request, via } => {
                Action::ForwardedTimestamp { request, via }
            }
            Self::Http {
                url,
                request,
                deadline,
            } => Action::Http(HttpCall {
                url,
                request,
                deadline: *deadline,
            }),
            Self::CreateSpillFile(folder) => Action::CreateSpillFile(folder),
        }
    }
}

impl QueuedRpc {
    fn of(rpc: Rpc<'_>) -> Self {
        QueuedRpc {
            to: rpc.to.clone(),
            via: rpc.via.cloned(),
            context: rpc.context.cloned(),
            command: rpc.command.clone(),
            priority: rpc.priority,
            deadline: rpc.deadline,
        }
    }

    fn as_rpc(&self) -> Rpc<'_> {
        Rpc {
            to: &self.to,
            via: self.via.as_ref(),
            context: self.context.as_ref(),
            command: &self.command,
            priority: self.priority,
            deadline: self.deadline,
        }
    }
}

/// The kind of reply that an action needs, with the address that its errors name.
pub(super) enum ExpectedReply {
    Response(Arc<str>),
    Stream(Arc<str>),
    Timestamp(Arc<str>),
    Http(Arc<str>),
    SpillFile,
    Woke,
}

impl ExpectedReply {
    /// The reply that an action needs.
    pub(super) fn of(action: Action<'_>) -> Self {
        let contacted = |rpc: Rpc<'_>| rpc.via.unwrap_or(rpc.to).address().clone();
        match action {
            Action::Send(rpc) => Self::Response(contacted(rpc)),
            Action::Open(rpc) | Action::Duplex { rpc, .. } => Self::Stream(contacted(rpc)),
            Action::Timestamp(request) => Self::Timestamp(request.url.clone()),
            Action::ForwardedTimestamp { via, .. } => Self::Timestamp(via.clone()),
            Action::Http(call) => Self::Http(call.url.clone()),
            Action::CreateSpillFile(_) => Self::SpillFile,
            Action::Sleep { .. } => Self::Woke,
        }
    }

    /// The name of its variant of [`Reply`].
    pub(super) fn variant(&self) -> &'static str {
        match self {
            Self::Response(_) => "Response",
            Self::Stream(_) => "Stream",
            Self::Timestamp(_) => "Timestamp",
            Self::Http(_) => "Http",
            Self::SpillFile => "SpillFile",
            Self::Woke => "Woke",
        }
    }

    /// The reply if the user has passed none. `error` gets the address of the server.
    pub(super) fn error_reply(self, error: impl FnOnce(Arc<str>) -> TransportError) -> Reply {
        match self {
            Self::Response(address) => Reply::Response(Err(error(address))),
            Self::Stream(address) => Reply::Stream(Err(error(address))),
            Self::Timestamp(address) => Reply::Timestamp(Err(error(address))),
            Self::Http(address) => Reply::Http(Err(error(address))),
            Self::SpillFile => Reply::SpillFile(Err(io::ErrorKind::Interrupted.into())),
            Self::Woke => Reply::Woke,
        }
    }
}

/// The time by which an action needs its reply.
pub(super) fn deadline_of(action: Action<'_>) -> Instant {
    match action {
        Action::Send(rpc) | Action::Open(rpc) | Action::Duplex { rpc, .. } => rpc.deadline,
        Action::Timestamp(request) | Action::ForwardedTimestamp { request, .. } => request.deadline,
        Action::Http(call) => call.deadline,
        Action::CreateSpillFile(_) => Instant::FAR_FUTURE,
        Action::Sleep { until, .. } => until,
    }
}

/// The name of a reply's variant.
pub(super) fn variant_of(reply: &Reply) -> &'static str {
    match reply {
        Reply::Response(_) => "Response",
        Reply::Stream(_) => "Stream",
        Reply::Timestamp(_) => "Timestamp",
        Reply::Http(_) => "Http",
        Reply::SpillFile(_) => "SpillFile",
        Reply::Woke => "Woke",
    }
}
