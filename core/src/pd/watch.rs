//! The position of each kind of watch: the request that resumes it, and the changes of a response
//! that are new. `watcher` keeps the stream open.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tikv_proto::keyspacepb::{KeyspaceMeta, WatchKeyspacesRequest};
use tikv_proto::meta_storagepb::{self, event};

use super::{PdClient, is_final, keyspace_id};
use crate::base::error::server_text::ServerText;
use crate::base::{Error, Feature, KeyRange, Result, Timestamp, boxed};
use crate::call::Call;
use crate::wire::support::unsupported;
use crate::wire::{Command, EtcdRangeRequest, Response};

/// The most entries that are read to find out whether a range has changed.
const COMPARED_ENTRIES_MAX: i64 = 10_000;
const SAFE_POINTS_WATCH: Feature = Feature::PdRequest("WatchGCSafePointV2");

/// A change of an entry in PD's metadata storage or global configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MetadataChange {
    /// The key. The key of a configuration item begins with the item's path.
    pub key: Bytes,
    /// The new value; `None` if the entry was deleted.
    pub value: Option<Bytes>,
    /// The value before the change; `None` if the entry did not exist, or if PD has compacted the
    /// old value.
    pub previous: Option<Bytes>,
    /// The revision of the change. A watch from the next revision continues after it.
    pub revision: i64,
}

/// A new GC safe point of a keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SafePointChange {
    /// The id of the keyspace.
    pub keyspace: u32,
    /// The safe point.
    pub safe_point: Timestamp,
}

/// The position of a watch.
pub(crate) trait WatchPosition: Send + 'static {
    type Change: Send + 'static;

    /// The feature that later versions lack, if only PD 8.5 has this watch.
    const ONLY_IN_8_5: Option<Feature> = None;

    /// The request for all changes after this position.
    fn request(&self) -> Command;

    /// Moves past a response, and returns its changes that are after the old position.
    fn advance(&mut self, response: Response) -> Result<Vec<Self::Change>>;

    /// Moves to the present if nothing has changed since this position, which PD has compacted.
    /// Returns whether it did.
    fn skip_compacted<'a>(
        &'a mut self,
        _: &'a Arc<PdClient>,
        _: &'a mut Call<'_>,
    ) -> BoxFuture<'a, Result<bool>> {
        boxed(async { Ok(false) })
    }

    /// Changes to another request, after PD has refused the watch as unsupported. Returns whether
    /// there is one.
    fn fall_back<'a>(
        &'a mut self,
        _: &'a Arc<PdClient>,
        _: &'a mut Call<'_>,
    ) -> BoxFuture<'a, Result<bool>> {
        boxed(async { Ok(false) })
    }
}

/// The position of a watch of a range in PD's metadata.
pub(crate) struct MetadataPosition {
    pub(super) range: KeyRange,
    /// The first revision that has not been returned.
    pub(super) next_revision: i64,
    /// The number of entries before that revision, if it is known.
    pub(super) entry_count: Option<i64>,
}

/// The bounds of a range in etcd, where a zero byte stands for no bound.
pub(super) fn bounds(range: &KeyRange) -> (Bytes, Bytes) {
    let bound = |key: &[u8]| Bytes::copy_from_slice(if key.is_empty() { &[0] } else { key });
    (bound(range.start()), bound(&range.wire_end()))
}

impl WatchPosition for MetadataPosition {
    type Change = MetadataChange;

    fn request(&self) -> Command {
        let (key, range_end) = bounds(&self.range);
        Command::WatchMetadata(meta_storagepb::WatchRequest {
            header: None,
            key,
            range_end,
            start_revision: self.next_revision,
            prev_kv: true,
        })
    }

    fn advance(&mut self, response: Response) -> Result<Vec<MetadataChange>> {
        let Response::WatchMetadata(response) = response else {
            return Err(unexpected(&response));
        };
        let error = response.header.and_then(|header| header.error);
        match error.map(|error| (error.r#type(), error.message)) {
            None | Some((meta_storagepb::ErrorType::Ok, _)) => {}
            Some((meta_storagepb::ErrorType::DataCompacted, _)) => {
                return Err(Error::Compacted {
                    revision: self.next_revision,
                });
            }
            Some((_, message)) => return Err(Error::pd("WatchMetadata", message)),
        }
        self.advance_past(response.events)
    }

    fn skip_compacted<'a>(
        &'a mut self,
        pd: &'a Arc<PdClient>,
        call: &'a mut Call<'_>,
    ) -> BoxFuture<'a, Result<bool>> {
        boxed(async move {
            if !self.is_comparable() {
                return Ok(false);
            }
            let present = pd.metadata_position(call, self.range.clone(), None).await?;
            self.skip_to(&present, pd, call).await
        })
    }
}

