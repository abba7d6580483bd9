//! Makes calls of the client for the workloads: records which methods a run has called and which
//! options it has set, and checks the duration, the error and the metrics of each call.
//!
//! In runs with that fault, any call may be paused (`sim::unpolled`).
//!
//! The macros take the recorded name from the call itself, so the two can't differ.
//!
//! `Unsupported` passes only for a call and a server in the table of `refusals`. If a client has
//! metrics, each failed call must count once. In half of the runs of `admin` and `combined`,
//! clients have drawn options and metrics.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tikv_core::driver::Instant;
use tikv_core::error::Undetermined;
use tikv_core::{Error, ErrorKind, Result};

use super::errors::{Called, Given};
use super::reasons::FailedCall;
use super::refusals::{self, Servers};
use crate::check::Violation;
use crate::cluster::version::Feature;
use crate::sim::runtime::driver::FAILURES_ON_THREAD;
use crate::sim::state::faults::etcd;
use crate::sim::{ClientId, CoveragePoint, Fault, Sim, SimDriver};

/// Awaits `receiver.method(..)`, which returns a `Result`, for a [`Caller`]. Options of a builder
/// may follow.
macro_rules! call {
    ($caller:expr, $receiver:ident.$method:ident($($argument:tt)*) $($options:tt)*) => {
        $caller.call(
            (std::any::type_name_of_val(&$receiver), stringify!($method)),
            $receiver.$method($($argument)*) $($options)*,
        )
    };
    ($caller:expr, $receiver:ident::$method:ident($($argument:tt)*)) => {
        $caller.call(
            (std::any::type_name::<$receiver>(), stringify!($method)),
            $receiver::$method($($argument)*),
        )
    };
}

/// Records and evaluates `receiver.method(..)` if that is no future of a `Result`: a scan, for
/// example.
macro_rules! start {
    ($sim:expr, $receiver:ident.$method:ident($($argument:tt)*) $($options:tt)*) => {{
        $sim.note_call((std::any::type_name_of_val(&$receiver), stringify!($method)));
        $receiver.$method($($argument)*) $($options)*
    }};
}

/// Records and evaluates `receiver.option(..)`. More options of the same type may follow.
macro_rules! set {
    ($sim:expr, $receiver:ident $(.$option:ident($($argument:tt)*))+) => {{
        $( $sim.note_call((std::any::type_name_of_val(&$receiver), stringify!($option))); )+
        $receiver $(.$option($($argument)*))+
    }};
}

pub(super) use {call, set, start};

/// The type and the name of a method.
pub(super) type Method = (&'static str, &'static str);

/// The caller of a client's methods, with the timeout that it has set on the client.
#[derive(Clone)]
pub(super) struct Caller {
    sim: Sim,
    timeout: Option<(ClientId, Duration)>,
    /// The failed calls in the metrics of the client, if it has any.
    failures: Option<Arc<AtomicU64>>,
    given: Given,
    has_retries: bool,
    retry_timeout: Option<Duration>,
    /// The limit of `with_auto_settle`.
    settle_limit: Duration,
}

impl Caller {
    pub(super) fn new(sim: &Sim, driver: &SimDriver, timeout: Option<Duration>) -> Self {
        Caller {
            timeout: timeout.map(|timeout| (driver.client_id(), timeout)),
            failures: driver.failures(),
            ..Caller::without_timeout(sim)
        }
    }

    pub(super) fn without_timeout(sim: &Sim) -> Self {
        Caller {
            sim: sim.clone(),
            timeout: None,
            failures: None,
            given: Given::Nothing,
            has_retries: true,
            retry_timeout: None,
            settle_limit: Duration::ZERO,
        }
    }

    /// Returns the caller of calls with an option that changes their documented errors.
    pub(super) fn given(&self, given: impl Into<Given>) -> Self {
        Caller {
            given: given.into(),
            ..self.clone()
        }
    }

    /// Returns the caller of a client with this value of `with_retries`.
    pub(super) fn with_retries(self, has_retries: bool) -> Self {
        Caller {
            has_retries,
            ..self
        }
    }

    /// Returns the caller of a client with this value of `with_retry_timeout`.
    pub(super) fn with_retry_timeout(self, limit: Duration) -> Self {
        Caller {
            retry_timeout: Some(limit),
            ..self
        }
    }

    /// Returns the caller of a client with this value of `with_auto_settle`.
    pub(super) fn with_auto_settle(self, settle_limit: Duration) -> Self {
        Caller {
            settle_limit,
            ..self
        }
    }

    pub(super) fn timeout(&self) -> Option<Duration> {
        self.timeout.map(|(_, timeout)| timeout)
    }

