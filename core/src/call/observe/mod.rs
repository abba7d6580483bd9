//! Passes the requests of a call to its interceptors and statistics. Calls without any skip this
//! module. (client-go: `interceptor.RPCInterceptor`, `SetRuntimeStats`)

#[cfg(test)]
mod tests;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use tikv_proto::kvrpcpb;

use super::source::is_internal;
use super::{Call, queued};
use crate::base::{Instant, Result, Timestamp, TransportError};
use crate::driver::{ResponseStream, Rpc};
use crate::routing::RegionError;
use crate::telemetry::event::Event;
use crate::telemetry::metrics::{
    EndedRequest, Measure, PD_STORE_ID, ReadFrom, RequestInfo, ResponseInfo,
};
use crate::telemetry::stats::{ServerStats, Stats};
use crate::wire::command::RequestEncoder;
use crate::wire::context::RequestContext;
use crate::wire::{Command, RegionResponse, Response};

/// A hook for each request to TiKV that the calls it is set on send, including each retry and their
/// background requests (client-go: `interceptor.RPCInterceptor`).
///
/// The interceptor that was added first is the outermost: it sees requests first and responses
/// last. Both methods are called in the middle of a call, so they must not block. Requests to PD,
/// and store health probes, are not intercepted.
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
///         match matches!(request.command, "Prewrite" | "PessimisticLock" | "Flush") {
///             true => Err(Error::invalid_argument("this client only reads")),
///             false => Ok(()),
///         }
///     }
/// }
///
/// fn read_only(client: &TransactionClient) -> TransactionClient {
///     client.with_interceptor(ReadOnly)
/// }
/// ```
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
    /// [`on_request`](Self::on_request) refused it, nor if the call was dropped meanwhile.
    fn on_response(&self, request: &RequestInfo, response: &Result<ResponseInfo>) {
        let _ = (request, response);
    }
}

impl<T: Interceptor + ?Sized> Interceptor for Arc<T> {
    fn on_request(&self, request: &mut RequestInfo) -> Result<()> {
        (**self).on_request(request)
    }

    fn on_response(&self, request: &RequestInfo, response: &Result<ResponseInfo>) {
        (**self).on_response(request, response);
    }
}

/// The interceptors and statistics of a caller.
#[derive(Clone, Default)]
pub(crate) struct Observers {
    /// The outermost first.
    interceptors: Vec<Arc<dyn Interceptor>>,
    stats: Option<Stats>,
    /// Whether the driver collects metrics.
    is_measured: bool,
}

impl Observers {
    pub(crate) fn add_interceptor(&mut self, interceptor: impl Interceptor) {
        self.interceptors.push(Arc::new(interceptor));
    }

    pub(crate) fn set_stats(&mut self, stats: &Stats) {
        self.stats = Some(stats.clone());
    }

    pub(crate) fn measure(&mut self) {
        self.is_measured = true;
    }

    /// Runs the interceptors on a request. Returns its context if they have changed it.
    fn on_request(
        &self,
        info: &mut RequestInfo,
        context: Option<&RequestContext>,
    ) -> Result<Option<RequestContext>, TransportError> {
        if self.interceptors.is_empty() {
            return Ok(None);
        }
        let mut shared = match context {
            // Cannot fail: this crate encoded it.
            Some(context) => kvrpcpb::Context::decode(context.shared.clone()).unwrap_or_default(),
            None => kvrpcpb::Context::default(),
        };
        info.resource_tag = shared.resource_group_tag.clone();
        for (index, interceptor) in self.interceptors.iter().enumerate() {
            if let Err(error) = interceptor.on_request(info) {
                self.on_response(index, info, &Err(error.clone()));
                return Err(TransportError::Refused(Box::new(error)));
            }
        }
        let Some(context) = context.filter(|_| info.resource_tag != shared.resource_group_tag)
        else {
            return Ok(None);
        };
        shared.resource_group_tag = info.resource_tag.clone();
        Ok(Some(RequestContext {
            attempt: context.attempt.clone(),
            shared: shared.encode_to_vec().into(),
        }))
    }

    /// Passes a response to the first `count` interceptors.
    fn on_response(&self, count: usize, info: &RequestInfo, response: &Result<ResponseInfo>) {
        for interceptor in self.interceptors.iter().take(count).rev() {
            interceptor.on_response(info, response);
        }
    }
}

impl fmt::Debug for Observers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Observers")
            .field("interceptors", &self.interceptors.len())
            .field("stats", &self.stats.is_some())
            .finish()
    }
}