impl MetadataPosition {
    /// Moves past the events of a response, and returns those that are after the old position.
    pub(super) fn advance_past(
        &mut self,
        events: Vec<meta_storagepb::Event>,
    ) -> Result<Vec<MetadataChange>> {
        let mut changes = Vec::with_capacity(events.len());
        let mut added = 0;
        for event in events {
            let is_put = event.r#type() == event::EventType::Put;
            let entry = event.kv.filter(|entry| entry.mod_revision > 0);
            let entry = entry.ok_or_else(|| Error::protocol("a watched change has no revision"))?;
            if entry.mod_revision < self.next_revision {
                continue;
            }
            if !is_put {
                added -= 1;
            } else if entry.create_revision == entry.mod_revision {
                added += 1;
            }
            changes.push(MetadataChange {
                key: entry.key,
                value: is_put.then_some(entry.value),
                previous: event.prev_kv.map(|entry| entry.value),
                revision: entry.mod_revision,
            });
        }

        self.entry_count = self.entry_count.map(|count| count.saturating_add(added));
        // The header's revision may be ahead of the events (etcd: `watchBatchMaxRevs`).
        if let Some(last) = changes.last() {
            self.next_revision = last.revision.saturating_add(1);
        }
        Ok(changes)
    }

    /// Whether [`skip_to`](Self::skip_to) can find out that the range is unchanged.
    pub(super) fn is_comparable(&self) -> bool {
        self.entry_count
            .is_some_and(|count| count <= COMPARED_ENTRIES_MAX)
    }

    /// Moves to `present` if the range is unchanged, and returns whether it did. The range is
    /// unchanged if it has as many entries as before, and none of them is newer. A key that was
    /// created and deleted in between is not detected.
    pub(super) async fn skip_to(
        &mut self,
        present: &MetadataPosition,
        pd: &Arc<PdClient>,
        call: &mut Call<'_>,
    ) -> Result<bool> {
        if present.entry_count != self.entry_count {
            return Ok(false);
        }

        // PD's own read omits the revisions of the entries. The read from etcd comes after PD's
        // read, so it covers every revision that is skipped.
        let (key, range_end) = bounds(&self.range);
        let read = Command::EtcdRange(EtcdRangeRequest { key, range_end });
        let entries = match pd.request(call, read).await {
            Ok(Response::EtcdRange(found)) => found.kvs,
            Err(error) if error.is_temporary() => return Err(error),
            Ok(_) | Err(_) => return Ok(false),
        };
        let is_unchanged = Some(entries.len() as i64) == self.entry_count
            && entries
                .iter()
                .all(|entry| entry.mod_revision < self.next_revision);
        if is_unchanged {
            self.next_revision = self.next_revision.max(present.next_revision);
        }
        Ok(is_unchanged)
    }
}

/// The keyspaces as they were last returned. PD begins each stream with all of them.
#[derive(Default)]
pub(crate) struct KeyspacesPosition(BTreeMap<u32, KeyspaceMeta>);

impl KeyspacesPosition {
    /// Records a keyspace that has an id. Returns whether it is new or has changed.
    fn record(&mut self, meta: &KeyspaceMeta) -> bool {
        let Some(id) = keyspace_id(meta) else {
            return false;
        };
        let previous = self.0.insert(id, meta.clone());
        previous.as_ref() != Some(meta)
    }
}

impl WatchPosition for KeyspacesPosition {
    type Change = KeyspaceMeta;

    fn request(&self) -> Command {
        Command::WatchKeyspaces(WatchKeyspacesRequest::default())
    }

    fn advance(&mut self, response: Response) -> Result<Vec<KeyspaceMeta>> {
        let mut response = match without_error(response)? {
            Response::WatchKeyspaces(response) => response,
            other => return Err(unexpected(&other)),
        };
        // Records every keyspace, and keeps those that are new or have changed.
        response.keyspaces.retain(|meta| self.record(meta));
        Ok(response.keyspaces)
    }
}

/// A watch of the entries in which PD 8.5 keeps the safe points of keyspaces. PD's own
/// `WatchGCSafePointV2` reads the same entries, but crashes a member that is starting.
pub(crate) struct SafePointsPosition(MetadataPosition);

impl WatchPosition for SafePointsPosition {
    type Change = SafePointChange;

    const ONLY_IN_8_5: Option<Feature> = Some(SAFE_POINTS_WATCH);

    fn request(&self) -> Command {
        self.0.request()
    }

