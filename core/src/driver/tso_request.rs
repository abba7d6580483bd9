//! The request for a timestamp, and its gRPC method and message.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use tikv_proto::tsopb::request_header::Keyspace;
use tikv_proto::{pdpb, tsopb};

use crate::base::Instant;

/// A request for one timestamp.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TsoRequest {
    /// The URL of the server that allocates timestamps.
    pub url: Arc<str>,
    /// The cluster id for the request header.
    pub cluster_id: u64,
    /// For a server of the timestamp microservice (`tsopb.TSO`), the keyspace group. `None` for a
    /// member of PD (`pdpb.PD`).
    pub group: Option<TsoGroup>,
    /// The deadline.
    pub deadline: Instant,
}

/// A keyspace group of the timestamp microservice. Each has its own timestamps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TsoGroup {
    /// The id of the group.
    pub id: u32,
    /// The keyspace of the client, by which the server finds the group if that has changed.
    /// [`u32::MAX`] if the client is in none.
    pub keyspace_id: u32,
}

impl TsoRequest {
    /// The gRPC path of the bidirectional stream for this request.
    pub fn path(&self) -> &'static str {
        match self.group {
            None => "/pdpb.PD/Tso",
            Some(_) => "/tsopb.TSO/Tso",
        }
    }

    /// Encodes the message for a [batch](crate::tso::TsoBatch) of `count` timestamps. Requests that
    /// differ only in their deadlines can share a batch.
    pub fn encode(&self, count: u32) -> Bytes {
        let message = match self.group {
            None => self.message_to_pd(count).encode_to_vec(),
            Some(group) => self.message_to_microservice(group, count).encode_to_vec(),
        };
        message.into()
    }

    fn message_to_pd(&self, count: u32) -> pdpb::TsoRequest {
        pdpb::TsoRequest {
            header: Some(pdpb::RequestHeader {
                cluster_id: self.cluster_id,
                ..Default::default()
            }),
            count,
            ..Default::default()
        }
    }

    fn message_to_microservice(&self, group: TsoGroup, count: u32) -> tsopb::TsoRequest {
        tsopb::TsoRequest {
            header: Some(tsopb::RequestHeader {
                cluster_id: self.cluster_id,
                keyspace: Some(Keyspace::KeyspaceId(group.keyspace_id)),
                keyspace_group_id: group.id,
                ..Default::default()
            }),
            count,
            ..Default::default()
        }
    }
}
