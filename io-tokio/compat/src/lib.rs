//! The API of `tikv-client` 0.4 on the crate `tikv`.
