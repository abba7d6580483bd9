//! A change feed beside the callers. Its batches must equal the stored versions, which in turn are
//! compared with the calls. The workload `feed` tests the feed itself.

use std::sync::OnceLock;
use std::time::Duration;

use tikv_core::driver::Instant;
use tikv_core::{ChangeFeed, Error, KeyRange, Result, TransactionClient};

use crate::check::Violation;
use crate::check::feed::FeedRecord;
use crate::sim::{Fault, Sim};
use crate::workload::calls::{Caller, call};
use crate::workload::feed::{FIRST_WITH_FEEDS, new_timestamp};
use crate::workload::recorded_client::RecordedClient;

/// The time in which the feed passes the last commit, once the callers have ended.
const CATCH_UP_MAX: Duration = Duration::from_secs(900);
/// The longest wait for one batch.
const BATCH_WAIT: Duration = Duration::from_secs(20);

fn range() -> KeyRange {
    KeyRange::prefix("group/")
}

/// Prepares the run for a feed, before any client connects. Returns whether the stores have feeds.
pub(super) fn prepare(sim: &Sim) -> bool {
    sim.shared.lock().tso_streams.is_spaced = true;
    sim.shared.lock().feed_calls.are_expected = true;
    sim.oldest_store_version() >= FIRST_WITH_FEEDS
}

pub(super) async fn start(sim: &Sim, number: u32) -> Result<(ChangeFeed, TransactionClient)> {
    let client = RecordedClient::without_timeout(sim, number).client().await;
    Ok((client.watch(range()).old_values().await?, client))
}

/// Reads the feed, if the run has one, until it has passed the time at which the callers `ended`.
pub(super) async fn follow(
    sim: &Sim,
    started: Option<(ChangeFeed, TransactionClient)>,
    ended: &OnceLock<Instant>,
) -> Result<Option<FeedRecord>, Violation> {
    let Some((mut feed, _client)) = started else {
        return Ok(None);
    };
    let mut record = FeedRecord {
        name: "the feed".into(),
        range: range(),
        start: feed.checkpoint(),
        old_values: true,
        max_bytes: usize::MAX,
        batches: Vec::new(),
        too_large: None,
    };
    let has_gc = sim.config().faults.faults().contains(Fault::Gc);
    let (caller, mut last) = (Caller::without_timeout(sim), None);
    while last.is_none_or(|last| feed.checkpoint() <= last) {
        if let Some(ended) = ended.get() {
            let last = last.get_or_insert_with(|| new_timestamp(sim));
            if sim.now().since(*ended) > CATCH_UP_MAX {
                let detail = format!("it is at {}, and has to pass {last}", feed.checkpoint());
                return Err(Violation::new("feed not live after faults ended", detail));
            }
        }
        match sim.within(BATCH_WAIT, call!(caller, feed.try_next())).await {
            None => {}
            Some(Err(error)) if error.is_temporary() && !sim.is_fault_free() => {}
            // It has no barrier.
            Some(Err(Error::SnapshotTooOld { .. })) if has_gc => break,
            Some(next) => {
                let batch = next?.ok_or(Violation::new("feed ended", "its client is open"))?;
                record.batches.push(batch.into());
            }
        }
    }
    Ok(Some(record))
}
