//! The options that a client, snapshot or transaction passes to each of its calls.

use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use tikv_proto::kvrpcpb;

use super::first_response::StreamRest;
use super::observe::Observers;
use super::shared_deadline::SharedDeadline;
use super::source::RequestSource;
use crate::backoff::Recoveries;
use crate::base::{
    Counted, DeadlineExceeded, Error, Instant, LastCause, Priority, ProtocolConfig, Random, Why,
    earliest,
};
use crate::driver::Io;
use crate::replica::ReadOptions;
use crate::telemetry::stats::StatsReport;

/// The options shared by all calls of a client, snapshot or transaction.
///
/// A new option is a field here, or one of the request context, and its setter. A field that a
/// client can set also belongs in [`SharedOptions`].
#[derive(Clone, Debug)]
pub(crate) struct CallOptions {
    pub(crate) config: Arc<ProtocolConfig>,
    client: Arc<ClientState>,
    /// The timeout of each call.
    pub(crate) timeout: Option<Duration>,
    /// A deadline for all calls.
    pub(crate) until: Option<Instant>,
    /// Whether calls back off and retry, instead of failing.
    pub(crate) retries: bool,
    /// The time for which a request is retried, and a call waits for other work.
    pub(crate) retry_timeout: Option<Duration>,
    /// Whether `backoff_weight` was set for this handle.
    pub(crate) has_own_weight: bool,
    /// Whether a policy for almost full disks was set for this handle.
    pub(crate) has_disk_policy: bool,
    /// Whether calls fail at the lock of another transaction, instead of resolving it.
    pub(crate) fails_on_locks: bool,
    /// The limit of a writer's backoffs for the locks of live transactions.
    pub(crate) commit_lock_timeout: Option<Duration>,
    /// Whether locks are kept alive in the background.
    pub(crate) heartbeats: bool,
    /// Whether single-key writes may share a commit.
    pub(crate) group_commit: bool,
    /// The time for which a call settles its undetermined commit, if it does.
    pub(crate) auto_settle: Option<Duration>,
    /// Whether calls are steps of another call, which is the only one that metrics count.
    pub(crate) is_step: bool,
    /// Whether requests wait for the share of `stores.max_in_flight` that change feeds have.
    pub(crate) is_of_feed: bool,
    /// The deadline of the `transact` call that these calls are part of.
    pub(crate) transact: Option<Arc<SharedDeadline>>,
    /// Receives the cause of each backoff, for the calls that wait for a group commit.
    pub(crate) backoff_cause: Option<LastCause>,
    /// Options that only reads use.
    pub(crate) reads: ReadOptions,
    /// The request source of reads, whose label also names the target replica. Other requests have
    /// it in their context.
    pub(crate) source: Option<Arc<str>>,
    pub(super) priority: Priority,
    /// The resource group whose request units are used. It is in `context`, too.
    pub(crate) resource_group: Option<Arc<kvrpcpb::ResourceControlContext>>,
    /// The bytes that each coprocessor request is expected to read.
    pub(crate) predicted_read_bytes: u64,
    /// Receives the stream of a `CoprocessorStream` request to a region.
    pub(crate) stream_rest: Option<Arc<StreamRest>>,
    /// The interceptors and statistics, if any.
    pub(super) observers: Option<Arc<Observers>>,
    /// A part of each request's context, encoded.
    context: Bytes,
}

/// The state that all calls of a client share, whatever their options.
#[derive(Debug)]
struct ClientState {
    random: Random,
    recoveries: Recoveries,
}

/// The options of a client that must be equal for its calls to share requests.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct SharedOptions {
    /// The encoded context, with the priority, the source, the resource group and the policy for
    /// full disks.
    context: Bytes,
    backoff_weight: Option<NonZeroU32>,
    /// The address of the interceptors and statistics, which each running call keeps alive.
    observers: Option<usize>,
}

