//! Reuses the handle of a series, so that a frequent update needs no lookup in the recorder.
//!
//! A handle does not show whether a new lookup would still return it. So it is reused only under
//! three conditions:
//!
//! | condition | reason |
//! |---|---|
//! | it is of the global recorder, and that is the current one | a local recorder can't be told from its successor at the same address |
//! | the current span is the same | a recorder may add labels from it, as `metrics-tracing-context` does |
//! | the lookup is recent | the recorder may have removed the series as idle |

use std::time::{Duration, Instant};

use metrics::{Counter, Histogram, Recorder};
use tracing::level_filters::LevelFilter;
use tracing::span::Id;

use super::global_recorder::RecorderId;
use crate::runtime::thread_end;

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
    span: Option<Id>,
    /// On the system's clock, which recorders use even while tokio's is paused.
    expires_at: Instant,
}

impl Drop for Handles {
    /// This runs the recorder's code when a thread ends, where a panic would abort the process.
    fn drop(&mut self) {
        thread_end::catch(|| (self.counter.0, self.histogram.0) = (None, None));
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
        register: impl FnOnce(&dyn Recorder) -> H,
        update: impl FnOnce(&H),
    ) {
        metrics::with_recorder(|recorder| {
            let id = RecorderId::of(recorder);
            // An ending thread may have lost the subscriber's thread-locals.
            if !id.is_global() || thread_end::is_ending() {
                return update(&register(recorder));
            }
            let (span, now) = (current_span(), Instant::now());
            let is_valid =
                |it: &Lookup<H>| it.recorder == id && it.span == span && now < it.expires_at;
            let lookup = match &mut self.0 {
                Some(lookup) if is_valid(lookup) => lookup,
                stale => stale.insert(Lookup {
                    handle: register(recorder),
                    recorder: id,
                    span,
                    expires_at: now + HANDLE_LIFETIME,
                }),
            };
            update(&lookup.handle);
        });
    }
}

#[inline]
fn current_span() -> Option<Id> {
    if LevelFilter::current() == LevelFilter::OFF {
        return None;
    }
    tracing::dispatcher::get_default(|subscriber| subscriber.current_span().id().cloned())
}

/// The time for which a handle is reused. A recorder that removes a series within this time after
/// an update, which no usable idle timeout does, loses the updates until the next lookup.
const HANDLE_LIFETIME: Duration = Duration::from_millis(10);
