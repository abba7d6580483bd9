//! Follows the calls of the application. They go into the [log](crate::sim::trace::call_log), and
//! their steps are the moments of [aimed faults](crate::sim::fault_plan::aims).

use tikv_core::driver::Rpc;
use tikv_core::wire::{Command, Response};
use tikv_core::{Error, Key, Value};
use tikv_proto::kvrpcpb::ApiVersion;

use super::SimState;
use super::key_splits::KeySplits;
use crate::address_book::Node;
use crate::by_key;
use crate::check::unprotected_reads::overwritten_key;
use crate::cluster::request_hook;
use crate::sim::client_id::ClientId;
use crate::sim::fault_plan::aims::{Aims, Moment};
use crate::sim::profile::ApplicationPlan;
use crate::sim::trace::call_log::access::{self, KeyFormat};
use crate::sim::trace::call_log::{CallEnding, CallLog, CallNumber};
use crate::sim::trace::describe::{self, RequestRef};

impl SimState {
    /// Logs the calls from now on, and prepares the faults of a plan.
    pub(crate) fn follow_application(&mut self, plan: &ApplicationPlan) {
        let seed = self.config.seed;
        self.aims = Aims::new(seed, self.config.faults.faults(), &plan.aims);
        self.key_splits = KeySplits::new(seed, plan.split_probability);
        self.call_log = Some(CallLog::default());
    }

    /// Returns the number of a call that begins; `None` if it is not logged.
    pub(crate) fn begin_call(
        &mut self,
        client: ClientId,
        label: &'static str,
    ) -> Option<CallNumber> {
        if self.is_internal(client) {
            return None;
        }
        let call = self
            .call_log
            .as_mut()?
            .begin(self.now, client, self.running.0, label);
        // A fault would only postpone the start of the application.
        if label != "connect" {
            self.on_moment(client, Moment::Call, None, label.as_bytes());
        }
        Some(call)
    }

    /// A call is about to send a request.
    pub(crate) fn on_call_request(&mut self, client: ClientId, call: CallNumber, rpc: &Rpc<'_>) {
        let Some(moment) = access::moment_of(rpc.command) else {
            return;
        };
        let now_ms = self.now_ms();
        if let Some(log) = &mut self.call_log {
            log.on_request(call, rpc.command, now_ms);
        }
        let keys = request_hook::keys(rpc.command);
        let first = keys.first().cloned().unwrap_or_default();
        // The bounds of a scan are no keys of the application.
        if !matches!(rpc.command, Command::Scan(_) | Command::RawScan(_)) {
            self.split_at_requested_keys(keys, describe::is_raw(rpc.command));
        }
        self.on_moment(client, moment, rpc.to.store_id().map(Node::Store), &first);
    }

    /// A node has executed a request, and is about to respond.
    pub(super) fn on_executed(
        &mut self,
        client: ClientId,
        node: Node,
        command: &Command,
        response: &Response,
    ) {
        let format = self.key_format();
        let now_ms = self.now_ms();
        let Some(log) = &mut self.call_log else {
            return;
        };
        // A commit continues if it is dropped, also before its first request.
        if let Command::Prewrite(prewrite) = command
            && !log.has_write_of(prewrite.start_version)
        {
            let call = log.begin(self.now, client, 0, "commit");
            log.on_request(call, command, now_ms);
            log.end(
                self.now,
                call,
                CallEnding::InBackground,
                self.recorder.timeline.as_mut(),
            );
        }
        let request = RequestRef {
            context: None,
            command,
        };
        let has_committed = match request.transaction() {
            Some(start_ts) => log.check_commit(self.now, start_ts, |primary| {
                by_key::commit_ts_of(&self.cluster, primary, start_ts).is_some()
            }),
            None if describe::raw_writes(command, response).is_empty() => false,
            None => {
                log.on_raw_write(self.now, client, command, format);
                true
            }
        };
        if has_committed && access::moment_of(command) == Some(Moment::Write) {
            let first = request_hook::keys(command).into_iter().next();
            self.on_moment(
                client,
                Moment::Committed,
                Some(node),
                &first.unwrap_or_default(),
            );
        }
    }

    /// Ends a call, unless it has ended.
    pub(crate) fn end_call(&mut self, call: CallNumber, ending: CallEnding) {
        let Some(log) = &mut self.call_log else {
            return;
        };
        let has_failed = ending.is_failure();
        let confirmed = log
            .written_key(call)
            .filter(|_| ending == CallEnding::Succeeded);
        let timeline = self.recorder.timeline.as_mut();
        let Some(client) = log.end(self.now, call, ending, timeline) else {
            return;
        };
        if has_failed {
            self.on_call_failed(client);
        } else if let Some(key) = confirmed {
            self.on_moment(client, Moment::Confirmed, None, &key);
        }
    }

    /// Logs a batch or an error that a change feed returns.
    pub(crate) fn on_feed_result(
        &mut self,
        client: ClientId,
        changes: &mut dyn Iterator<Item = (&Key, Option<&Value>)>,
        error: Option<&Error>,
    ) {
        let format = self.key_format();
        let mut rows = changes.map(|(key, value)| access::of_change(key, value, format));
        let Some(log) = &mut self.call_log else {
            return;
        };
        let call = log.begin(self.now, client, self.running.0, "feed");
        log.add_rows(call, &mut rows);
        let ending = error.map_or(CallEnding::Succeeded, |it| CallEnding::Failed(it.clone()));
        log.end(self.now, call, ending, self.recorder.timeline.as_mut());
    }

    /// Ends the running calls of a client whose process has crashed.
    pub(super) fn interrupt_calls(&mut self, client: ClientId) {
        let calls = self
            .call_log
            .as_ref()
            .map(|log| log.running_calls(Some(client)));
        for call in calls.unwrap_or_default() {
            self.end_call(call, CallEnding::Interrupted);
        }
    }

    /// Describes a write of the application that may have lost an update, if there is one.
    pub(crate) fn possible_lost_update(&self) -> Option<String> {
        let history = self.client_history.recorder.lock();
        let mut transactions = history.transactions.iter();
        let has_locks = transactions.any(|txn| !txn.for_update.is_empty());
        let truth = has_locks.then(|| self.ground_truth())?;
        let key = overwritten_key(&history, &truth, &self.client_history.read_with_lock)?;
        Some(format!(
            "a pessimistic transaction has read {} without a lock, and has then overwritten a \
             newer value. If its write depends on that read, read with `get_for_update`.",
            self.key_format().show(key)
        ))
    }

    /// Writes a line to the event log, which a report also shows between the calls.
    pub(crate) fn note(&mut self, text: String) {
        self.log(|| text.clone());
        if let Some(log) = &mut self.call_log {
            log.note(self.now, text);
        }
    }

    pub(crate) fn key_format(&self) -> KeyFormat {
        KeyFormat {
            has_keyspaces: self.cluster.config().api_version == ApiVersion::V2,
        }
    }
}
