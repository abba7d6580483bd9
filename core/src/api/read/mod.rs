//! Reads of snapshots and transactions: single keys, batches and scans.
//!
//! | File | Contents |
//! |---|---|
//! | `snapshot`, `options` | `Snapshot`, and its read options |
//! | `point`, `key_list` | gets and batch gets, and the sorting of a batch's keys |
//! | `scan` | `Scan`, for snapshots, transactions and raw data |

pub(crate) mod key_list;
mod options;
pub(crate) mod point;
pub(crate) mod scan;
pub(crate) mod snapshot;
