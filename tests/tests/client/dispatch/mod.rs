//! Requests to regions: their concurrency, and their retries after a fault.

mod concurrency;
mod recovery;
