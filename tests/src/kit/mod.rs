//! The kit for tests: typed records of requests and events, rules that inject failures, and a
//! driver that wraps another.
//!
//! | to | use |
//! |---|---|
//! | see the requests that servers receive | [`Requests::record`] |
//! | fail or delay requests | [`fail`], [`fail_once`], [`fail_for_key`], [`add_rule`], [`clear_rules`] |
//! | see the events, requests and timestamp requests of one client | [`ClientRecord`] |
//! | change what a driver does | [`Wrapper`] |
//!
//! Any number of records and rules work on one cluster together. A command name that does not
//! exist panics, so a typo or a rename can't make a count zero. Deliberately absent: the text of
//! the simulator's log, whose wording is not a contract.
//!
//! ```
//! use tikv_mock::{Failure, sim::Simulation};
//! use tikv_tests::kit::{Requests, fail_once};
//!
//! Simulation::seed(1).start_without_faults().run(async |sim| {
//!     let requests = Requests::record(&sim);
//!     fail_once(&sim, "RawPut", Failure::ServerIsBusy);
//!     fail_once(&sim, "RawPut", Failure::NotLeader);
//!     sim.raw_client().await?.put("k", "v").await?;
//!     assert_eq!(requests.count("RawPut"), 3);
//!     Ok(())
//! });
//! ```

mod client;
mod options;
mod record;
mod request;
mod rules;
#[cfg(test)]
mod tests;
mod wrapper;

pub use client::{ClientRecord, SentRequest};
pub use options::two_phase;
pub use record::Record;
pub use request::{Request, command_name};
pub use rules::{
    HasCluster, Requests, add_rule, clear_rules, fail, fail_for_key, fail_once, forbid,
};
pub use wrapper::Wrapper;
