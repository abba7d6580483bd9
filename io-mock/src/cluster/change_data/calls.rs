//! Opens and ends calls, takes their requests, and hands out their messages.

use bytes::Bytes;
use prost::Message;
use prost::encoding::{DecodeContext, decode_key, skip_field};
use tikv_proto::cdcpb::change_data_request::Request;
use tikv_proto::cdcpb::{ChangeDataEvent, ChangeDataRequest};

use super::state::{Call, CallEnd, FeedCallId, ScanPace, Timer};
use crate::cluster::ClusterState;
use crate::cluster::error::{GrpcCode, GrpcError};
use crate::cluster::types::StoreId;

/// The only feature that a store knows.
const MULTIPLEXING: &str = "stream-multiplexing";

#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
impl ClusterState {
    /// Opens a call with the value of its metadata `features`. The host must
    /// [close](Self::close_feed_call) it, also after it has ended.
    pub fn open_feed_call(
        &mut self,
        store: StoreId,
        features: Option<&str>,
        pace: ScanPace,
    ) -> FeedCallId {
        let id = FeedCallId(self.change_data.next_id());
        let service = self.change_data.store(store);
        service.totals.calls += 1;
        let mut listed = features.into_iter().flat_map(|list| list.split(','));
        let unknown = listed.find(|feature| feature.trim() != MULTIPLEXING);
        let refusal = match unknown {
            _ if service.faults.is_unimplemented => Some("unknown service".to_owned()),
            unknown => unknown.map(|feature| format!("unknown feature {feature}")),
        };
        let refusal = refusal.map(|text| GrpcError::new(GrpcCode::Unimplemented, text));
        let error = self.check_reachable(store, None).err().or(refusal);
        let call = Call {
            store,
            is_multiplexed: features.is_some(),
            version: None,
            pace,
            registrations: Default::default(),
            queue: Default::default(),
            is_silent: false,
            busy_until_ms: 0,
            end: error.map(CallEnd::Failed),
        };
        self.change_data.calls.insert(id, call);
        id
    }

    /// Executes a request of a call.
    pub fn feed_request(&mut self, now_ms: u64, id: FeedCallId, request: ChangeDataRequest) {
        let call = self.change_data.calls.get_mut(&id);
        let Some(call) = call.filter(|call| call.end.is_none()) else {
            return;
        };
        call.version.get_or_insert_with(|| {
            let header = request.header.as_ref();
            let version = header.and_then(|header| parse_version(&header.ticdc_version));
            version.unwrap_or_default()
        });
        let store = call.store;
        self.change_data.store(store).totals.requests += 1;
        match request.request {
            None | Some(Request::Register(_)) => self.register(now_ms, id, request),
            Some(Request::Deregister(_)) => self.change_data.deregister(id, &request),
        }
    }

    /// Executes an encoded request of a call. It can have fields that the type lacks.
    pub fn encoded_feed_request(&mut self, now_ms: u64, id: FeedCallId, body: Bytes) {
        let Some(store) = self.change_data.calls.get(&id).map(|call| call.store) else {
            return;
        };
        if has_notify_txn_status(&body) {
            let cause = "a change data request with notify_txn_status";
            return self.panic_in_change_data(now_ms, store, "ChangeData", cause);
        }
        match ChangeDataRequest::decode(body) {
            Ok(request) => self.feed_request(now_ms, id, request),
            Err(error) => {
                let text = format!("cannot decode the request: {error}");
                let error = GrpcError::new(GrpcCode::InvalidArgument, text);
                self.end_feed_call(id, CallEnd::Failed(error));
            }
        }
    }