/// Measures a part of a call, if statistics or metrics are enabled.
pub(crate) struct Timer(Option<Instant>);

impl Timer {
    /// Records the elapsed time.
    pub(crate) fn stop(self, call: &Call<'_>, measure: impl FnOnce(Duration) -> Measure<'static>) {
        if let Some(began) = self.0 {
            call.record(&measure(call.now().since(began)));
        }
    }
}

impl<'a> Call<'a> {
    /// The observers of this call's requests; `None` if they need not be described.
    pub(super) fn observers(&self) -> Option<&'a Observers> {
        static ONLY_TRACED: Observers = Observers {
            interceptors: Vec::new(),
            stats: None,
            is_measured: false,
        };
        match &self.call_options.observers {
            Some(observers) => Some(observers),
            None => self.io.span().map(|_| &ONLY_TRACED),
        }
    }

    /// Adds a metric event to the statistics of the caller and the metrics of the application, if
    /// there are any.
    pub(crate) fn record(&self, measure: &Measure<'_>) {
        let Some(observers) = &self.call_options.observers else {
            return;
        };
        if let Some(stats) = &observers.stats {
            stats.add(measure);
        }
        if observers.is_measured {
            self.io.measure(measure);
        }
    }

    /// Begins to measure a part of the call.
    pub(crate) fn timer(&self) -> Timer {
        let observers = self.call_options.observers.as_ref();
        let is_wanted =
            observers.is_some_and(|observers| observers.is_measured || observers.stats.is_some());
        Timer(is_wanted.then(|| self.now()))
    }

    fn record_request(
        &self,
        rpc: &Rpc<'_>,
        request: &RequestInfo,
        time: Duration,
        response: &Result<ResponseInfo, &TransportError>,
    ) {
        let source = self.call_options.source.as_deref();
        let is_outside = rpc.to.is_outside(self.config().zone.as_deref());
        let ended = EndedRequest {
            request,
            read_from: read_from(rpc),
            is_internal: source.is_some_and(is_internal),
            is_zone_known: is_outside.is_some(),
            is_cross_zone: is_outside == Some(true),
            time,
            response: response.as_ref().ok(),
            error: response.as_ref().err().map(|error| label(error)),
        };
        self.record(&Measure::Request(&ended));
        if self.io.span().is_some() {
            self.io.report(&Event::Attempt {
                command: request.command,
                region: request.region,
                store: rpc.to.store_id(),
                elapsed: time,
                failure: ended.failure(),
            });
        }
    }

    /// Sends a request and reports it and its response to the observers.
    pub(super) async fn send_observed(
        &mut self,
        observers: &Observers,
        rpc: Rpc<'_>,
    ) -> Result<Response, TransportError> {
        let began = self.now();
        let mut info = self.describe(&rpc);
        let changed = match rpc.to.store_id() {
            Some(_) => observers.on_request(&mut info, rpc.context)?,
            None => None,
        };
        let context = changed.as_ref().or(rpc.context);
        let reply = self.perform(Rpc { context, ..rpc }).await;
        let queued = queued(reply.as_ref());
        let sent = self.on_reply(&rpc, reply);
        let time = self.ended_at.since(began);
        let seen = match &sent {
            Ok(response) => Ok(ResponseInfo {
                time,
                queued,
                bytes: response.encoded_len() as u64,
                region_error: response
                    .region_error()
                    .map(|error| RegionError::classify(error.clone()).label()),
                server: server_stats(response, info.is_write),
            }),
            Err(error) => Err(error),
        };
        self.record_request(&rpc, &info, time, &seen);
        if rpc.to.store_id().is_some() {
            let seen = seen.map_err(|error| error.clone().at(rpc.to.store_id()));
            observers.on_response(observers.interceptors.len(), &info, &seen);
        }
        sent
    }

    /// As [`send_observed`](Self::send_observed), for a request with a streaming response.
    pub(super) async fn open_observed(
        &mut self,
        observers: &Observers,
        rpc: Rpc<'_>,
    ) -> Result<ResponseStream, TransportError> {
        let began = self.now();
        let mut info = self.describe(&rpc);
        let changed = observers.on_request(&mut info, rpc.context)?;
        let context = changed.as_ref().or(rpc.context);
        let opened = self.io.open(Rpc { context, ..rpc }).await;
        let time = self.now().since(began);
        let seen = opened.as_ref().map(|_| ResponseInfo {
            time,
            ..ResponseInfo::default()
        });
        self.record_request(&rpc, &info, time, &seen);
        let seen = seen.map_err(|error| error.clone().at(rpc.to.store_id()));
        observers.on_response(observers.interceptors.len(), &info, &seen);
        opened
    }

    fn describe(&self, rpc: &Rpc<'_>) -> RequestInfo {
        RequestInfo {
            command: rpc.command.label(),
            start_ts: start_ts(rpc.command).map(Timestamp::from_u64),
            region: rpc.region(),
            store: rpc.to.store_id().unwrap_or(PD_STORE_ID),
            address: rpc.to.address().clone(),
            attempt: self.attempts(),
            bytes: RequestEncoder::new(rpc.context, rpc.command).len as u64,
            is_write: !rpc.command.is_read(),
            is_background: self.is_background,
            resource_tag: Bytes::new(),
        }
    }
}

