//! The headers of PD's requests and responses, and the messages for reading PD's embedded etcd.

use bytes::Bytes;
use prost::Message;
use tikv_proto::{meta_storagepb, pdpb};

use super::{Command, Response};

/// A request to PD's leader, with its response type. For [`Pd::send`](crate::Pd::send).
pub trait PdRequest: Clone + Into<Command> + Send + Sync + 'static {
    /// The response type.
    type Response: Send + 'static;
    /// The name in errors, logs and labels.
    const LABEL: &'static str;

    /// Returns the response, if `reply` is of this request's type.
    fn response(reply: Response) -> Option<Self::Response>;
}

impl PdRequest for Command {
    type Response = Response;
    const LABEL: &'static str = "request";

    fn response(reply: Response) -> Option<Response> {
        Some(reply)
    }
}

/// A linearizable read from the etcd inside PD. Followers serve it too.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct EtcdRangeRequest {
    /// The first key.
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// The end of the range, which is excluded. Empty for `key` alone.
    #[prost(bytes = "bytes", tag = "2")]
    pub range_end: Bytes,
}

/// The response to an [`EtcdRangeRequest`].
#[derive(Clone, PartialEq, Message)]
pub struct EtcdRangeResponse {
    /// The entries in the range. Those of PD's metadata storage have the same encoding as etcd's.
    #[prost(message, repeated, tag = "2")]
    pub kvs: Vec<meta_storagepb::KeyValue>,
}

/// A watch of a range in the etcd inside PD. A driver only encodes it.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct EtcdWatchRequest {
    #[prost(message, optional, tag = "1")]
    pub(crate) create: Option<EtcdWatchCreate>,
}

/// The range and the start of a watch. (etcd: `WatchCreateRequest`)
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct EtcdWatchCreate {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) range_end: Bytes,
    #[prost(int64, tag = "3")]
    pub(crate) start_revision: i64,
    #[prost(bool, tag = "6")]
    pub(crate) prev_kv: bool,
}

/// A response to an [`EtcdWatchRequest`]. A driver only decodes it.
#[derive(Clone, PartialEq, Message)]
pub struct EtcdWatchResponse {
    /// Whether etcd has ended the watch. The stream stays open.
    #[prost(bool, tag = "4")]
    pub(crate) canceled: bool,
    /// The oldest revision that etcd has, if the watch needs an older one; otherwise 0.
    #[prost(int64, tag = "5")]
    pub(crate) compact_revision: i64,
    #[prost(string, tag = "6")]
    pub(crate) cancel_reason: String,
    /// The events of PD's metadata storage have the same encoding as etcd's.
    #[prost(message, repeated, tag = "11")]
    pub(crate) events: Vec<meta_storagepb::Event>,
}

/// The header of a request to one of PD's services.
pub(super) trait RequestHeader {
    fn of(header: &pdpb::RequestHeader) -> Self;
}

impl RequestHeader for pdpb::RequestHeader {
    fn of(header: &pdpb::RequestHeader) -> Self {
        header.clone()
    }
}

/// The header of `GetClusterInfoRequest`, which PD does not read.
impl RequestHeader for pdpb::ResponseHeader {
    fn of(_: &pdpb::RequestHeader) -> Self {
        pdpb::ResponseHeader::default()
    }
}

impl RequestHeader for meta_storagepb::RequestHeader {
    fn of(header: &pdpb::RequestHeader) -> Self {
        meta_storagepb::RequestHeader {
            cluster_id: header.cluster_id,
            source: header.caller_component.clone(),
        }
    }
}

/// The header of a response of one of PD's services.
pub(super) trait ResponseHeader {
    fn error(&self) -> Option<pdpb::Error>;
}

impl ResponseHeader for pdpb::ResponseHeader {
    fn error(&self) -> Option<pdpb::Error> {
        self.error.clone()
    }
}

/// `StoreGlobalConfigResponse` has an error instead of a header.
impl ResponseHeader for pdpb::Error {
    fn error(&self) -> Option<pdpb::Error> {
        Some(self.clone())
    }
}

impl ResponseHeader for meta_storagepb::ResponseHeader {
    fn error(&self) -> Option<pdpb::Error> {
        let error = self.error.clone()?;
        let kind = match error.r#type() {
            meta_storagepb::ErrorType::Ok => pdpb::ErrorType::Ok,
            meta_storagepb::ErrorType::Unknown | meta_storagepb::ErrorType::DataCompacted => {
                pdpb::ErrorType::Unknown
            }
        };
        Some(pdpb::Error {
            r#type: kind.into(),
            message: error.message,
        })
    }
}

/// The error in a response header, unless its type is `Ok`.
pub(super) fn header_error(header: &Option<impl ResponseHeader>) -> Option<pdpb::Error> {
    let error = header.as_ref()?.error();
    error.filter(|error| error.r#type != pdpb::ErrorType::Ok as i32)
}
