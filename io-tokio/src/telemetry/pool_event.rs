//! The events of the connections to a store that metrics record.

#![cfg_attr(
    not(feature = "metrics"),
    allow(dead_code, reason = "only metrics read them")
)]

use tikv_core::batch_commands::mux::MuxStats;
use tikv_core::driver::{Instant, TransportError};

/// An event of a pool. `conn` is the index of a connection in it.
#[derive(Clone, Copy, Debug)]
pub(crate) enum PoolEvent<'a> {
    /// A request has arrived at an empty queue.
    HeadArrived,
    /// A request was refused because every connection is in its reconnect backoff.
    NoConnection,
    /// A writer has taken a frame. `pending` requests were queued before that.
    FrameSent {
        conn: usize,
        requests: u64,
        pending: usize,
    },
    /// A frame has arrived at `at`, and has been processed.
    FrameReceived {
        conn: usize,
        at: Instant,
        tikv_send_time_ns: u64,
        before: MuxStats,
        after: MuxStats,
    },
    /// The response to a cancelled request has arrived.
    LateResponse { conn: usize, sent_at: Instant },
    /// A request has ended. `sent_at` is `None` if it was not sent.
    RequestEnded {
        queued_at: Instant,
        sent_at: Option<Instant>,
        outcome: Outcome<'a>,
    },
    /// An attempt to connect has ended.
    Connected {
        conn: usize,
        began: Instant,
        is_ok: bool,
    },
    /// An open stream has ended.
    Broken { conn: usize },
    /// The task of a connection has panicked.
    Panicked,
    /// The connections were closed. The value is the time at which closing began.
    Recycled(Instant),
}

/// The end of a request.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Outcome<'a> {
    Response,
    Cancelled,
    Failed(&'a TransportError),
}