fn read_from(rpc: &Rpc<'_>) -> Option<ReadFrom> {
    let context = rpc.context.filter(|_| rpc.command.is_read())?;
    Some(
        match (context.attempt.stale_read, context.attempt.replica_read) {
            (true, _) => ReadFrom::Stale,
            (false, true) => ReadFrom::Replica,
            (false, false) => ReadFrom::Leader,
        },
    )
}

fn server_stats(response: &Response, is_write: bool) -> ServerStats {
    let Some(details) = details(response) else {
        return ServerStats::default();
    };
    let mut stats = ServerStats::from(details);
    if details.ru_v2.is_some() {
        // TiKV leaves the requests themselves to be counted here.
        let requests = match is_write {
            true => &mut stats.units.write_requests,
            false => &mut stats.units.read_requests,
        };
        *requests = requests.saturating_add(1);
    }
    stats
}

/// The name of a failure in statistics.
fn label(error: &TransportError) -> &'static str {
    match error {
        TransportError::Address { .. } => "address",
        TransportError::Connect { .. } => "connect",
        TransportError::Deadline { .. } => "deadline",
        TransportError::Broken { .. } => "broken",
        TransportError::Status { .. } => "status",
        TransportError::Decode { .. } => "decode",
        TransportError::Refused(_) => "refused",
        TransportError::Closed { .. } => "closed",
    }
}

/// The version that a request reads, or the start timestamp of the transaction that it is about.
fn start_ts(command: &Command) -> Option<u64> {
    Some(match command {
        Command::Get(request) => request.version,
        Command::BatchGet(request) => request.version,
        Command::Scan(request) => request.version,
        Command::Coprocessor(request) => request.start_ts,
        Command::BufferBatchGet(request) => request.version,
        Command::Flush(request) => request.start_ts,
        Command::Prewrite(request) => request.start_version,
        Command::Commit(request) => request.start_version,
        Command::BatchRollback(request) => request.start_version,
        Command::TxnHeartBeat(request) => request.start_version,
        Command::CheckTxnStatus(request) => request.lock_ts,
        Command::CheckSecondaryLocks(request) => request.start_version,
        Command::ResolveLock(request) => request.start_version,
        Command::PessimisticLock(request) => request.start_version,
        Command::PessimisticRollback(request) => request.start_version,
        _ => return None,
    })
}

/// The execution details that TiKV reports for a request.
fn details(response: &Response) -> Option<&kvrpcpb::ExecDetailsV2> {
    let details = match response {
        Response::Get(response) => &response.exec_details_v2,
        Response::BatchGet(response) => &response.exec_details_v2,
        Response::Coprocessor(response) => &response.exec_details_v2,
        Response::BufferBatchGet(response) => &response.exec_details_v2,
        Response::Flush(response) => &response.exec_details_v2,
        Response::Prewrite(response) => &response.exec_details_v2,
        Response::Commit(response) => &response.exec_details_v2,
        Response::BatchRollback(response) => &response.exec_details_v2,
        Response::TxnHeartBeat(response) => &response.exec_details_v2,
        Response::CheckTxnStatus(response) => &response.exec_details_v2,
        Response::CheckSecondaryLocks(response) => &response.exec_details_v2,
        Response::ResolveLock(response) => &response.exec_details_v2,
        Response::ScanLock(response) => &response.exec_details_v2,
        Response::PessimisticLock(response) => &response.exec_details_v2,
        Response::PessimisticRollback(response) => &response.exec_details_v2,
        _ => return None,
    };
    details.as_deref()
}
