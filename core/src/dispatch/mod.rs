//! Requests to regions.
//!
//! | file | holds |
//! |---|---|
//! | `region` | one request, until a replica of one region answers |
//! | `place` | one request, until the region at a place answers |
//! | `fan_out` | requests to all regions that hold some keys |
//! | `concurrency` | how many requests of one call may be in flight |
//! | `probe` | whether a store has the API version and the TTLs that a request needs |
//! | `commit_point` | whether a caller who leaves can still forbid a commit |
//! | `sent` | which keys may be locked, and need a rollback |
//! | `batch` | which keys travel in one request |
//! | `cursor` | how far a range has been gone through |
//! | `page` | the rows of one response to a scan |
//! | `split` | splits regions |

mod batch;
pub(crate) mod concurrency;
mod cursor;
pub(crate) mod fan_out;
mod page;
mod sent_items;
pub(crate) mod split;
mod storage_check;
mod to_key;
mod to_region;

pub(crate) use batch::cut;
pub(crate) use concurrency::concurrency;
pub(crate) use cursor::ScanCursor;
pub(crate) use fan_out::{
    Batch, BatchOutcome, BatchWork, KeyWork, Policy, fan_out, index_of, key_of, to_bytes,
};
pub use page::{Page, PageIter};
pub(crate) use sent_items::SentItems;
pub(crate) use split::{presplit, split, until_scattered};
pub(crate) use storage_check::{CheckedStore, Need, require};
pub(crate) use to_key::{Failed, send_to};
pub(crate) use to_region::{CommitGuard, CommitParts, Kind, SendOptions, SendOutcome, response_to, send};
