//! The tests of the driver over gRPC. They are one program, since linking one takes longer than
//! compiling most of these files.

mod common;

#[cfg(feature = "blocking")]
mod blocking_feed;
#[cfg(feature = "blocking")]
mod blocking_transactions;
#[cfg(feature = "tls")]
mod certificates;
mod clients;
#[cfg(feature = "gzip")]
mod compression;
mod disasters;
mod endings;
mod failures;
mod forwarding;
mod group_commit;
mod impaired;
mod life_cycle;
mod malformed_responses;
mod network;
#[cfg(unix)]
mod own_process;
mod requests;
#[cfg(feature = "tracing")]
mod slow_calls;
mod store_calls;
mod store_connections;
mod threads;
mod timestamps;
mod typed_requests;
mod waiting;
#[cfg(not(any(feature = "gzip", feature = "tls-no-provider")))]
mod without_features;
#[path = "../../tests/src/kit/wrapper.rs"]
#[allow(dead_code, unreachable_pub)] // These tests use a part of it.
mod wrapper;
