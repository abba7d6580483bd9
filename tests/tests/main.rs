//! The tests of one subject each that run clients on simulated clusters, as one program.

mod api_coverage;
mod api_map;
mod book_driver;
mod book_guide;
mod book_migration;
mod book_testing;
mod child;
mod compat;
mod configuration;
mod drops;
mod foreign_text;
mod golden;
mod golden_change_data;
mod invalid_responses;
mod logs;
mod metrics;
mod one_application;
mod option_coverage;
mod ordinary_rust;
mod own_rustls;
mod patch;
mod playground;
mod released;
mod runtimes;
mod store_liveness_probe;
mod zones;
