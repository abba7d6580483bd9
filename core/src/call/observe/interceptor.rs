//! The interface of interceptors, and how their changes get into a request.

use std::fmt;
use std::sync::Arc;

use prost::Message;
use tikv_proto::kvrpcpb::{self, CommandPri};
use tikv_proto::resource_manager::Consumption;

use crate::base::keyspace::PREFIX_LEN;
use crate::base::{Key, Priority, Result};
use crate::call::trace::TraceContext;
use crate::driver::Rpc;
use crate::telemetry::metrics::{RequestInfo, ResponseInfo};
use crate::wire::batch_commands::mux::PRIORITY_HIGH;
use crate::wire::context::RequestContext;
use crate::wire::{Command, Response};

/// A hook for each request that a call sends to TiKV, including its retries and its background
/// requests (client-go: `interceptor.RPCInterceptor`).
///
/// The interceptor that was added first is the outermost: it sees requests first and responses
/// last. The methods are called in the middle of a call, so they must not block. Requests to PD,
/// and store health probes, are not intercepted.
///
/// Implement [`on_request`](Self::on_request) and [`on_response`](Self::on_response) for a summary
/// of each request, or [`before_request`](Self::before_request) and
/// [`after_request`](Self::after_request) for the messages, too. By default, `before_request` calls
/// `on_request`, and `after_request` calls `on_response`.
///
/// ```
/// use tikv_core::interceptor::{Interceptor, RequestInfo};
/// use tikv_core::{Error, Result, TransactionClient};
///
/// struct ReadOnly;
///
/// impl Interceptor for ReadOnly {
///     fn on_request(&self, request: &mut RequestInfo) -> Result<()> {
///         // Not `is_write`: reads also resolve the locks of other transactions.
///         if matches!(request.command, "Prewrite" | "PessimisticLock" | "Flush") {
///             return Err(Error::invalid_argument("this client only reads"));
///         }
///         Ok(())
///     }
/// }
///
/// fn read_only(client: &TransactionClient) -> TransactionClient {
///     client.with_interceptor(ReadOnly)
/// }
/// ```
#[doc(alias("NewRPCInterceptor", "RPCInterceptor"))]
pub trait Interceptor: Send + Sync + 'static {
    /// Runs before a request is sent. An interceptor can change its
    /// [resource tag](RequestInfo::resource_tag) (client-go: `ResourceGroupTagger`).
    ///
    /// # Errors
    ///
    /// The request is not sent, and the call fails with this error.
    fn on_request(&self, request: &mut RequestInfo) -> Result<()> {
        let _ = request;
        Ok(())
    }

    /// Runs after a request got a response or failed. Not called if
    /// [`on_request`](Self::on_request) refused the request, nor if the call was dropped meanwhile.
    fn on_response(&self, request: &RequestInfo, response: &Result<ResponseInfo>) {
        let _ = (request, response);
    }

    /// As [`on_request`](Self::on_request), with the message, and with the options that an
    /// interceptor can change for this attempt.
    ///
    /// # Errors
    ///
    /// The request is not sent, and the call fails with this error.
    fn before_request(&self, request: &mut InterceptedRequest<'_>) -> Result<()> {
        self.on_request(&mut request.info)
    }

    /// As [`on_response`](Self::on_response), with the response as the store has sent it: **its
    /// keys have the keyspace prefix**. `message` is `None` after an error, and for a stream.
    fn after_request(
        &self,
        request: &InterceptedRequest<'_>,
        response: &Result<ResponseInfo>,
        message: Option<&Response>,
    ) {
        let _ = message;
        self.on_response(&request.info, response);
    }
}

impl<T: Interceptor + ?Sized> Interceptor for Arc<T> {
    fn on_request(&self, request: &mut RequestInfo) -> Result<()> {
        (**self).on_request(request)
    }

    fn on_response(&self, request: &RequestInfo, response: &Result<ResponseInfo>) {
        (**self).on_response(request, response);
    }

    fn before_request(&self, request: &mut InterceptedRequest<'_>) -> Result<()> {
        (**self).before_request(request)
    }

    fn after_request(
        &self,
        request: &InterceptedRequest<'_>,
        response: &Result<ResponseInfo>,
        message: Option<&Response>,
    ) {
        (**self).after_request(request, response, message);
    }
}

/// One attempt of a request, as [`Interceptor::before_request`] sees it (client-go:
/// `tikvrpc.Request`).
///
/// Changes of the resource tag, the priorities, the penalty and the trace apply to this attempt. If
/// a request has no context, as in MPP, these changes are not sent.
///
/// ```
/// use tikv_core::Result;
/// use tikv_core::interceptor::{InterceptedRequest, Interceptor};
///
/// /// Tags each request with the tenant of its first key.
/// struct TagByTenant;
///
/// impl Interceptor for TagByTenant {
///     fn before_request(&self, request: &mut InterceptedRequest<'_>) -> Result<()> {
///         if let Some(key) = request.keys().next() {
///             let tenant = key.split(|byte| *byte == b'/').next().unwrap_or_default();
///             request.info.resource_tag = tenant.to_vec().into();
///         }
///         Ok(())
///     }
/// }
/// ```
#[non_exhaustive]
pub struct InterceptedRequest<'a> {
    /// The summary, with the resource tag.
    pub info: RequestInfo,
    /// The priority in the queues of this process and of TiKV.
    pub priority: Priority,
    /// The priority in TiKV's resource control, from 1 to 16; 0 for the priority of the resource
    /// group (client-go: `OverridePriority`).
    pub group_priority: u64,
    /// The recent consumption of the resource group on other stores, for which TiKV delays the
    /// group (client-go: `Penalty`).
    pub penalty: Option<Consumption>,
    /// The trace that the request belongs to (client-go: `SetTraceControlExtractor`).
    pub trace: Option<TraceContext>,
    message: &'a Command,
    /// The context before any change.
    context: kvrpcpb::Context,
    has_keyspace: bool,
}

