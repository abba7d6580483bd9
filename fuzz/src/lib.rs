//! What the fuzz targets do with their input. A target itself is one line; the code stands here so
//! that `cargo test --workspace` compiles and lints it, and replays the corpus.
//!
//! | module | holds |
//! |---|---|
//! | [`codec`] | laws of the key encoding, of ranges, and of the catalogue of requests |
//! | [`frame`] | laws of the frames of the BatchCommands stream |
//! | [`parser`] | laws of the parsers of files and of typed text |
//! | [`simulation`] | a whole run of the simulator, with its checks |
//! | [`application`] | calls of an application in a [`world`] whose servers may respond anything |
//! | [`world`] | steps the core in virtual time |
//! | [`faulty_server`] | a simulated cluster whose responses the script changes |
//! | [`faulty_feed`] | the same for the messages of a change feed |
//! | [`script`] | the input, taken byte by byte |
//!
//! A law that does not hold is a panic; so is an operation that never ends.

#![forbid(unsafe_code)]

pub mod application;
pub mod codec;
#[cfg(test)]
mod corpus;
pub mod faulty_feed;
pub mod faulty_server;
pub mod frame;
pub mod parser;
pub mod script;
pub mod simulation;
pub mod world;

// The parsers of `tikv-cli` and one of `tikv` are private, so their files are compiled here, under
// the paths that they have in their crates. They use only names that `tikv` has from the core.
extern crate tikv_core as tikv;

#[allow(dead_code)]
#[path = "../../io-tokio/src/net/address.rs"]
mod address;
mod copy;
#[allow(dead_code)]
#[path = "../../io-tokio/cli/src/key.rs"]
mod key;
#[allow(dead_code)]
#[path = "../../io-tokio/cli/src/output.rs"]
mod output;
#[allow(dead_code)]
#[path = "../../io-tokio/cli/src/start.rs"]
mod start;
#[path = "../../io-tokio/cli/src/units.rs"]
mod units;
#[allow(dead_code)]
#[path = "../../io-tokio/cli/src/value_limit.rs"]
mod value_limit;

/// Stands in for the module of `tikv-cli`, whose warnings would flood the fuzzer's output.
mod failure {
    pub(crate) type Failure = Box<dyn std::error::Error + Send + Sync>;

    pub(crate) fn warn(message: impl std::fmt::Display) {
        assert!(!message.to_string().is_empty());
    }
}