    /// Takes the next message of a call, or returns its status if it has ended. After `None`, wait
    /// until [`take_ready_feed_calls`](Self::take_ready_feed_calls) lists the call.
    pub fn next_feed_message(
        &mut self,
        now_ms: u64,
        id: FeedCallId,
    ) -> Option<Result<ChangeDataEvent, CallEnd>> {
        let Some(call) = self.change_data.calls.get(&id) else {
            return Some(Err(CallEnd::Cancelled));
        };
        if let Some(end) = &call.end {
            return Some(Err(end.clone()));
        }
        if now_ms < call.busy_until_ms {
            return None;
        }
        let service = &mut self.change_data;
        let sent = service.pop(id)?;
        if let Some((speed, call)) = service
            .settings
            .bytes_per_second
            .zip(service.calls.get_mut(&id))
        {
            call.busy_until_ms = now_ms + sent.bytes as u64 * 1_000 / speed;
            service.timers.insert((call.busy_until_ms, Timer::Send(id)));
        }
        if let Some(scan) = sent.scan {
            self.continue_scan(now_ms, scan);
        }
        Some(Ok(sent.message))
    }

    /// Takes the calls that have got a message, or have ended.
    pub fn take_ready_feed_calls(&mut self) -> impl Iterator<Item = FeedCallId> + use<> {
        std::mem::take(&mut self.change_data.ready).into_iter()
    }

    /// Ends a call. The messages that it has not sent are lost.
    pub fn end_feed_call(&mut self, id: FeedCallId, end: CallEnd) {
        let service = &mut self.change_data;
        let Some(call) = service.calls.get_mut(&id).filter(|it| it.end.is_none()) else {
            return;
        };
        call.end = Some(end);
        let unsent = std::mem::take(&mut call.queue);
        let (store, registrations) = (call.store, std::mem::take(&mut call.registrations));
        service.store(store).queued_bytes -= unsent.iter().map(|it| it.bytes).sum::<usize>();
        for registration in registrations.into_values() {
            service.remove_registration(registration);
        }
        service.ready.insert(id);
    }

    /// Removes a call that its client has cancelled, or whose status has been sent.
    pub fn close_feed_call(&mut self, id: FeedCallId) {
        self.end_feed_call(id, CallEnd::Cancelled);
        self.change_data.calls.remove(&id);
    }

    /// Ends the calls of one store or of all with Unavailable, and returns their number.
    pub(crate) fn break_feed_calls(&mut self, store: Option<StoreId>, message: &str) -> usize {
        let calls = self.change_data.open_calls(store);
        for &call in &calls {
            let error = GrpcError::new(GrpcCode::Unavailable, message);
            self.end_feed_call(call, CallEnd::Failed(error));
        }
        calls.len()
    }

    /// Records an input that stops a real store. Here only the calls of the store end.
    pub(super) fn panic_in_change_data(
        &mut self,
        now_ms: u64,
        store: StoreId,
        command: &'static str,
        cause: &str,
    ) {
        let text = format!("a real TiKV would panic: {cause}");
        self.change_data.store(store).totals.panics += 1;
        self.break_feed_calls(Some(store), &text);
        if self.config.record_protocol_violations {
            self.add_protocol_violation(now_ms, store, command, text);
        }
    }

    /// Handles the timers that are due.
    pub(in crate::cluster) fn fire_change_data_timers(&mut self, now_ms: u64) {
        while let Some(&(at_ms, timer)) = self.change_data.timers.first()
            && at_ms <= now_ms
        {
            self.change_data.timers.pop_first();
            match timer {
                Timer::StartScans(store) => self.start_scans(now_ms, store),
                Timer::Scan(id) => self.change_data.queue_scan_message(id),
                Timer::Send(call) => _ = self.change_data.ready.insert(call),
                Timer::Resolve(store) => self.send_resolved_ts(now_ms, store),
            }
        }
    }
}

/// The three numbers of a semantic version.
fn parse_version(text: &str) -> Option<[u64; 3]> {
    let numbers = text.split(['-', '+']).next()?.split('.');
    let numbers: Option<Vec<u64>> = numbers.map(|number| number.parse().ok()).collect();
    numbers?.try_into().ok()
}

/// Whether an encoded request has field 10.
fn has_notify_txn_status(mut body: &[u8]) -> bool {
    while let Ok((field, wire_type)) = decode_key(&mut body) {
        if field == 10 {
            return true;
        }
        if skip_field(wire_type, field, &mut body, DecodeContext::default()).is_err() {
            break;
        }
    }
    false
}
