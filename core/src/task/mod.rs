//! Coordination of concurrent calls: work that they share, and queues in which they wait.

pub(crate) mod key_queue;
pub(crate) mod shared_load;
pub(crate) mod singleflight;
