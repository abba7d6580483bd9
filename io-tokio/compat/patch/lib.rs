//! `tikv-client-compat` under the name of a crate that it replaces, for `[patch.crates-io]`.

pub use tikv_client::*;
