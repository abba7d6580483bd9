//! The span through which the simulator follows one call of the application.

use std::sync::Arc;

use tikv_core::driver::{CallResult, LossCause, Rpc, Span};
use tikv_core::wire::Response;
use tikv_core::{Error, Key, Timestamp, Value};

use super::panics::is_unwinding;
use crate::sim::client_id::ClientId;
use crate::sim::state::Shared;
use crate::sim::trace::call_log::{CallEnding, CallNumber, access};

struct LoggedSpan {
    shared: Arc<Shared>,
    client: ClientId,
    call: CallNumber,
}

/// Returns the span of a call that begins, if the run logs its calls.
pub(super) fn begin(
    shared: &Arc<Shared>,
    client: ClientId,
    label: &'static str,
) -> Option<Arc<dyn Span>> {
    let call = shared.lock().begin_call(client, label)?;
    Some(Arc::new(LoggedSpan {
        shared: shared.clone(),
        client,
        call,
    }))
}

impl Span for LoggedSpan {
    fn in_scope(&self, report: &dyn Fn()) {
        report();
    }

    fn on_call_request(&self, rpc: &Rpc<'_>) {
        self.shared
            .lock()
            .on_call_request(self.client, self.call, rpc);
    }

    fn on_call_response(&self, rpc: &Rpc<'_>, response: &Response) {
        if let Some(log) = &mut self.shared.lock().call_log {
            log.on_response(self.call, rpc.command, response);
        }
    }

    fn on_call_rows(
        &self,
        start: &Key,
        version: Option<Timestamp>,
        rows: &mut dyn Iterator<Item = (&[u8], &[u8])>,
    ) {
        let mut state = self.shared.lock();
        let (format, cluster_ms) = (state.key_format(), state.now_ms());
        if let Some(log) = &mut state.call_log {
            log.on_scan(self.call, format.with_prefix(start), version, cluster_ms);
            let mut rows = rows.map(|(key, value)| access::of_row(format.with_prefix(key), value));
            log.add_rows(self.call, &mut rows);
        }
    }

    fn on_attempt_lost(&self, version: Option<Timestamp>, cause: LossCause<'_>) {
        let state = &mut *self.shared.lock();
        if let Some(log) = &mut state.call_log {
            let timeline = state.recorder.timeline.as_mut();
            log.on_attempt_lost(state.now, self.call, version, cause, timeline);
        }
    }

    fn span_of_feed(&self) -> Option<Arc<dyn Span>> {
        Some(Arc::new(FeedSpan {
            shared: self.shared.clone(),
            client: self.client,
        }))
    }

    fn on_call_result(&self, result: CallResult, error: Option<&Error>) {
        let ending = match (result, error) {
            (_, Some(error)) => CallEnding::Failed(error.clone()),
            (CallResult::Ok, None) => CallEnding::Succeeded,
            (_, None) => CallEnding::ClosureFailed,
        };
        self.shared.lock().end_call(self.call, ending);
    }
}

impl Drop for LoggedSpan {
    fn drop(&mut self) {
        // A failed assertion drops the other calls, which the report lists as still running.
        if !is_unwinding() {
            self.shared.lock().end_call(self.call, CallEnding::Dropped);
        }
    }
}

/// The span through which the simulator follows the results of a change feed.
struct FeedSpan {
    shared: Arc<Shared>,
    client: ClientId,
}

impl Span for FeedSpan {
    fn in_scope(&self, report: &dyn Fn()) {
        report();
    }

    fn on_feed_result(
        &self,
        changes: &mut dyn Iterator<Item = (&Key, Option<&Value>)>,
        error: Option<&Error>,
    ) {
        let mut state = self.shared.lock();
        state.on_feed_result(self.client, changes, error);
    }
}
