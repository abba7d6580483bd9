//! Reads of snapshots and transactions: single keys, batches and scans.
//!
//! | File | Contents |
//! |---|---|
//! | `snapshot` | `Snapshot` |
//! | `options` | the read options of snapshots, transactions and requests |
//! | `key_list` | the sorting of a batch's keys |
//! | `scan` | `Scan`, for snapshots, transactions and raw data |

#[macro_use]
mod options;

pub(crate) mod key_list;
pub(crate) mod scan;
pub(crate) mod snapshot;