impl CallOptions {
    pub(crate) fn new(config: ProtocolConfig, seed: u64) -> Self {
        let mut context = kvrpcpb::Context::default();
        if config.requests.tidb_origin {
            context.request_origin = kvrpcpb::RequestOrigin::TiDb.into();
        }
        CallOptions {
            config: Arc::new(config),
            client: Arc::new(ClientState {
                random: Random::new(seed),
                recoveries: Recoveries::default(),
            }),
            timeout: None,
            until: None,
            retries: true,
            retry_timeout: None,
            has_own_weight: false,
            has_disk_policy: false,
            fails_on_locks: false,
            commit_lock_timeout: None,
            heartbeats: true,
            group_commit: false,
            auto_settle: None,
            is_step: false,
            is_of_feed: false,
            transact: None,
            backoff_cause: None,
            reads: ReadOptions::default(),
            source: None,
            priority: Priority::Normal,
            resource_group: None,
            predicted_read_bytes: 0,
            stream_rest: None,
            observers: None,
            context: context.encode_to_vec().into(),
        }
    }

    /// Whether the calls have interceptors, statistics or metrics.
    pub(crate) fn is_observed(&self) -> bool {
        self.observers.is_some()
    }

    /// The deadline of a call that begins at `now`.
    pub(crate) fn deadline(&self, now: Instant) -> Option<Instant> {
        let timeout_end = self.timeout.map(|timeout| now + timeout);
        let transact_end = self.transact.as_deref().and_then(SharedDeadline::get);
        let ends = timeout_end.into_iter().chain(self.until);
        ends.chain(transact_end).min()
    }

    /// Whether these are the options of a `transact` call whose deadline [has ended its
    /// attempt](SharedDeadline::has_expired).
    pub(crate) fn has_transact_expired(&self) -> bool {
        self.transact.as_ref().is_some_and(|it| it.has_expired())
    }

    /// Completes the error of a call. If the deadline of `transact` has ended the transaction, the
    /// error names that timeout, until `transact` has returned.
    #[cold]
    pub(crate) fn explain_end(&self, error: Error) -> Error {
        if error != Error::TransactionEnded || !self.has_transact_expired() {
            return error;
        }
        Error::DeadlineExceeded(Box::new(DeadlineExceeded::new(Why::Application, 0, None)))
    }

    /// The deadline of a wait for other work that a call begins now.
    pub(crate) fn wait_deadline(&self, io: &Io<'_>) -> Option<Instant> {
        let limit = self.retry_timeout.map(|limit| io.now() + limit);
        earliest(self.deadline(io.began()), limit)
    }

    /// The options for shared requests. `None` if the program has limited the retries of each call:
    /// the wait for a group could exceed that limit.
    pub(crate) fn for_sharing(&self) -> Option<SharedOptions> {
        (self.retries && self.retry_timeout.is_none()).then(|| SharedOptions {
            context: self.context.clone(),
            backoff_weight: self.has_own_weight.then_some(self.config.backoff_weight),
            observers: self.observers.as_ref().map(|it| Arc::as_ptr(it).addr()),
        })
    }

    /// Counts a call of the application as pending in its `transact` call, if there is one, until
    /// the returned guard is dropped.
    pub(crate) fn enter(&self) -> Option<Counted> {
        self.transact.as_ref().map(|it| it.pending.add(1))
    }

    pub(crate) fn set_priority(&mut self, priority: Priority) {
        self.priority = priority;
        self.set_context(|context| context.priority = priority.to_wire().into());
    }

    pub(crate) fn set_source(&mut self, source: &RequestSource) {
        let label = source.to_string();
        self.source = Some(label.as_str().into());
        self.set_context(|context| context.request_source = label);
    }

    /// A copy whose source is `default`, unless these options have one.
    pub(crate) fn or_source(&self, default: &str) -> Box<Self> {
        let mut options = Box::new(self.clone());
        if self.source.is_none() {
            options.set_source(&RequestSource::external(default));
        }
        options
    }

