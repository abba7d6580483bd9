//! The change data service of stores, `cdcpb.ChangeData/EventFeedV2` (TiKV: `components/cdc`).
//!
//! A host opens a call, passes its requests on, and takes its messages. Live rows come from the
//! writes that a leader applies, and the rows of a scan from a snapshot. Nothing is done while no
//! region is registered.
//!
//! | subject | where |
//! |---|---|
//! | calls and their queues | `calls`, `queue` |
//! | the start and the end of registrations | `registration`, `bounds`, `error` |
//! | rows | `scan`, `live`, `row`, `record_tail` |
//! | resolved timestamps | `resolved_ts` |
//! | faults on demand, and counters | `control` |
//!
//! Deliberately absent: the rows of raw feeds, ingested files, the watchdog for idle calls, and
//! the differences of stores before 8.5.4.

mod bounds;
mod calls;
mod control;
mod error;
mod live;
mod queue;
mod record_tail;
mod registration;
mod resolved_ts;
mod row;
mod scan;
mod state;

pub use self::control::{ChangeDataStats, RegistrationInfo};
pub use self::error::RegistrationError;
pub(crate) use self::state::ChangeData;
pub use self::state::{CallEnd, FeedCallId, ScanPace};
pub(crate) use state::DiskSettings;
