//! Look-ups of regions that share a request to PD. One request is under way at a time: a single look-up goes
//! out at once, and those that come meanwhile go out together after it.
//!
//! Which look-ups are in which request, and which part of a response is whose, is decided here. Nothing here
//! sends or waits. (PD Go client: `clients/router`)

use std::sync::{Arc, Weak};

use bytes::Bytes;
use tikv_proto::pdpb::{QueryRegionRequest, QueryRegionResponse};

use super::PdRegion;
use crate::base::error::{Error, Result};
use crate::base::sync::Mutex;
use crate::task::singleflight::Flight;

/// Which region is looked up, by a key as PD has it.
#[derive(Clone, Debug)]
pub(super) enum Query {
    /// The one that holds the key.
    Holding { key: Bytes, with_buckets: bool },
    /// The one before that.
    Before(Bytes),
    /// The one with this id.
    Id(u64),
}

/// The look-ups of one client.
#[derive(Default)]
pub(super) struct Queries {
    last: Mutex<Weak<LookupBatch>>,
}

/// Look-ups that share a request.
pub(super) struct LookupBatch {
    /// The response to the request before, which is to be waited for.
    pub(super) before: Option<BatchResponse>,
    /// `None` once it is sent.
    request: Mutex<Option<QueryRegionRequest>>,
    pub(super) answer: BatchResponse,
}

type BatchResponse = Arc<Flight<Result<Arc<QueryRegionResponse>>>>;

/// Where a response says which region was found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ResponseIndex {
    Key(usize),
    PrevKey(usize),
    Id(u64),
}

impl Queries {
    /// Adds a look-up to the request that is not sent yet, or to a new one. The caller has to send a new one,
    /// for which the last value is `true`.
    pub(super) fn add(&self, query: Query) -> (Arc<LookupBatch>, ResponseIndex, bool) {
        let mut last = self.last.lock();
        let before = last.upgrade();
        if let Some(batch) = &before
            && let Some(request) = &mut *batch.request.lock()
            && request.keys.len() + request.prev_keys.len() + request.ids.len() < BATCH_MAX
        {
            return (batch.clone(), put(request, query), false);
        }
        let mut request = QueryRegionRequest::default();
        let place = put(&mut request, query);
        let batch = Arc::new(LookupBatch {
            before: before.map(|before| before.answer.clone()),
            request: Mutex::new(Some(request)),
            answer: Arc::default(),
        });
        *last = Arc::downgrade(&batch);
        (batch, place, true)
    }
}

impl LookupBatch {
    /// The request, which takes no more look-ups.
    pub(super) fn take(&self) -> QueryRegionRequest {
        self.request.lock().take().unwrap_or_default()
    }
}

fn put(request: &mut QueryRegionRequest, query: Query) -> ResponseIndex {
    match query {
        Query::Holding { key, with_buckets } => {
            request.need_buckets |= with_buckets;
            request.keys.push(key);
            ResponseIndex::Key(request.keys.len() - 1)
        }
        Query::Before(key) => {
            request.prev_keys.push(key);
            ResponseIndex::PrevKey(request.prev_keys.len() - 1)
        }
        Query::Id(id) => {
            request.ids.push(id);
            ResponseIndex::Id(id)
        }
    }
}

impl ResponseIndex {
    /// The region that was found, if there was one.
    ///
    /// # Errors
    ///
    /// The response leaves the look-up out.
    pub(super) fn region(self, response: &QueryRegionResponse) -> Result<Option<PdRegion>> {
        let id = match self {
            ResponseIndex::Key(index) => response.key_id_map.get(index),
            ResponseIndex::PrevKey(index) => response.prev_key_id_map.get(index),
            ResponseIndex::Id(id) => return Ok(region_in(response, id)),
        };
        let id = id.ok_or_else(|| Error::protocol("PD left out a region that was asked for"))?;
        Ok(region_in(response, *id))
    }
}

