//! Batches region lookups. One request to PD is in flight at a time: a single lookup is sent at
//! once, and those that arrive meanwhile are sent together after it.
//!
//! This file assigns lookups to requests, and parts of a response to lookups. Nothing here sends or
//! waits.
//!
//! A batch is a `BatchScanRegions` with a range for each key. PD's own request for batches,
//! `QueryRegion`, crashes a member that is starting.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use tikv_proto::metapb;
use tikv_proto::pdpb::{self, BatchScanRegionsRequest};

use crate::base::{Mutex, Result};
use crate::task::Flight;

/// A region from PD, with its bounds in PD's encoding.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct PdRegion {
    pub(crate) region: metapb::Region,
    pub(crate) leader: Option<metapb::Peer>,
    pub(crate) down: Vec<metapb::Peer>,
    pub(crate) pending: Vec<metapb::Peer>,
    pub(crate) buckets: Option<metapb::Buckets>,
}

impl PdRegion {
    /// `None` if the message has no region.
    pub(super) fn new(found: pdpb::Region) -> Option<Self> {
        let down = found.down_peers.into_iter();
        Some(PdRegion {
            region: *found.region?,
            leader: found.leader.filter(|leader| leader.id != 0),
            down: down.filter_map(|stats| stats.peer).collect(),
            pending: found.pending_peers,
            buckets: found.buckets.map(|buckets| *buckets),
        })
    }
}

/// A lookup of the region that holds a key.
#[derive(Clone, Debug)]
pub(super) struct Query {
    /// In PD's encoding.
    pub(super) key: Bytes,
    pub(super) with_buckets: bool,
}

impl Query {
    /// The region that holds `key`, without its buckets.
    pub(super) fn holding(key: impl Into<Bytes>) -> Self {
        Query {
            key: key.into(),
            with_buckets: false,
        }
    }
}

/// The lookups of one client.
#[derive(Default)]
pub(super) struct Queries {
    last: Mutex<Weak<LookupBatch>>,
}

/// Lookups that share a request.
pub(super) struct LookupBatch {
    /// The response to the previous request, which this one waits for.
    pub(super) before: Option<BatchResponse>,
    /// `None` once it is sent.
    queries: Mutex<Option<Vec<Query>>>,
    pub(super) response: BatchResponse,
}

type BatchResponse = Arc<Flight<Result<Arc<[pdpb::Region]>>>>;

/// The batch to which a lookup was added.
pub(super) struct JoinedBatch {
    pub(super) batch: Arc<LookupBatch>,
    /// Whether the lookup is the first of the batch. Its caller must then send the request.
    pub(super) is_new: bool,
}

impl Queries {
    /// Adds a lookup to the request that is not sent yet, or to a new one.
    pub(super) fn add(&self, query: Query) -> JoinedBatch {
        let mut last = self.last.lock();
        let before = last.upgrade();
        if let Some(batch) = &before
            && let Some(queries) = &mut *batch.queries.lock()
            && queries.len() < BATCH_MAX
        {
            queries.push(query);
            return JoinedBatch {
                batch: batch.clone(),
                is_new: false,
            };
        }

        let batch = Arc::new(LookupBatch {
            before: before.map(|before| before.response.clone()),
            queries: Mutex::new(Some(vec![query])),
            response: Arc::default(),
        });
        *last = Arc::downgrade(&batch);
        JoinedBatch {
            batch,
            is_new: true,
        }
    }
}

impl LookupBatch {
    /// Closes the batch to further lookups, and returns its request.
    pub(super) fn take(&self) -> BatchScanRegionsRequest {
        let queries = self.queries.lock().take().unwrap_or_default();
        let need_buckets = queries.iter().any(|query| query.with_buckets);
        scan_of_keys(
            queries.into_iter().map(|query| query.key).collect(),
            need_buckets,
        )
    }
}

/// The request for the regions of these keys. It needs no limit: a key has one region at most.
pub(super) fn scan_of_keys(mut keys: Vec<Bytes>, need_buckets: bool) -> BatchScanRegionsRequest {
    // PD refuses ranges that overlap or are out of order.
    keys.sort_unstable();
    keys.dedup();
    let range = |start_key: Bytes| pdpb::KeyRange {
        end_key: [&start_key[..], &[0]].concat().into(),
        start_key,
    };
    BatchScanRegionsRequest {
        ranges: keys.into_iter().map(range).collect(),
        need_buckets,
        ..Default::default()
    }
}

