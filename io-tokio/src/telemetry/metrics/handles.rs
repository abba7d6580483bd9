//! Reuses the handle of a series, so that a frequent update needs no lookup in the recorder.
//!
//! A handle does not show whether a new lookup would still return it. So it is reused only under
//! three conditions:
//!
//! | condition | reason |
//! |---|---|
//! | it is of the global recorder, and that is the current one | a local recorder may have replaced another at the same address |
//! | the update is in a task of the driver and in no span, or `metrics.reuse_handles` is on | a recorder may take labels from the application's task or span, as `metrics-tracing-context` does |
//! | the lookup is recent | the recorder may have removed the series as idle |

use std::time::{Duration, Instant};

use metrics::{Counter, Histogram, Recorder};

use super::global_recorder::RecorderId;
use crate::config::MetricsConfig;
use crate::runtime::{tasks, thread_end};

/// The handle of one series on one thread. A series uses only the field of its type.
#[derive(Default)]
pub(super) struct Handles {
    pub(super) counter: CachedHandle<Counter>,
    pub(super) histogram: CachedHandle<Histogram>,
}

/// The result of the last lookup of a series.
pub(super) struct CachedHandle<H>(Option<Lookup<H>>);

struct Lookup<H> {
    handle: H,
    recorder: RecorderId,
    /// On the system's clock, which recorders use even while tokio's is paused.
    expires_at: Instant,
}

impl Drop for Handles {
    /// This runs the recorder's code when a thread ends, where a panic would abort the process.
    fn drop(&mut self) {
        thread_end::catch(|| {
            self.counter = CachedHandle::default();
            self.histogram = CachedHandle::default();
        });
    }
}

impl<H> Default for CachedHandle<H> {
    fn default() -> Self {
        CachedHandle(None)
    }
}

impl<H> CachedHandle<H> {
    /// Calls `update` with a handle of the current recorder, which `register` looks up if needed.
    pub(super) fn with(
        &mut self,
        config: &MetricsConfig,
        register: impl FnOnce(&dyn Recorder) -> H,
        update: impl FnOnce(&H),
    ) {
        metrics::with_recorder(|recorder| {
            let id = RecorderId::of(recorder);
            if !id.is_global() || (!config.reuse_handles && may_have_context()) {
                return update(&register(recorder));
            }
            let now = Instant::now();
            let lookup = match &mut self.0 {
                Some(lookup) if lookup.recorder == id && now < lookup.expires_at => lookup,
                stale => stale.insert(Lookup {
                    handle: register(recorder),
                    recorder: id,
                    expires_at: now + HANDLE_LIFETIME,
                }),
            };
            update(&lookup.handle);
        });
    }
}

/// Whether the recorder may see a task or a span of the application.
#[inline]
fn may_have_context() -> bool {
    // An ending thread may have lost the subscriber's thread-locals.
    !tasks::is_in_driver_task() || thread_end::is_ending() || is_in_span()
}

#[cfg(feature = "tracing")]
fn is_in_span() -> bool {
    use tracing::level_filters::LevelFilter;
    LevelFilter::current() != LevelFilter::OFF
        && tracing::dispatcher::get_default(|it| it.current_span().id().is_some())
}

/// Without the feature `tracing`, the tasks of the driver enter no span.
#[cfg(not(feature = "tracing"))]
fn is_in_span() -> bool {
    false
}

/// The time for which a handle is reused. A recorder that removes a series although it is in use
/// loses the updates until the next lookup.
const HANDLE_LIFETIME: Duration = Duration::from_millis(10);
