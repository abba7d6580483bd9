//! The driver of a workload's client. It counts forwarded requests, and the use of threads.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use tikv::driver::TokioDriver;
use tikv_core::driver::{Action, Measure};
use tikv_tests::kit::Wrapper;

use crate::tally::SharedTally;

const THROUGH_STORE: &str = "responses through another store";
const THROUGH_MEMBER: &str = "requests through another PD member";
pub(crate) const FORWARDED: [&str; 2] = [THROUGH_STORE, THROUGH_MEMBER];
pub(crate) const PARALLEL: &str = "parallel requests of one client";

/// Wraps a driver, which adds the number of its requests to `requests`. The responses to forwarded
/// requests are counted only if it has metrics.
pub(crate) fn counting(
    inner: TokioDriver,
    tally: &SharedTally,
    requests: Arc<AtomicUsize>,
) -> Wrapper {
    let (tally, response_tally) = (tally.clone(), tally.clone());
    let threads_in_start = AtomicUsize::new(0);
    Wrapper::new(Arc::new(inner))
        .on_start(move |inner, action, reply| {
            let is_forwarded_to_pd = match &action {
                Action::Sleep { .. } => return inner.start(action, reply),
                Action::Send(rpc) => rpc.via.is_some() && rpc.to.store_id().is_none(),
                other => matches!(other, Action::ForwardedTimestamp { .. }),
            };
            if is_forwarded_to_pd {
                tally.lock().add(THROUGH_MEMBER, 1);
            }
            requests.fetch_add(1, SeqCst);
            let others = threads_in_start.fetch_add(1, SeqCst);
            let ticket = inner.start(action, reply);
            threads_in_start.fetch_sub(1, SeqCst);
            if others > 0 {
                tally.lock().add(PARALLEL, 1);
            }
            ticket
        })
        .on_measure(move |measure| {
            if let Measure::Request(ended) = measure
            // PD counts as store 0.
            && ended.via.is_some_and(|store| store != 0)
            && ended.response.is_some_and(|it| it.region_error.is_none())
            {
                response_tally.lock().add(THROUGH_STORE, 1);
            }
        })
}
