//! The part of PD's embedded etcd that clients of TiKV use: they read, write and watch the
//! transaction safe point, and list PD's members.
//!
//! Keys and revisions are those of the [metadata storage](super::meta_storage). Every member
//! responds, also one that does not lead. Deliberately absent: transactions, leases, requests for a
//! compaction, and reads of old revisions.

use bytes::Bytes;
use prost::{Message, Oneof};
use tikv_core::wire::{EtcdRangeRequest, EtcdRangeResponse};
use tikv_proto::meta_storagepb::{Event, KeyValue};

use super::Pd;
use super::meta_storage::Range;
use crate::cluster::error::{GrpcCode, GrpcError};

/// The term of etcd's leader; nothing here depends on it.
const RAFT_TERM: u64 = 2;

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Header {
    #[prost(uint64, tag = "1")]
    pub(crate) cluster_id: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) member_id: u64,
    #[prost(int64, tag = "3")]
    pub(crate) revision: i64,
    #[prost(uint64, tag = "4")]
    pub(crate) raft_term: u64,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct RangeRequest {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) range_end: Bytes,
    #[prost(int64, tag = "3")]
    pub(crate) limit: i64,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct RangeResponse {
    #[prost(message, optional, tag = "1")]
    pub(crate) header: Option<Header>,
    #[prost(message, repeated, tag = "2")]
    pub(crate) kvs: Vec<KeyValue>,
    #[prost(bool, tag = "3")]
    pub(crate) more: bool,
    #[prost(int64, tag = "4")]
    pub(crate) count: i64,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct PutRequest {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) value: Bytes,
    #[prost(int64, tag = "3")]
    pub(crate) lease: i64,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct PutResponse {
    #[prost(message, optional, tag = "1")]
    pub(crate) header: Option<Header>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct MemberListRequest {}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct MemberListResponse {
    #[prost(message, optional, tag = "1")]
    pub(crate) header: Option<Header>,
    #[prost(message, repeated, tag = "2")]
    pub(crate) members: Vec<Member>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Member {
    #[prost(uint64, tag = "1")]
    pub(crate) id: u64,
    #[prost(string, tag = "2")]
    pub(crate) name: String,
    #[prost(string, repeated, tag = "3")]
    pub(crate) peer_urls: Vec<String>,
    #[prost(string, repeated, tag = "4")]
    pub(crate) client_urls: Vec<String>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct WatchRequest {
    #[prost(oneof = "WatchRequestKind", tags = "1, 2")]
    pub(crate) kind: Option<WatchRequestKind>,
}

#[derive(Clone, PartialEq, Oneof)]
pub(crate) enum WatchRequestKind {
    #[prost(message, tag = "1")]
    Create(WatchCreate),
    #[prost(message, tag = "2")]
    Cancel(WatchCancel),
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct WatchCreate {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) range_end: Bytes,
    #[prost(int64, tag = "3")]
    pub(crate) start_revision: i64,
    #[prost(bool, tag = "6")]
    pub(crate) prev_kv: bool,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct WatchCancel {
    #[prost(int64, tag = "1")]
    pub(crate) watch_id: i64,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct WatchResponse {
    #[prost(message, optional, tag = "1")]
    pub(crate) header: Option<Header>,
    #[prost(int64, tag = "2")]
    pub(crate) watch_id: i64,
    #[prost(bool, tag = "3")]
    pub(crate) created: bool,
    #[prost(bool, tag = "4")]
    pub(crate) canceled: bool,
    #[prost(int64, tag = "5")]
    pub(crate) compact_revision: i64,
    #[prost(message, repeated, tag = "11")]
    pub(crate) events: Vec<Event>,
}

/// One watch on a range of keys.
#[derive(Clone, Debug)]
pub(crate) struct Watcher {
    range: Range,
    /// The first revision whose changes have not been sent.
    next: i64,
    wants_previous: bool,
    /// Whether the watch has ended, because its next revision was compacted.
    is_canceled: bool,
}

impl Pd {
    pub(crate) fn etcd_range(
        &mut self,
        member: usize,
        request: RangeRequest,
    ) -> Result<RangeResponse, GrpcError> {
        check_key(&request.key)?;
        self.publish_safe_points();
        let range = range(request.key, request.range_end);
        let mut kvs: Vec<KeyValue> = self.meta.within(&range).cloned().collect();
        let count = kvs.len();
        let limit = usize::try_from(request.limit).ok().filter(|&n| n > 0);
        kvs.truncate(limit.unwrap_or(usize::MAX));
        Ok(RangeResponse {
            header: self.etcd_header(member),
            more: kvs.len() < count,
            kvs,
            count: count as i64,
        })
    }

    /// As [`etcd_range`](Self::etcd_range), with the client's messages.
    pub(crate) fn etcd_get(
        &mut self,
        member: usize,
        EtcdRangeRequest { key, range_end }: EtcdRangeRequest,
    ) -> Result<EtcdRangeResponse, GrpcError> {
        let request = RangeRequest {
            key,
            range_end,
            limit: 0,
        };
        let kvs = self.etcd_range(member, request)?.kvs;
        Ok(EtcdRangeResponse { kvs })
    }

    pub(crate) fn etcd_put(
        &mut self,
        member: usize,
        request: PutRequest,
    ) -> Result<PutResponse, GrpcError> {
        check_key(&request.key)?;
        if request.lease != 0 {
            let message = "etcdserver: requested lease not found";
            return Err(GrpcError::new(GrpcCode::NotFound, message));
        }
        self.import_gc_key(&request.key, Some(&request.value));
        self.meta.put(request.key, request.value);
        self.watched += 1;
        Ok(PutResponse {
            header: self.etcd_header(member),
        })
    }

    pub(crate) fn etcd_members(
        &mut self,
        member: usize,
        _: MemberListRequest,
    ) -> Result<MemberListResponse, GrpcError> {
        let members = self.members().iter();
        Ok(MemberListResponse {
            header: self.etcd_header(member),
            members: members
                .map(|member| Member {
                    id: member.member_id,
                    name: member.name.clone(),
                    peer_urls: member.peer_urls.clone(),
                    client_urls: member.client_urls.clone(),
                })
                .collect(),
        })
    }

    /// Starts a watch. A start revision of 0 means changes from now on.
    pub(crate) fn etcd_watch(&self, request: WatchCreate) -> Watcher {
        Watcher {
            range: range(request.key, request.range_end),
            next: match request.start_revision {
                ..=0 => self.meta.revision() + 1,
                given => given,
            },
            wants_previous: request.prev_kv,
            is_canceled: false,
        }
    }

    /// The response with the changes that a watch has not sent yet; `None` if there are none.
    pub(crate) fn etcd_changes(
        &self,
        member: usize,
        watcher: &mut Watcher,
    ) -> Option<WatchResponse> {
        if watcher.is_canceled {
            return None;
        }
        let mut response = WatchResponse {
            header: self.etcd_header(member),
            ..WatchResponse::default()
        };
        if watcher.next <= self.meta.compacted() {
            watcher.is_canceled = true;
            response.canceled = true;
            response.compact_revision = self.meta.compacted();
            return Some(response);
        }
        let events = self.meta.since(&watcher.range, watcher.next);
        response.events = events.cloned().collect();
        for event in &mut response.events {
            event.prev_kv.take_if(|_| !watcher.wants_previous);
        }
        // A watch may start at a future revision.
        watcher.next = watcher.next.max(self.meta.revision() + 1);
        (!response.events.is_empty()).then_some(response)
    }

    pub(crate) fn etcd_header(&self, member: usize) -> Option<Header> {
        let id = self.members().get(member).map(|member| member.member_id);
        Some(Header {
            cluster_id: self.cluster_id,
            member_id: id.unwrap_or_default(),
            revision: self.meta.revision(),
            raft_term: RAFT_TERM,
        })
    }
}

fn check_key(key: &[u8]) -> Result<(), GrpcError> {
    match key.is_empty() {
        true => Err(GrpcError::new(
            GrpcCode::InvalidArgument,
            "etcdserver: key is not provided",
        )),
        false => Ok(()),
    }
}

fn range(start: Bytes, end: Bytes) -> Range {
    Range { start, end }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::pd::gc::etcd_keys::TXN_SAFE_POINT;
    use crate::cluster::pd::test_util::pd;

    #[test]
    fn the_safe_point_can_be_written_and_read_through_etcd() {
        let mut pd = pd();
        let put = |key: &'static str, lease| PutRequest {
            key: key.into(),
            value: "12".into(),
            lease,
        };
        pd.etcd_put(0, put(TXN_SAFE_POINT, 0)).unwrap();
        assert_eq!(pd.gc().txn_safe_point, 12);
        pd.advance_safe_points(0, 20).unwrap();
        let get = RangeRequest {
            key: TXN_SAFE_POINT.into(),
            ..RangeRequest::default()
        };
        let found = pd.etcd_range(0, get).unwrap();
        assert_eq!(&found.kvs[0].value[..], b"20");
        let refused = pd.etcd_put(0, put("a", 7)).unwrap_err();
        assert_eq!(refused.code, GrpcCode::NotFound);
        let refused = pd.etcd_range(0, RangeRequest::default()).unwrap_err();
        assert_eq!(refused.code, GrpcCode::InvalidArgument);
    }
}
