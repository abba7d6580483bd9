//! The transactional API: its client, transactions, snapshots and their blocking forms.

mod blocking;
mod client;
mod comparison;
mod drop_check;
mod ending;
mod options;
mod read_check;
mod read_set;
mod reader;
mod reads;
mod repeat;
mod start_timestamps;
mod txn;

pub use self::blocking::{SyncSnapshot, SyncTransaction, SyncTransactionClient};
pub use self::client::{Client, ResolveLocksOptions};
pub use self::options::{CheckLevel, HeartbeatOption, TransactionOptions};
pub use self::reads::Snapshot;
pub use self::txn::{Mutation, Transaction};
pub use crate::proto::ProtoLockInfo;
