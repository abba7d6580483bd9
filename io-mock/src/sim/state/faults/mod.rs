//! Injects the faults of the [plan](crate::sim::fault_plan), and repairs their effects.
//!
//! | module | faults |
//! |---|---|
//! | [`aimed`] | partitions, delays, pauses and crashes at the steps of an application |
//! | [`connection`] | connections that break, stall or lose responses; paused clients |
//! | [`store`] | stores that stop, are slow, overloaded or full, or crash during a write |
//! | [`sickness`] | servers at which some or all requests hang or are refused, for minutes |
//! | [`topology`] | stores that join, leave or move; peers and regions that move between stores |
//! | [`region`] | splits, merges, leader changes, also at the very request that is served |
//! | [`replica`] | leaders without a majority or in transfer, lagging peers, learners, witnesses |
//! | [`leader_step_down`] | leaders that step down in the middle of a request |
//! | [`undetermined_commits`] | commits that get no result |
//! | [`pd`] | PD's leader, members, timestamps, and what PD knows |
//! | [`pd_start`] | members of PD that accept requests before they have started |
//! | [`etcd`] | brief failures of PD's storage |
//! | [`timestamps`] | timestamps that go backwards, refused streams |
//! | [`keyspace`] | a keyspace that is disabled |
//! | [`gc`] | garbage collection, flashback |
//! | [`upgrade`] | versions of stores and PD members, rolling upgrades |
//! | [`competing_txns`] | transactions of other clients |
//!
//! Each module adds methods to the [simulation's state](super); what they leave to
//! be repaired is in [`state`]. Faults that hit single messages are applied by the
//! [network](super::transport::network).

mod aimed;
pub(crate) mod competing_txns;
mod connection;
pub(crate) mod effect;
pub(crate) mod etcd;
pub(crate) mod gc;
pub(crate) mod keyspace;
pub(crate) mod leader_step_down;
mod pd;
mod pd_start;
mod region;
mod replica;
mod scheduler;
mod sickness;
pub(crate) mod state;
mod store;
mod timestamps;
mod topology;
pub(crate) mod undetermined_commits;
pub(crate) mod upgrade;
