//! The context of a request to a store: its region, peer, epoch and execution options.

use bytes::Bytes;
use prost::Message;
use tikv_proto::{kvrpcpb, metapb};

/// The context of one attempt (`kvrpcpb.Context`).
///
/// The fields that all requests of a client, snapshot or transaction share are encoded once. Each
/// attempt adds its own fields, which override the shared ones.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RequestContext {
    /// The fields that differ per attempt.
    pub attempt: AttemptContext,
    /// The encoded fields that all requests of the caller share.
    pub shared: Bytes,
}

/// The fields of `kvrpcpb.Context` that differ from attempt to attempt, by their numbers there.
#[derive(Clone, PartialEq, Message)]
pub struct AttemptContext {
    /// The region.
    #[prost(uint64, tag = "1")]
    pub region_id: u64,
    /// Its epoch, as far as the client knows.
    #[prost(message, optional, tag = "2")]
    pub region_epoch: Option<metapb::RegionEpoch>,
    /// The target peer.
    #[prost(message, optional, tag = "3")]
    pub peer: Option<metapb::Peer>,
    /// Whether a follower may serve the read, after getting the read index from its leader.
    #[prost(bool, tag = "12")]
    pub replica_read: bool,
    /// Transactions whose locks can be ignored.
    #[prost(uint64, repeated, tag = "13")]
    pub resolved_locks: Vec<u64>,
    /// The server's execution time limit, in milliseconds.
    #[prost(uint64, tag = "14")]
    pub max_execution_duration_ms: u64,
    /// Whether any replica that has the data of the read timestamp may serve the read.
    #[prost(bool, tag = "17")]
    pub stale_read: bool,
    /// Whether the request may have been executed before.
    #[prost(bool, tag = "20")]
    pub is_retry_request: bool,
    /// Committed transactions whose locks hold the values to read.
    #[prost(uint64, repeated, tag = "22")]
    pub committed_locks: Vec<u64>,
    /// The request source, if the attempt extends that of its caller.
    #[prost(string, tag = "24")]
    pub request_source: String,
    /// Its resource group, if it uses request units. Boxed, since it is rare.
    #[prost(message, optional, boxed, tag = "28")]
    pub resource_control_context: Option<Box<kvrpcpb::ResourceControlContext>>,
    /// The estimated wait, in milliseconds, above which the store rejects the request as busy.
    #[prost(uint32, tag = "27")]
    pub busy_threshold_ms: u32,
    /// The cluster.
    #[prost(uint64, tag = "35")]
    pub cluster_id: u64,
}

impl RequestContext {
    /// The whole message, as a server sees it.
    pub fn to_message(&self) -> kvrpcpb::Context {
        let mut message = kvrpcpb::Context::decode(self.shared.clone()).unwrap_or_default();
        let attempt = self.attempt.encode_to_vec();
        // Decoding can't fail on bytes that the same crate has encoded.
        let merged = message.merge(&*attempt);
        debug_assert!(merged.is_ok(), "{merged:?}");
        message
    }

    pub(crate) fn encoded_len(&self) -> usize {
        self.shared.len() + self.attempt.encoded_len()
    }

    /// Writes the attempt's fields last: in protobuf, a later value overrides an earlier one.
    pub(crate) fn encode(&self, buf: &mut impl bytes::BufMut) {
        buf.put_slice(&self.shared);
        self.attempt.encode_raw(buf);
    }
}

impl From<kvrpcpb::Context> for RequestContext {
    fn from(context: kvrpcpb::Context) -> Self {
        RequestContext {
            attempt: AttemptContext::default(),
            shared: context.encode_to_vec().into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_and_attempt_fields_encode_to_the_whole_context() {
        let shared = kvrpcpb::Context {
            priority: kvrpcpb::CommandPri::High.into(),
            not_fill_cache: true,
            request_source: "test".into(),
            ..Default::default()
        };
        let whole = kvrpcpb::Context {
            region_id: 1,
            region_epoch: Some(metapb::RegionEpoch {
                conf_ver: 2,
                version: 3,
            }),
            peer: Some(metapb::Peer {
                id: 4,
                ..Default::default()
            }),
            replica_read: true,
            resolved_locks: vec![5, 6],
            max_execution_duration_ms: 7,
            stale_read: true,
            is_retry_request: true,
            committed_locks: vec![8],
            request_source: "leader_test".into(),
            busy_threshold_ms: 9,
            cluster_id: 10,
            resource_control_context: Some(kvrpcpb::ResourceControlContext {
                resource_group_name: "group".into(),
                override_priority: 11,
                ..Default::default()
            }),
            ..shared.clone()
        };
        assert_ne!(whole.request_source, shared.request_source);
        let context = RequestContext {
            attempt: AttemptContext {
                region_id: whole.region_id,
                region_epoch: whole.region_epoch,
                peer: whole.peer,
                replica_read: whole.replica_read,
                resolved_locks: whole.resolved_locks.clone(),
                max_execution_duration_ms: whole.max_execution_duration_ms,
                stale_read: whole.stale_read,
                is_retry_request: whole.is_retry_request,
                committed_locks: whole.committed_locks.clone(),
                request_source: whole.request_source.clone(),
                busy_threshold_ms: whole.busy_threshold_ms,
                cluster_id: whole.cluster_id,
                resource_control_context: whole.resource_control_context.clone().map(Box::new),
            },
            shared: shared.encode_to_vec().into(),
        };
        assert_eq!(context.to_message(), whole);
        let mut encoded = Vec::new();
        context.encode(&mut encoded);
        assert_eq!(encoded.len(), context.encoded_len());
        assert_eq!(kvrpcpb::Context::decode(&*encoded), Ok(whole.clone()));
        assert_eq!(RequestContext::from(whole.clone()).to_message(), whole);
    }
}
