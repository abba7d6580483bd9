//! Batches region lookups. One request to PD is in flight at a time: a single lookup is sent at
//! once, and those that arrive meanwhile are sent together after it.
//!
//! This file assigns lookups to requests, and parts of a response to lookups. Nothing here sends or
//! waits. (PD Go client: `clients/router`)

use std::sync::{Arc, Weak};

use bytes::Bytes;
use tikv_proto::metapb;
use tikv_proto::pdpb::{self, QueryRegionRequest, QueryRegionResponse};

use crate::base::{Error, Mutex, Result};
use crate::task::Flight;

/// A region from PD, with its bounds in PD's encoding.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct PdRegion {
    pub(crate) region: metapb::Region,
    pub(crate) leader: Option<metapb::Peer>,
    pub(crate) down: Vec<metapb::Peer>,
    /// Only scans fill it.
    pub(crate) pending: Vec<metapb::Peer>,
    pub(crate) buckets: Option<metapb::Buckets>,
}

impl PdRegion {
    /// Builds it from the fields of a response; `None` if there is no region.
    pub(super) fn new(
        region: Option<Box<metapb::Region>>,
        leader: Option<metapb::Peer>,
        down: Vec<pdpb::PeerStats>,
        buckets: Option<Box<metapb::Buckets>>,
    ) -> Option<Self> {
        Some(PdRegion {
            region: *region?,
            leader: leader.filter(|leader| leader.id != 0),
            down: down.into_iter().filter_map(|stats| stats.peer).collect(),
            pending: Vec::new(),
            buckets: buckets.map(|buckets| *buckets),
        })
    }
}

/// A region lookup, with keys in PD's encoding.
#[derive(Clone, Debug)]
pub(super) enum Query {
    /// The one that holds the key.
    Holding { key: Bytes, with_buckets: bool },
    /// The one before that.
    Before(Bytes),
    /// The one with this id.
    Id(u64),
}

impl Query {
    /// The region that holds `key`, without its buckets.
    pub(super) fn holding(key: impl Into<Bytes>) -> Self {
        Query::Holding {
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
    request: Mutex<Option<QueryRegionRequest>>,
    pub(super) response: BatchResponse,
}

type BatchResponse = Arc<Flight<Result<Arc<QueryRegionResponse>>>>;

/// The position of a lookup's result in a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ResponseIndex {
    Key(usize),
    PrevKey(usize),
    Id(u64),
}

impl Queries {
    /// Adds a lookup to the request that is not sent yet, or to a new one. The caller has to send a
    /// new one, for which the last value is `true`.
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
        let index = put(&mut request, query);
        let batch = Arc::new(LookupBatch {
            before: before.map(|before| before.response.clone()),
            request: Mutex::new(Some(request)),
            response: Arc::default(),
        });
        *last = Arc::downgrade(&batch);
        (batch, index, true)
    }
}

impl LookupBatch {
    /// The request, which takes no more lookups.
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
    /// The response leaves the lookup out.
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

/// The most lookups in one request (PD Go client: `defaultMaxRouterRequestBatchSize`).
const BATCH_MAX: usize = 10_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn look_ups_share_the_request_that_is_not_sent_yet() {
        let queries = Queries::default();
        let (first, index, is_new) = queries.add(Query::holding("a"));
        assert!(is_new && first.before.is_none() && index == ResponseIndex::Key(0));
        assert_eq!(first.take().keys, ["a"]);
        // The first one is in flight.
        let (second, index, is_new) = queries.add(Query::holding("b"));
        assert!(is_new && index == ResponseIndex::Key(0));
        assert!(Arc::ptr_eq(
            second.before.as_ref().unwrap(),
            &first.response
        ));
        for (query, expected) in [
            (Query::Before("c".into()), ResponseIndex::PrevKey(0)),
            (Query::holding("d"), ResponseIndex::Key(1)),
            (Query::Before("e".into()), ResponseIndex::PrevKey(1)),
        ] {
            let (batch, index, is_new) = queries.add(query);
            assert!(Arc::ptr_eq(&batch, &second) && !is_new && index == expected);
        }
        let request = second.take();
        assert_eq!(
            (request.keys, request.prev_keys),
            (vec!["b".into(), "d".into()], vec!["c".into(), "e".into()])
        );
        // Nobody waits for these any more.
        drop((first, second));
        assert!(queries.add(Query::holding("f")).0.before.is_none());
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
        let (full, ..) = queries.add(Query::holding("a"));
        (1..BATCH_MAX).for_each(|_| assert!(!queries.add(Query::holding("a")).2));
        let (next, _, is_new) = queries.add(Query::holding("a"));
        assert!(is_new && Arc::ptr_eq(next.before.as_ref().unwrap(), &full.response));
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
        for (index, id) in [
            (ResponseIndex::Key(0), Some(7)),
            (ResponseIndex::Key(1), None),
            (ResponseIndex::Key(2), Some(7)),
            (ResponseIndex::Key(3), None),
            (ResponseIndex::PrevKey(0), Some(8)),
        ] {
            let found = index.region(&response).unwrap();
            assert_eq!(found.map(|found| found.region.id), id, "{index:?}");
        }
        assert!(ResponseIndex::PrevKey(1).region(&response).is_err());
    }
}
