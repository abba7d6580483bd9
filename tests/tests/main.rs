//! The tests of one subject each that run clients on simulated clusters, as one program.

mod api_coverage;
mod book_driver;
mod book_migration;
mod book_testing;
mod configuration;
mod golden;
mod invalid_responses;
mod lock_wait;
mod metrics;
mod one_application;
mod raw_cas;
mod regions;
mod released;
mod runtimes;
mod stale_commit;
mod store_liveness_probe;
