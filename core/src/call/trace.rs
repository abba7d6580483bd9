//! The application's trace context, sent with each request.

use bytes::Bytes;

/// The trace that requests belong to. It is sent with each request, so that a server with tracing
/// records its events under the same id (client-go: `ContextWithTraceID`, `TraceControlFlags`).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct TraceContext {
    /// Identifies the trace, such as the 16 bytes of an OpenTelemetry trace id.
    pub id: Bytes,
    /// The events that the server records: a bitwise OR of the constants of this type.
    pub flags: u64,
}

impl TraceContext {
    /// Logs each event immediately, not only after a failure.
    pub const IMMEDIATE_LOG: u64 = 1;
    /// Records request and response events.
    pub const REQUESTS: u64 = 1 << 1;
    /// Records the execution details of writes.
    pub const WRITE_DETAILS: u64 = 1 << 2;
    /// Records the execution details of reads.
    pub const READ_DETAILS: u64 = 1 << 3;

    /// Creates a trace for which the server records only request events.
    pub fn new(id: impl Into<Bytes>) -> Self {
        TraceContext {
            id: id.into(),
            flags: TraceContext::REQUESTS,
        }
    }

    /// Sets the flags that select what the server records.
    pub fn flags(mut self, flags: u64) -> Self {
        self.flags = flags;
        self
    }
}
