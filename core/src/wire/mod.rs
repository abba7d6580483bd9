//! The messages of TiKV and PD, their frames, and the batching of streams. For drivers, and for
//! callers that send a request of their own.

pub mod batch_commands;
pub(crate) mod command;
pub(crate) mod context;
pub(crate) mod support;
pub mod tso;

pub use command::{
    Command, EtcdRangeRequest, EtcdRangeResponse, FromRegionError, HealthCheckRequest,
    HealthCheckResponse, PdRequest, RegionResponse, Response, ServingStatus, TikvRequest,
    encode_request,
};
pub use tikv_proto as proto;
