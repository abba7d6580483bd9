//! The tests of a store's health.

mod machine;
mod slowness;
