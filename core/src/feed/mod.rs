//! The change feed: follows a range through TiKV's `cdcpb.ChangeData` service, and orders its rows.
//!
//! A *piece* is the part of the range in one region. A *registration* subscribes to a piece at the
//! region's leader: the store scans the versions after a timestamp, and then sends each write, and
//! every second a *resolved timestamp*, below which no commit is still to come. The least one of
//! all pieces is the feed's checkpoint. A feed's registrations at one store share a gRPC *stream*.
//!
//! A scan is not in commit order, so a backlog can't be delivered as it arrives. When memory is
//! full, the feed writes changes to disk. If the feed has no disk, or the disk is full too, the
//! feed keeps only the changes up to a *horizon*. Once all these changes have arrived, and the
//! application has taken them, the feed begins a new *pass* with new registrations.
//!
//! | file | holds |
//! |---|---|
//! | `scope` | the ranges that can be watched, and the requests for them |
//! | `change` | a change, and a batch |
//! | `spill` | the changes on disk |
//! | `changes` | the changes that wait for the application, the horizon and the batches |
//! | `rows` | the matching of one registration's prewrites and commits |
//! | `pieces` | the division of the range |
//! | `store_stream` | the registrations of one store |
//! | `verdict` | the meaning of each error |
//! | `activity` | the times of a stream's last messages |
//! | `crowding` | the rule for leaving a stream on which other feeds are busy |
//! | `missing_lock` | the remedies for a lock that a store tracks although it is gone |
//! | `machine` | the state of a feed, which turns inputs into steps |
//! | `shared_stream` | one stream to a store for many feeds |
//! | `client_feeds` | the state that the feeds of a client share |
//! | `lookups` | the requests that find leaders and raw data |
//! | `lock_round` | the requests that find and remove locks |
//! | `task` | the background task that performs the steps and reads the streams |
//!
//! Only `spill::job` and the files after `machine` have I/O.
//!
//! Tests: `cargo test --workspace --lib --test client feed::`

mod activity;
mod change;
mod changes;
mod client_feeds;
mod crowding;
mod lock_round;
mod lookups;
mod machine;
mod missing_lock;
mod pieces;
mod planted;
mod rows;
mod scope;
mod shared_stream;
mod spill;
mod store_stream;
mod task;
mod verdict;

pub use change::{Change, ChangeBatch};
pub(crate) use changes::FeedLimits;
pub(crate) use client_feeds::ClientFeeds;
pub(crate) use lookups::FeedLookups;
pub(crate) use machine::FeedMachine;
pub(crate) use scope::FeedScope;
pub(crate) use task::SharedFeed;
