//! Errors and keyspaces.

mod config;
mod error_advice;
mod errors;
mod keyspaces;
