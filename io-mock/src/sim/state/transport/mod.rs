//! The transport of requests and replies between clients and nodes.

mod bandwidth;
pub(crate) mod batch_stream;
pub(crate) mod feed_calls;
pub(crate) mod http_calls;
pub(crate) mod lock_waits;
pub(crate) mod network;
pub(crate) mod reply_route;
pub(crate) mod tso_stream;
pub(crate) mod unary_calls;
mod unsent;
