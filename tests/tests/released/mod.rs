//! Format 1: the names, bytes and files that users of a release depend on.
//!
//! All expected values are literals, taken from the releases `764d7d0` to 0.1.4.
//! If a test here fails, repair the code and keep the value. A new option or format gets a new
//! test. The command lines have such modules in their own packages, and
//! `io-tokio/cli/tests/copy/samples` has the export files and the records of copies.

mod barriers;
mod codec;
mod commit_tokens;
mod configuration;
mod exports;
mod gc_claims;
mod implementations;
mod inference;
mod keyspaces;
#[cfg(unix)]
mod losses;
mod retry_loops;

use tikv_mock::Cluster;

/// A cluster whose clients are in the keyspace 258 (`0x000102`), which shows byte order and number
/// base.
fn in_keyspace_258() -> Cluster {
    let ids = 1..=258;
    let cluster = ids.fold(Cluster::builder(), |builder, id| {
        builder.keyspace(format!("tenant{id}"))
    });
    cluster.start().in_keyspace("tenant258")
}