    /// A copy for one attempt, which does not back off and resolves no lock.
    pub(crate) fn for_one_attempt(&self) -> Self {
        CallOptions {
            retries: false,
            fails_on_locks: true,
            ..self.clone()
        }
    }

    /// A copy for settling a commit until `end`. No other limit of the call that has committed
    /// applies, and none of its read options.
    pub(crate) fn for_settling(&self, end: Instant) -> Self {
        let mut options = CallOptions {
            timeout: None,
            until: Some(end),
            transact: None,
            retries: true,
            retry_timeout: None,
            fails_on_locks: false,
            ..self.clone()
        };
        options.set_reads(|reads| *reads = ReadOptions::default());
        options
    }

    /// Changes the resource group; an empty name for none.
    pub(crate) fn set_resource_group(&mut self, name: String) {
        self.set_context(|context| {
            context.resource_control_context = Some(kvrpcpb::ResourceControlContext {
                resource_group_name: name,
                ..Default::default()
            });
        });
    }

    /// Changes the interceptors and statistics.
    pub(crate) fn set_observers(&mut self, change: impl FnOnce(&mut Observers)) {
        change(Arc::make_mut(self.observers.get_or_insert_default()));
    }

    /// Changes the caller's statistics, if it has any.
    pub(crate) fn update_stats(&self, change: impl FnOnce(&mut StatsReport)) {
        if let Some(stats) = self.observers.as_ref().and_then(|it| it.stats()) {
            stats.update(change);
        }
    }

    /// Changes the read options, of which some are fields of the context.
    pub(crate) fn set_reads(&mut self, change: impl FnOnce(&mut ReadOptions)) {
        change(&mut self.reads);
        let isolation_level = self.reads.isolation.to_wire().into();
        let task_id = self.reads.task_id;
        let skips_cache = self.reads.skips_cache;
        self.set_context(|context| {
            context.isolation_level = isolation_level;
            context.task_id = task_id;
            context.not_fill_cache = skips_cache;
        });
    }

    /// Changes the context of requests to stores.
    pub(crate) fn set_context(&mut self, change: impl FnOnce(&mut kvrpcpb::Context)) {
        // Cannot fail: only `new` and this function write these bytes, and both encode a context.
        let mut context = kvrpcpb::Context::decode(self.context.clone()).unwrap_or_default();
        change(&mut context);
        let control = context.resource_control_context.as_ref();
        let group = control.filter(|it| !it.resource_group_name.is_empty());
        self.resource_group = group.cloned().map(Arc::new);
        self.context = context.encode_to_vec().into();
    }

    pub(crate) fn context(&self) -> &Bytes {
        &self.context
    }

    pub(crate) fn random(&self) -> &Random {
        &self.client.random
    }

    pub(crate) fn recoveries(&self) -> &Recoveries {
        &self.client.recoveries
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_earlier_of_two_limits_is_the_deadline() {
        let mut call_options = CallOptions::new(ProtocolConfig::default(), 7);
        let now = Instant::from_millis(10);
        assert_eq!(call_options.deadline(now), None);
        call_options.timeout = Some(Duration::from_millis(5));
        assert_eq!(call_options.deadline(now), Some(Instant::from_millis(15)));
        call_options.until = Some(Instant::from_millis(12));
        assert_eq!(call_options.deadline(now), call_options.until);
    }

    #[test]
    fn setting_one_context_field_keeps_the_other_fields() {
        let mut call_options = CallOptions::new(ProtocolConfig::default(), 7);
        call_options.set_context(|context| context.not_fill_cache = true);
        call_options.set_context(|context| context.request_source = "test".into());
        let context = kvrpcpb::Context::decode(call_options.context().clone()).unwrap();
        assert!(context.not_fill_cache && context.request_source == "test");
    }
}
