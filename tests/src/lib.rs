//! Support for the tests that need more than one crate.

mod applications;
pub mod conformance;
#[cfg(doctest)]
mod depth;
pub mod golden;
pub mod kit;
pub mod planted_bugs;
pub mod raw_api;
pub mod searches;
pub mod seeds;
