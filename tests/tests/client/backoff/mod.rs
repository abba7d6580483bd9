//! Backoffs and retries.

mod applications;
mod without_retries;
