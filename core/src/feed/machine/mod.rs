//! The state of one feed. It takes messages, the results of jobs and the time, and returns
//! [`FeedStep`]s and batches. No I/O, no clock.
//!
//! ```text
//!          leader          room for        row             the safe point
//!          found           a scan          INITIALIZED     is not above it
//! Locating ──────▶ Queued ────────▶ Scanning ───────▶ Checking ───────▶ Live
//!     ▲                                                                  │
//!     └──── from any stage: an error, silence, or a newer region ────────┘
//! ```
//!
//! The first two are a `PieceStage`; the others are the `ScanPhase` of a registered piece.
//!
//! | file | holds |
//! |---|---|
//! | `state` | the state of a piece, and the steps |
//! | `feed` | passes, registrations and their ends |
//! | `messages` | the responses of stores |
//! | `timers` | the ticks, and silence |
//! | `stalls` | locks that hold the feed back |
//! | `disk` | the jobs for the backlog's file |
//! | `reports` | the warnings of a feed that is behind |

mod disk;
mod feed;
mod messages;
mod planted;
mod reports;
mod stalls;
mod state;
#[cfg(test)]
mod tests;
mod timers;

pub(super) use disk::DiskUse;
pub(crate) use feed::FeedMachine;
pub(super) use stalls::STALL_MAX;
pub(super) use state::{
    BlockingLock, FeedStep, LocateJob, LockFindings, LockRound, Preparation, SafePointJob,
    StalledPiece,
};
pub(super) use timers::TICK;