/// The region of `key` in a response, which is sorted and lacks the regions that PD does not know.
pub(super) fn region_holding<'a>(
    regions: &'a [pdpb::Region],
    key: &Bytes,
) -> Option<&'a pdpb::Region> {
    let after =
        regions.partition_point(|it| it.region.as_ref().is_none_or(|it| it.start_key <= key));
    let found = regions[..after].last()?;
    let metapb::Region {
        start_key, end_key, ..
    } = &**found.region.as_ref()?;
    let ends_after_key = end_key.is_empty() || key < end_key;
    (start_key <= key && ends_after_key).then_some(found)
}

/// A key just below `bound`, so close that a region rarely begins between the two. An empty bound
/// is the end of all keys.
pub(super) fn key_below(bound: &[u8]) -> Bytes {
    const HIGH: &[u8] = &[0xFF; 64];
    match bound {
        [] => Bytes::from_static(HIGH),
        [head @ .., 0] => Bytes::copy_from_slice(head),
        [head @ .., last] => [head, &[last - 1], HIGH].concat().into(),
    }
}

/// The most lookups in one request (PD Go client: `defaultMaxRouterRequestBatchSize`).
const BATCH_MAX: usize = 10_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lookups_share_the_request_that_is_not_sent_yet() {
        let queries = Queries::default();
        let JoinedBatch {
            batch: first,
            is_new,
        } = queries.add(Query::holding("a"));
        assert!(is_new && first.before.is_none());
        assert_eq!(first.take().ranges.len(), 1);
        // The first one is in flight.
        let JoinedBatch {
            batch: second,
            is_new,
        } = queries.add(Query::holding("d"));
        assert!(is_new && Arc::ptr_eq(second.before.as_ref().unwrap(), &first.response));
        for key in ["d\0", "", "d"] {
            let JoinedBatch { batch, is_new } = queries.add(Query::holding(key));
            assert!(Arc::ptr_eq(&batch, &second) && !is_new);
        }
        let ranges = second.take().ranges.into_iter();
        let bounds = Vec::from_iter(ranges.flat_map(|it| [it.start_key, it.end_key]));
        assert_eq!(bounds, ["", "\0", "d", "d\0", "d\0", "d\0\0"]);
        // A new batch does not wait for batches without waiters.
        drop((first, second));
        assert!(queries.add(Query::holding("f")).batch.before.is_none());
    }

    #[test]
    fn buckets_are_requested_if_a_lookup_needs_them() {
        let queries = Queries::default();
        for (needs, expected) in [(vec![false; 3], false), (vec![false, true, false], true)] {
            let mut batches = needs.iter().map(|with_buckets| {
                let key = "a".into();
                let with_buckets = *with_buckets;
                queries.add(Query { key, with_buckets }).batch
            });
            let batch = batches.next().unwrap();
            assert!(batches.all(|other| Arc::ptr_eq(&batch, &other)));
            assert_eq!(batch.take().need_buckets, expected);
        }
    }

    #[test]
    fn a_lookup_starts_a_new_batch_if_the_last_is_full() {
        let queries = Queries::default();
        let full = queries.add(Query::holding("a")).batch;
        (1..BATCH_MAX).for_each(|_| assert!(!queries.add(Query::holding("a")).is_new));
        let JoinedBatch {
            batch: next,
            is_new,
        } = queries.add(Query::holding("a"));
        assert!(is_new && Arc::ptr_eq(next.before.as_ref().unwrap(), &full.response));
    }

    #[test]
    fn each_lookup_finds_its_own_region() {
        let regions = [("b", "d"), ("d", "e"), ("g", "")].map(|(start, end)| pdpb::Region {
            region: Some(Box::new(metapb::Region {
                start_key: start.into(),
                end_key: end.into(),
                ..Default::default()
            })),
            ..Default::default()
        });
        for (key, index) in [
            ("a", None),
            ("b", Some(0)),
            ("c", Some(0)),
            ("d", Some(1)),
            ("e", None),
            ("z", Some(2)),
        ] {
            let expected = index.map(|index: usize| &regions[index]);
            assert_eq!(region_holding(&regions, &key.into()), expected, "{key}");
        }
    }

    #[test]
    fn the_key_below_a_bound_is_close_to_it() {
        assert_eq!(key_below(b"\0"), "");
        assert_eq!(key_below(b"a\0"), "a");
        assert!(key_below(b"ab").starts_with(b"aa\xFF\xFF"));
        assert!(key_below(b"").starts_with(b"\xFF\xFF"));
    }
}
