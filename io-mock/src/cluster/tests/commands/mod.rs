//! Transactional requests.

mod async_apply;
mod commit_rollback;
mod coprocessor;
mod coprocessor_plugin;
mod flush;
mod kv_service;
mod lock_with_conflict;
mod malformed_requests;
mod mock_tikv;
mod pessimistic_lock;
mod prewrite;
mod prewrite_and_flush;
mod read;
mod resolve_lock;
mod storage;
