//! The messages of TiKV and PD, their frames, and the batching of streams. For drivers, and for
//! callers that send a request of their own.

// command/         requests and responses: their table, properties, encoding and keyspace prefixes
// context          the context of a request to a store
// http             the requests and responses of PD's HTTP API
// support          the features of each version of TiKV and PD
// wrong_store      the responses that may come from another store
// batch_commands/  the frames and the multiplexer of the BatchCommands stream
// tso/             batches of timestamp requests
//
// Tests: `cargo test --workspace --lib wire::`
pub mod batch_commands;
pub(crate) mod command;
pub(crate) mod context;
mod http;
pub(crate) mod support;
pub mod tso;
mod wrong_store;

pub(crate) use command::EtcdWatchCreate;
pub use command::{
    Command, EtcdRangeRequest, EtcdRangeResponse, EtcdWatchRequest, EtcdWatchResponse,
    FromRegionError, HealthCheckRequest, HealthCheckResponse, PdRequest, RegionResponse, Response,
    ServingStatus, TikvRequest, encode_request,
};
pub use http::{HttpRequest, HttpResponse};
pub use tikv_proto as proto;