    /// Use [`call!`]. Only a call that succeeds is recorded.
    pub(super) fn call<T, C: IntoFuture<Output = Result<T>>>(
        &self,
        method: Method,
        call: C,
    ) -> impl Future<Output = Result<T>> {
        // Boxed, so that the futures of the workloads stay small.
        let mut call = Box::pin(call.into_future());
        async move {
            let (began, called) = (self.sim.now(), Called::new(method, self.given));
            let servers = refusals::may_be_refused(called).then(|| servers(&self.sim));
            let mut counted = 0;
            // What this thread counts during a poll belongs to this call.
            let mut counting = poll_fn(|cx| {
                let before = self.failures();
                let polled = call.as_mut().poll(cx);
                counted += self.failures() - before;
                polled
            });
            let before_pause = match self.sim.draw_pause() {
                Some(pause) => self.sim.pause(pause, &mut counting).await,
                None => None,
            };
            let result = match before_pause {
                Some(result) => result,
                None => counting.await,
            };
            // The limit for settling begins when the call notices its timeout, which a pause delays.
            if let Some((client, timeout)) = self.timeout
                && (self.settle_limit.is_zero() || !self.sim.may_pause())
            {
                let longest = timeout + self.settle_limit;
                self.sim.check_timeout(client, method.1, began, longest);
            }
            match &result {
                Ok(_) => {
                    self.sim.note_call(method);
                    self.count_settled(began);
                }
                Err(error) => self.check_error(called, began, error, servers),
            }
            self.check_count(called, result.as_ref().err(), counted);
            result
        }
    }

    fn failures(&self) -> u64 {
        match &self.failures {
            None => 0,
            // Other threads use the same client.
            Some(_) if self.sim.on_real_cluster().is_some() => FAILURES_ON_THREAD.get(),
            Some(failures) => failures.load(Ordering::Relaxed),
        }
    }

    fn check_error(&self, call: Called, began: Instant, error: &Error, servers: Option<Servers>) {
        let real = self.sim.on_real_cluster();
        if let (
            Error::SnapshotTooOld {
                start_ts,
                safe_point,
            },
            Some(real),
        ) = (error, &real)
        {
            real.on_too_old(*start_ts.max(safe_point));
            self.sim.count("calls below the safe point");
        }
        let rule = match error {
            Error::Unsupported(lack) => {
                if servers.is_some_and(|it| refusals::is_documented(call, lack.feature, it)) {
                    return self.sim.hit(CoveragePoint::FeatureRefused);
                }
                "supported feature refused"
            }
            Error::Undetermined(commit) if !self.may_stay_undetermined(commit, began) => {
                "commit left undetermined"
            }
            Error::Undetermined(commit) if call.commits() => match commit.token() {
                Some(token) => {
                    return self
                        .sim
                        .settlements()
                        .tokens
                        .push((commit.start_ts, token.clone()));
                }
                None => "undetermined commit without a token",
            },
            _ if is_passing_but_final(error) => "passing fault reported as final",
            // The simulator injects such errors, but all faults of a real cluster are temporary.
            _ if real.is_some() && error.kind() == ErrorKind::Server && !error.is_temporary() => {
                "permanent error of a server"
            }
            _ if call.may_fail_with(error) => {
                let failed = FailedCall {
                    sim: &self.sim,
                    called: call,
                    began,
                    timeout: self.timeout(),
                    retry_timeout: self.retry_timeout,
                    has_retries: self.has_retries,
                };
                let Some(rule) = failed.violated_rule(error) else {
                    return;
                };
                rule
            }
            _ => "unexpected error",
        };
        let detail = format!("`{}::{}` failed: {error}", call.receiver, call.name);
        self.sim.report(Violation::new(rule, detail));
    }

    /// Counts a call that has succeeded after its timeout, which only one that settles can do.
    fn count_settled(&self, began: Instant) {
        let is_late = |timeout| self.sim.now() > began + timeout;
        if !self.settle_limit.is_zero() && self.timeout().is_some_and(is_late) {
            self.sim.count("calls confirmed after their timeout");
        }
    }

    /// Whether a call that `began` then has a documented reason not to have settled its commit.
    fn may_stay_undetermined(&self, commit: &Undetermined, began: Instant) -> bool {
        match commit.cause {
            _ if self.settle_limit.is_zero() => true,
            Error::DeadlineExceeded(_) => self.sim.now() >= began + self.settle_limit,
            Error::SnapshotTooOld { safe_point, .. } => safe_point >= commit.start_ts,
            Error::Closed => self
                .sim
                .config()
                .faults
                .faults()
                .contains(Fault::ClientCrash),
            _ => false,
        }
    }

    fn check_count(&self, call: Called, error: Option<&Error>, counted: u64) {
        if self.failures.is_some() && !call.counted_failures(error.is_some()).contains(&counted) {
            let (receiver, name) = (call.receiver, call.name);
            let result = error.map_or("success".to_owned(), Error::to_string);
            let detail = format!("`{receiver}::{name}` counts as {counted} failures: {result}");
            self.sim.report(Violation::new("call miscounted", detail));
        }
    }
}

/// Whether an error tells its caller to give up because of a failure of etcd or a rate limit.
fn is_passing_but_final(error: &Error) -> bool {
    let mut causes = etcd::CAUSES
        .iter()
        .chain(&["rate limit", "Too Many Requests"]);
    !error.is_temporary() && !error.is_undetermined() && {
        let text = error.to_string();
        causes.any(|cause| text.contains(cause))
    }
}

/// The present versions of the servers.
pub(super) fn servers(sim: &Sim) -> Servers {
    Servers {
        oldest_store: sim.oldest_store_version(),
        is_pd_master: sim.with_cluster(|cluster, _| {
            let mut members = 0..cluster.pd().members().len();
            members.all(|member| cluster.pd().member_has(member, Feature::GcStates))
        }),
        may_restrict_metadata: sim.newest_pd_version().has(Feature::RestrictedMetadata),
    }
}