/// The region with this id in a response.
fn region_in(response: &QueryRegionResponse, id: u64) -> Option<PdRegion> {
    let found = response.regions_by_id.get(&id)?.clone();

    PdRegion::new(found.region, found.leader, found.down_peers, found.buckets)
}

/// The most look-ups in one request (PD Go client: `defaultMaxRouterRequestBatchSize`).
const BATCH_MAX: usize = 10_000;

#[cfg(test)]
mod tests {
    use tikv_proto::{metapb, pdpb};

    use super::*;

    fn holding(key: &'static str) -> Query {
        Query::Holding {
            key: key.into(),
            with_buckets: false,
        }
    }

    #[test]
    fn look_ups_share_the_request_that_is_not_sent_yet() {
        let queries = Queries::default();
        let (first, place, is_new) = queries.add(holding("a"));
        assert!(is_new && first.before.is_none() && place == ResponseIndex::Key(0));
        assert_eq!(first.take().keys, ["a"]);
        // The first one is under way.
        let (second, place, is_new) = queries.add(holding("b"));
        assert!(is_new && place == ResponseIndex::Key(0));
        assert!(Arc::ptr_eq(second.before.as_ref().unwrap(), &first.answer));
        for (query, expected) in [
            (Query::Before("c".into()), ResponseIndex::PrevKey(0)),
            (holding("d"), ResponseIndex::Key(1)),
            (Query::Before("e".into()), ResponseIndex::PrevKey(1)),
        ] {
            let (batch, place, is_new) = queries.add(query);
            assert!(Arc::ptr_eq(&batch, &second) && !is_new && place == expected);
        }
        let request = second.take();
        assert_eq!(
            (request.keys, request.prev_keys),
            (vec!["b".into(), "d".into()], vec!["c".into(), "e".into()])
        );
        // Nobody waits for these any more.
        drop((first, second));
        assert!(queries.add(holding("f")).0.before.is_none());
    }

    #[test]
    fn buckets_are_asked_for_if_a_look_up_needs_them() {
        let queries = Queries::default();
        for (needs, expected) in [(vec![false; 3], false), (vec![false, true, false], true)] {
            let mut batches = needs.iter().map(|with_buckets| {
                let key = "a".into();
                let with_buckets = *with_buckets;
                queries.add(Query::Holding { key, with_buckets }).0
            });
            let batch = batches.next().unwrap();
            assert!(batches.all(|other| Arc::ptr_eq(&batch, &other)));
            assert_eq!(batch.take().need_buckets, expected);
        }
    }

    #[test]
    fn a_request_has_so_many_look_ups_at_most() {
        let queries = Queries::default();
        let (full, ..) = queries.add(holding("a"));
        (1..BATCH_MAX).for_each(|_| assert!(!queries.add(holding("a")).2));
        let (next, _, is_new) = queries.add(holding("a"));
        assert!(is_new && Arc::ptr_eq(next.before.as_ref().unwrap(), &full.answer));
    }

    #[test]
    fn each_look_up_finds_its_own_region() {
        let found = |id| {
            let region = metapb::Region {
                id,
                ..Default::default()
            };
            let found = pdpb::RegionResponse {
                region: Some(Box::new(region)),
                ..Default::default()
            };
            (id, found)
        };
        let response = QueryRegionResponse {
            key_id_map: vec![7, 0, 7, 9],
            prev_key_id_map: vec![8],
            regions_by_id: [found(7), found(8), (9, Default::default())].into(),
            ..Default::default()
        };
        for (place, id) in [
            (ResponseIndex::Key(0), Some(7)),
            (ResponseIndex::Key(1), None),
            (ResponseIndex::Key(2), Some(7)),
            (ResponseIndex::Key(3), None),
            (ResponseIndex::PrevKey(0), Some(8)),
        ] {
            let found = place.region(&response).unwrap();
            assert_eq!(found.map(|found| found.region.id), id, "{place:?}");
        }
        assert!(ResponseIndex::PrevKey(1).region(&response).is_err());
    }
}