/// The context and the queue priority of a request that interceptors have changed.
pub(super) struct RequestChanges {
    pub(super) context: RequestContext,
    pub(super) priority: u32,
}

impl<'a> InterceptedRequest<'a> {
    pub(super) fn new(mut info: RequestInfo, rpc: &Rpc<'a>, has_keyspace: bool) -> Self {
        let context = rpc
            .context
            .map(RequestContext::to_message)
            .unwrap_or_default();
        let control = context.resource_control_context.as_ref();
        info.resource_tag = context.resource_group_tag.clone();
        let is_traced = !context.trace_id.is_empty() || context.trace_control_flags != 0;
        let trace =
            || TraceContext::new(context.trace_id.clone()).flags(context.trace_control_flags);
        InterceptedRequest {
            info,
            priority: match context.priority() {
                CommandPri::Low => Priority::Low,
                CommandPri::Normal => Priority::Normal,
                CommandPri::High => Priority::High,
            },
            group_priority: control.map_or(0, |control| control.override_priority),
            penalty: control.and_then(|control| control.penalty),
            trace: is_traced.then(trace),
            message: rpc.command,
            context,
            has_keyspace,
        }
    }

    /// The message as it is sent, without its context. **Its keys have the keyspace prefix**,
    /// unlike those of [`keys`](Self::keys).
    pub fn message(&self) -> &'a Command {
        self.message
    }

    /// The context of the attempt, such as its peer and request source, before any interceptor's
    /// changes.
    pub fn context(&self) -> &kvrpcpb::Context {
        &self.context
    }

    /// The keys that the request reads, writes or locks, **without the keyspace prefix**. A range
    /// is represented by its lower bound. The primary key is not included where a request only
    /// refers to it.
    pub fn keys(&self) -> impl Iterator<Item = Key> + use<'a> {
        let prefix = if self.has_keyspace { PREFIX_LEN } else { 0 };
        self.message
            .keys()
            .map(move |key| Key::from(key.slice(prefix.min(key.len())..)))
    }

    /// The changes that the interceptors have made; `None` if there are none.
    pub(super) fn changes(&self, rpc: &Rpc<'_>) -> Option<RequestChanges> {
        let original = rpc.context?;
        let changed = self.changed_context();
        if changed == self.context {
            return None;
        }

        // The store merges the two parts of the context. The shared part gets all fields here, so
        // the attempt's part must not overwrite a changed field.
        let mut attempt = original.attempt.clone();
        attempt.resource_control_context = None;
        // The merge appends repeated fields, so these locks would be listed twice.
        attempt.resolved_locks = Vec::new();
        attempt.committed_locks = Vec::new();
        let shared = changed.encode_to_vec().into();
        let priority = if have_same_priorities(&changed, &self.context) {
            rpc.priority
        } else {
            self.queue_priority()
        };
        Some(RequestChanges {
            context: RequestContext { attempt, shared },
            priority,
        })
    }

    /// The context with the current values of the fields that interceptors can change.
    fn changed_context(&self) -> kvrpcpb::Context {
        let mut changed = self.context.clone();
        changed.resource_group_tag = self.info.resource_tag.clone();
        changed.priority = self.priority.to_wire().into();
        let trace = self.trace.as_ref();
        changed.trace_id = trace.map(|trace| trace.id.clone()).unwrap_or_default();
        changed.trace_control_flags = trace.map_or(0, |trace| trace.flags);
        let control = &mut changed.resource_control_context;
        if control.is_some() || self.group_priority != 0 || self.penalty.is_some() {
            let control = control.get_or_insert_default();
            control.override_priority = self.group_priority;
            control.penalty = self.penalty;
        }
        changed
    }

    fn queue_priority(&self) -> u32 {
        let group_priority = u32::try_from(self.group_priority).unwrap_or(u32::MAX);
        let min_priority = if self.message.ignores_limit() {
            PRIORITY_HIGH
        } else {
            0
        };
        self.priority
            .in_queue()
            .max(group_priority)
            .max(min_priority)
    }
}

fn have_same_priorities(one: &kvrpcpb::Context, other: &kvrpcpb::Context) -> bool {
    let group_priority = |context: &kvrpcpb::Context| {
        let control = context.resource_control_context.as_ref();
        control.map_or(0, |it| it.override_priority)
    };
    one.priority == other.priority && group_priority(one) == group_priority(other)
}

/// Leaves out the message, whose keys and values are not redacted.
impl fmt::Debug for InterceptedRequest<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("InterceptedRequest")
            .field("info", &self.info)
            .field("priority", &self.priority)
            .finish_non_exhaustive()
    }
}
