//! Passes the requests of a call to its interceptors, statistics and traces. Calls without any skip
//! this module. (client-go: `interceptor.RPCInterceptor`, `SetRuntimeStats`)

mod accounting;
mod interceptor;
#[cfg(test)]
mod tests;
mod traces;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;

use self::accounting::Attribution;
pub(crate) use self::accounting::TxnStage;
use self::interceptor::RequestChanges;
pub use self::interceptor::{InterceptedRequest, Interceptor};
use super::source::is_internal;
use super::{Call, queue_time};
use crate::base::{Instant, Result, Timestamp, TransportError};
use crate::driver::io::stream_reply;
use crate::driver::perform::Reroute;
use crate::driver::{Action, ResponseStream, Rpc};
use crate::routing::RegionError;
use crate::telemetry::event::Event;
use crate::telemetry::metrics::{
    EndedRequest, Measure, PD_STORE_ID, ReadFrom, RequestInfo, ResponseInfo,
};
use crate::telemetry::stats::{ServerStats, Stats};
use crate::wire::command::RequestEncoder;
use crate::wire::{RegionResponse, Response};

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

    pub(super) fn intercepts(&self) -> bool {
        !self.interceptors.is_empty()
    }

    pub(super) fn stats(&self) -> Option<&Stats> {
        self.stats.as_ref()
    }

    /// Runs the interceptors on a request. `None` if there are no interceptors, or the request goes
    /// to PD. If an interceptor refuses the request, the outer interceptors get its error as the
    /// response.
    fn before_request<'r>(
        &self,
        info: &RequestInfo,
        rpc: &Rpc<'r>,
        has_keyspace: bool,
    ) -> Result<Option<Box<InterceptedRequest<'r>>>, TransportError> {
        if !self.intercepts() || rpc.to.store_id().is_none() {
            return Ok(None);
        }
        let mut request = Box::new(InterceptedRequest::new(info.clone(), rpc, has_keyspace));
        for (index, interceptor) in self.interceptors.iter().enumerate() {
            if let Err(error) = interceptor.before_request(&mut request) {
                let refused = Err(error.clone());
                for outer in self.interceptors[..index].iter().rev() {
                    outer.after_request(&request, &refused, None);
                }
                return Err(TransportError::Refused(Box::new(error)));
            }
        }
        Ok(Some(request))
    }

    /// Passes the end of a request to the interceptors.
    fn after_request(
        &self,
        request: &InterceptedRequest<'_>,
        store: Option<u64>,
        response: Result<ResponseInfo, &TransportError>,
        message: Option<&Response>,
    ) {
        let response = response.map_err(|error| error.clone().at(store));
        for interceptor in self.interceptors.iter().rev() {
            interceptor.after_request(request, &response, message);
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
    /// The observers of this call's requests; `None` if no interceptor, statistic, metric or trace
    /// needs the requests.
    pub(super) fn observers(&self) -> Option<&'a Observers> {
        static ONLY_TRACED: Observers = Observers {
            interceptors: Vec::new(),
            stats: None,
            is_measured: false,
        };
        match &self.call_options.observers {
            Some(observers) => Some(observers),
            None if self.io.span().is_some() || traces::are_wanted(self.io) => Some(&ONLY_TRACED),
            None => None,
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
            self.account_to_stage(stats, measure);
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

    /// Passes a request that has ended to the statistics, the metrics and the traces.
    fn record_request(
        &self,
        rpc: &Rpc<'_>,
        request: &RequestInfo,
        time: Duration,
        response: &Result<ResponseInfo, &TransportError>,
        message: Option<&Response>,
    ) {
        let source = self.call_options.source.as_deref();
        let is_outside = rpc.to.is_outside(self.config().zone.as_deref());
        let ended = EndedRequest {
            request,
            read_from: read_from(rpc),
            is_internal: source.is_some_and(is_internal),
            source: sent_source(rpc, source),
            is_of_stale_read: self.call_options.reads.stale_read && read_from(rpc).is_some(),
            via: rpc.via.and_then(|via| via.store_id()),
            is_zone_known: is_outside.is_some(),
            is_cross_zone: is_outside == Some(true),
            time,
            response: response.as_ref().ok(),
            error: response.as_ref().err().map(|error| label(error)),
        };
        self.record(&Measure::Request(&ended));
        self.account_request(rpc, &ended);
        self.trace_request(rpc, &ended, message);
    }

    /// Reports the trace events of a request that has ended, and adds it to the call's span.
    fn trace_request(&self, rpc: &Rpc<'_>, ended: &EndedRequest<'_>, message: Option<&Response>) {
        if let Some(details) = message.and_then(Response::exec_details) {
            traces::on_details(self.io, rpc, details);
        }
        traces::on_ended(self.io, rpc, ended.time, ended.failure(), message);
        if self.io.span().is_none() {
            return;
        }
        if let Some(span) = self.io.span_of_own_requests()
            && let Some(message) = message
        {
            span.on_call_response(rpc, message);
        }
        self.io.report(&Event::Attempt {
            command: ended.request.command,
            region: ended.request.region,
            store: rpc.to.store_id(),
            elapsed: ended.time,
            failure: ended.failure(),
        });
    }

    /// Sends a request and reports it and its response to the observers.
    pub(super) async fn send_observed(
        &mut self,
        observers: &Observers,
        rpc: Rpc<'_>,
        reroute: Option<&dyn Reroute>,
    ) -> Result<Response, TransportError> {
        let began = self.now();
        let info = self.describe(&rpc);
        let intercepted =
            observers.before_request(&info, &rpc, self.config().keyspace.is_some())?;
        let changes = intercepted.as_ref().and_then(|it| it.changes(&rpc));
        let rpc = with_changes(rpc, changes.as_ref());
        let info = intercepted.as_ref().map_or(&info, |it| &it.info);

        traces::on_sent(self.io, &rpc, began);
        if let Some(span) = self.io.span_of_own_requests() {
            span.on_call_request(&rpc);
        }
        let reply = self.perform(rpc, reroute).await;
        let queued = queue_time(reply.as_ref());
        let result = self.on_reply(&rpc, reply);

        let time = self.ended_at.since(began);
        let summary = match &result {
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
        self.record_request(&rpc, info, time, &summary, result.as_ref().ok());
        if let Some(request) = &intercepted {
            observers.after_request(request, rpc.to.store_id(), summary, result.as_ref().ok());
        }
        result
    }

    /// As [`send_observed`](Self::send_observed), for a request with a streaming response.
    pub(super) async fn open_observed(
        &mut self,
        observers: &Observers,
        rpc: Rpc<'_>,
    ) -> Result<ResponseStream, TransportError> {
        let began = self.now();
        let info = self.describe(&rpc);
        let intercepted =
            observers.before_request(&info, &rpc, self.config().keyspace.is_some())?;
        let changes = intercepted.as_ref().and_then(|it| it.changes(&rpc));
        let rpc = with_changes(rpc, changes.as_ref());
        let info = intercepted.as_ref().map_or(&info, |it| &it.info);

        traces::on_sent(self.io, &rpc, began);
        let opened = stream_reply(self.watched(Action::Open(rpc)).await, rpc.to);

        let time = self.now().since(began);
        let summary = opened.as_ref().map(|_| ResponseInfo {
            time,
            ..ResponseInfo::default()
        });
        self.record_request(&rpc, info, time, &summary, None);
        if let Some(request) = &intercepted {
            observers.after_request(request, rpc.to.store_id(), summary, None);
        }

        let Some(stats) = observers.stats.clone() else {
            return opened;
        };
        let attribution = self.attribution(&rpc);
        Ok(accounted_stream(opened?, stats, attribution))
    }

    fn describe(&self, rpc: &Rpc<'_>) -> RequestInfo {
        RequestInfo {
            command: rpc.command.label(),
            start_ts: rpc.command.start_ts().map(Timestamp::from_u64),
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

/// Wraps a stream so that each of its responses is added to `stats`.
fn accounted_stream(
    responses: ResponseStream,
    stats: Stats,
    attribution: Attribution,
) -> ResponseStream {
    let mut is_first = true;
    ResponseStream::new(responses.inspect(move |response| {
        let Ok(response) = response else {
            return;
        };
        // `server_stats` counts a request. The whole stream is one, so it is counted only once.
        let server = if is_first {
            server_stats(response, false)
        } else {
            response
                .exec_details()
                .map(ServerStats::from)
                .unwrap_or_default()
        };
        is_first = false;
        attribution.account_streamed(&stats, response.encoded_len() as u64, &server);
    }))
}

/// The request with the context and the queue priority that interceptors have given it.
fn with_changes<'r>(rpc: Rpc<'r>, changes: Option<&'r RequestChanges>) -> Rpc<'r> {
    match changes {
        Some(RequestChanges { context, priority }) => Rpc {
            context: Some(context),
            priority: *priority,
            ..rpc
        },
        None => rpc,
    }
}

/// The source that TiKV gets. The source of a read also names the replica.
fn sent_source<'a>(rpc: &Rpc<'a>, call_source: Option<&'a str>) -> &'a str {
    let attempt_source = rpc.context.map(|it| it.attempt.request_source.as_str());
    let attempt_source = attempt_source.filter(|source| !source.is_empty());
    attempt_source.or(call_source).unwrap_or_default()
}

fn read_from(rpc: &Rpc<'_>) -> Option<ReadFrom> {
    let attempt = &rpc.context?.attempt;
    if !rpc.command.is_read() {
        None
    } else if attempt.stale_read {
        Some(ReadFrom::Stale)
    } else if attempt.replica_read {
        Some(ReadFrom::Replica)
    } else {
        Some(ReadFrom::Leader)
    }
}

fn server_stats(response: &Response, is_write: bool) -> ServerStats {
    let Some(details) = response.exec_details() else {
        return ServerStats::default();
    };
    let mut stats = ServerStats::from(details);
    if details.ru_v2.is_some() {
        // TiKV does not count the request itself, so the client does.
        let requests = if is_write {
            &mut stats.units.write_requests
        } else {
            &mut stats.units.read_requests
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
