//! The messages of the gRPC health checking protocol.

use prost::Message;

/// A request of the gRPC health checking protocol.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct HealthCheckRequest {
    /// The service to check; empty for the whole server.
    #[prost(string, tag = "1")]
    pub service: String,
}

/// A response of the gRPC health checking protocol.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct HealthCheckResponse {
    /// A [`ServingStatus`].
    #[prost(enumeration = "ServingStatus", tag = "1")]
    pub status: i32,
}

/// The serving status of a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum ServingStatus {
    /// The status is unknown.
    Unknown = 0,
    /// The server is serving.
    Serving = 1,
    /// The server is not serving.
    NotServing = 2,
    /// The server has no such service.
    ServiceUnknown = 3,
}
