//! The limit of requests in flight for a call that spans regions.
//!
//! Batches, requests over ranges, range tasks, splits, GC and the resolution of locks all use it.
//! Calls that send one request to each store, or only to PD, are within any limit and need no rule.

use crate::base::{ProtocolConfig, Result, Why};
use crate::call::Call;
use crate::routing::store::StoreEntry;
use crate::task::until;

/// Returns the limit of requests in flight for a call that wants `wanted` at once.
///
/// All its regions may be on one store. A call that exceeded `stores.max_in_flight` by itself would
/// fail at the same point on every attempt.
pub(crate) fn concurrency(config: &ProtocolConfig, wanted: usize) -> usize {
    let limit = config.stores.max_in_flight;
    wanted.clamp(1, limit.map_or(usize::MAX, |limit| limit.get() as usize))
}

/// Waits until change feeds may send another request to a store, if stores have a limit. The slot
/// is for one attempt, so a request to an unavailable region does not keep the slot during its
/// backoffs. The slot is boxed, since it would otherwise enlarge the future of every request.
pub(super) async fn feed_slot<'s>(
    call: &Call<'_>,
    store: &'s StoreEntry,
) -> Result<Option<Box<impl Sized + use<'s>>>> {
    let Some(limit) = call.config().stores.max_in_flight else {
        return Ok(None);
    };
    let slot = Box::new(store.feed_slots(limit).enter(1));
    // The wait is bounded, because the region may get another leader while this store hangs.
    let deadline = call.request_deadline(call.now(), call.config().requests.timeout)?;
    until(call.io(), Some(deadline), Why::Response, slot.wait()).await?;
    Ok(Some(slot))
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU32;

    use super::*;

    #[test]
    fn a_call_stays_within_the_limit_of_a_store_and_makes_progress() {
        // A limit of zero stands for none.
        for (wanted, limit, expected) in [
            (16, 0, 16),
            (usize::MAX, 0, usize::MAX),
            (16, 17, 16),
            (16, 16, 16),
            (16, 8, 8),
            (16, 1, 1),
            (0, 8, 1),
            (0, 0, 1),
        ] {
            let mut config = ProtocolConfig::default();
            config.stores.max_in_flight = NonZeroU32::new(limit);
            assert_eq!(concurrency(&config, wanted), expected, "{wanted} {limit}");
        }
    }
}