    fn advance(&mut self, response: Response) -> Result<Vec<SafePointChange>> {
        let changes = self.0.advance(response)?.into_iter();
        let values = changes
            .filter(|it| it.value != it.previous)
            .filter_map(|it| it.value);
        let invalid = || Error::protocol("a keyspace's safe point is not in the expected JSON");
        values
            .map(|value| parse_safe_point(&value).ok_or_else(invalid))
            .collect()
    }

    fn skip_compacted<'a>(
        &'a mut self,
        pd: &'a Arc<PdClient>,
        call: &'a mut Call<'_>,
    ) -> BoxFuture<'a, Result<bool>> {
        self.0.skip_compacted(pd, call)
    }
}

fn parse_safe_point(value: &[u8]) -> Option<SafePointChange> {
    let json: serde_json::Value = serde_json::from_slice(value).ok()?;
    Some(SafePointChange {
        keyspace: json.get("keyspace_id")?.as_u64()?.try_into().ok()?,
        safe_point: json.get("safe_point")?.as_u64()?.into(),
    })
}

fn without_error(response: Response) -> Result<Response> {
    match response.header_error() {
        Some(error) => Err(Error::pd(response.label(), error.message)),
        None => Ok(response),
    }
}

pub(super) fn unexpected(response: &Response) -> Error {
    Error::protocol(format!("PD sent {} in another watch", response.label()))
}

impl PdClient {
    /// As [`metadata_position`](Self::metadata_position), for the safe points of keyspaces.
    pub(crate) async fn safe_points_position(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        from: Option<i64>,
    ) -> Result<SafePointsPosition> {
        let prefix = format!("/pd/{}/keyspaces/gc_safe_point/", self.cluster_id());
        let position = self.metadata_position(call, KeyRange::prefix(prefix), from);
        match position.await {
            // The caller has not asked for these keys, so the error names the watch.
            Err(Error::Unsupported(refusal)) if refusal.feature == Feature::MetadataKeys => Err(
                unsupported(SAFE_POINTS_WATCH, refusal.server.to_string(), None),
            ),
            position => position.map(SafePointsPosition),
        }
    }

    /// The position of a watch that begins at revision `from`, or with PD's next change.
    pub(crate) async fn metadata_position(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        range: KeyRange,
        from: Option<i64>,
    ) -> Result<MetadataPosition> {
        let (key, range_end) = bounds(&range);
        let request = meta_storagepb::GetRequest {
            key,
            range_end,
            // The count ignores the limit.
            limit: 1,
            // 0 is the present, and at revision 1 etcd is empty.
            revision: from.map_or(0, |from| (from - 1).max(1)),
            ..Default::default()
        };
        let is_permanent =
            |error: &Error| is_final(error) || ServerText::RevisionMissing.is_in_error(error);
        match (self.request_until(call, request, is_permanent).await, from) {
            (Ok(found), _) => {
                let present = found.header.unwrap_or_default().revision.saturating_add(1);
                Ok(MetadataPosition {
                    range,
                    next_revision: from.unwrap_or(present),
                    entry_count: Some(found.count),
                })
            }
            (Err(error), Some(from)) if ServerText::RevisionMissing.is_in_error(&error) => {
                Ok(MetadataPosition {
                    range,
                    next_revision: from,
                    entry_count: None,
                })
            }
            (Err(error), _) => Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_metadata_watch_resumes_after_its_last_change() {
        let event = |mod_revision| meta_storagepb::Event {
            kv: Some(meta_storagepb::KeyValue {
                mod_revision,
                ..Default::default()
            }),
            ..Default::default()
        };
        let response = |revisions: &[i64]| {
            Response::WatchMetadata(meta_storagepb::WatchResponse {
                header: Some(meta_storagepb::ResponseHeader {
                    revision: 5_000,
                    ..Default::default()
                }),
                events: revisions.iter().copied().map(event).collect(),
                ..Default::default()
            })
        };
        let range = KeyRange::all();
        let mut position = MetadataPosition {
            range,
            next_revision: 5,
            entry_count: None,
        };
        let changes = position.advance(response(&[4, 5, 7, 7])).unwrap();
        let revisions: Vec<i64> = changes.iter().map(|change| change.revision).collect();
        assert_eq!(revisions, [5, 7, 7]);
        assert!(position.advance(response(&[9, 0])).is_err());
        let Command::WatchMetadata(request) = position.request() else {
            panic!("another request");
        };
        assert_eq!(request.start_revision, 8);
        assert_eq!((&*request.key, &*request.range_end), (&[0][..], &[0][..]));
    }
}
