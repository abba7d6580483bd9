//! Errors and keyspaces.

mod error_advice;
mod errors;
mod keyspaces;
