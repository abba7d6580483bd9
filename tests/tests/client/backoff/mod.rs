//! Backoffs and retries.

mod applications;
