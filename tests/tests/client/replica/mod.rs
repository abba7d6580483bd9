//! The replica that serves a request.

mod forwarding;
mod preferred_replicas;
pub(crate) mod replica_reads;
mod stale_reads;
