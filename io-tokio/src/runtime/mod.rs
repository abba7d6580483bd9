//! Time, locks and tasks on tokio.

pub(crate) mod clock;
pub(crate) mod deadlines;
pub(crate) mod sync;
pub(crate) mod tasks;
pub(crate) mod timers;
pub(crate) mod writer;
