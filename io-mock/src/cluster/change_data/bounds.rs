//! The part of a region that a registration receives.

use bytes::Bytes;
use tikv_proto::cdcpb::ChangeDataRequest;
use tikv_proto::metapb;

use crate::cluster::key;

/// The bounds of a registration, cut to its region.
#[derive(Clone, Debug)]
pub(super) struct Bounds {
    /// Encoded.
    pub(super) start: Bytes,
    /// Encoded; empty if there is no end.
    pub(super) end: Bytes,
    /// Whether rows with an empty key, such as `UNKNOWN` ones, pass the store's filter.
    pub(super) has_empty_key: bool,
}

impl Bounds {
    /// The bounds of a request in a region. `None` if they do not overlap it.
    ///
    /// A store turns the filter off if the bounds cover the region, but only for its first
    /// registration.
    pub(super) fn new(
        request: &ChangeDataRequest,
        region: &metapb::Region,
        is_first: bool,
    ) -> Option<Bounds> {
        let whole = Bounds {
            start: region.start_key.clone(),
            end: region.end_key.clone(),
            has_empty_key: true,
        };
        let Some((start, end)) = requested(request) else {
            return Some(whole);
        };
        let reaches_end = !whole.end.is_empty() && whole.end <= end;
        let is_unfiltered = is_first && start <= whole.start && reaches_end;
        let has_empty_key = is_unfiltered || start == key::encode(b"");
        let bounds = Bounds {
            start: start.max(whole.start),
            end: if reaches_end { whole.end } else { end },
            has_empty_key,
        };
        (bounds.start < bounds.end).then_some(bounds)
    }

    pub(super) fn contains(&self, encoded: &[u8]) -> bool {
        *encoded >= *self.start && (self.end.is_empty() || *encoded < *self.end)
    }
}

/// Whether the start of a request is above its end.
pub(super) fn are_reversed(request: &ChangeDataRequest) -> bool {
    requested(request).is_some_and(|(start, end)| start > end)
}

/// The encoded bounds of a request. A store ignores both if one of them does not decode.
fn requested(request: &ChangeDataRequest) -> Option<(Bytes, Bytes)> {
    key::decode(&request.start_key)?;
    key::decode(&request.end_key)?;
    Some((request.start_key.clone(), request.end_key.clone()))
}
