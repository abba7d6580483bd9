//! The application's trace context, sent with each request.

use std::ops::BitOr;

use bytes::Bytes;

/// The trace that requests belong to. It is sent with each request, so that a server with tracing
/// records its events under the same id (client-go: `ContextWithTraceID`, `TraceControlFlags`).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct TraceContext {
    /// Identifies the trace, such as the 16 bytes of an OpenTelemetry trace id.
    pub id: Bytes,
    /// The events that the server records: the bits of [`TraceFlags`].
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

    /// As [`flags`](Self::flags), with typed flags.
    pub fn control(self, flags: TraceFlags) -> Self {
        self.flags(flags.bits())
    }

    /// The [flags](field@Self::flags), typed (client-go: `GetTraceControlFlags`).
    pub fn control_flags(&self) -> TraceFlags {
        TraceFlags::from_bits(self.flags)
    }
}

/// The events that a server records for a trace (client-go: `TraceControlFlags`).
///
/// ```
/// use tikv_core::{TraceContext, TraceFlags};
///
/// let trace = TraceContext::new("id").control(TraceFlags::REQUESTS | TraceFlags::READ_DETAILS);
/// assert!(trace.control_flags().contains(TraceFlags::READ_DETAILS));
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct TraceFlags(u64);

impl TraceFlags {
    /// Records nothing.
    pub const NONE: Self = Self(0);
    /// Logs each event immediately, not only after a failure (client-go: `FlagImmediateLog`).
    pub const IMMEDIATE_LOG: Self = Self(TraceContext::IMMEDIATE_LOG);
    /// Records request and response events (client-go: `FlagTiKVCategoryRequest`).
    pub const REQUESTS: Self = Self(TraceContext::REQUESTS);
    /// Records the execution details of writes (client-go: `FlagTiKVCategoryWriteDetails`).
    pub const WRITE_DETAILS: Self = Self(TraceContext::WRITE_DETAILS);
    /// Records the execution details of reads (client-go: `FlagTiKVCategoryReadDetails`).
    pub const READ_DETAILS: Self = Self(TraceContext::READ_DETAILS);

    /// The flags of these bits. Unknown bits are kept, since a newer server may know them.
    pub const fn from_bits(bits: u64) -> Self {
        Self(bits)
    }

    /// The bits, as a server gets them.
    pub const fn bits(self) -> u64 {
        self.0
    }

    /// Whether all of `flags` are set (client-go: `Has`).
    pub const fn contains(self, flags: Self) -> bool {
        self.0 & flags.0 == flags.0
    }

    /// The flags of both, as by `|` (client-go: `With`).
    #[must_use]
    pub const fn union(self, flags: Self) -> Self {
        Self(self.0 | flags.0)
    }
}

impl BitOr for TraceFlags {
    type Output = Self;

    fn bitor(self, flags: Self) -> Self {
        self.union(flags)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALL: [TraceFlags; 4] = [
        TraceFlags::IMMEDIATE_LOG,
        TraceFlags::REQUESTS,
        TraceFlags::WRITE_DETAILS,
        TraceFlags::READ_DETAILS,
    ];

    fn set_in(flags: TraceFlags) -> [bool; 4] {
        ALL.map(|flag| flags.contains(flag))
    }

    /// (client-go: `TestTraceControlFlags_Has`)
    #[test]
    fn trace_control_flags_has() {
        let flags = TraceFlags::IMMEDIATE_LOG | TraceFlags::REQUESTS;
        assert_eq!(set_in(flags), [true, true, false, false]);
        assert_eq!(set_in(TraceFlags::default()), [false; 4]);
    }

    /// (client-go: `TestTraceControlFlags_With`)
    #[test]
    fn trace_control_flags_with() {
        let one = TraceFlags::NONE.union(TraceFlags::IMMEDIATE_LOG);
        assert_eq!(set_in(one), [true, false, false, false]);
        let two = one.union(TraceFlags::REQUESTS);
        assert_eq!(set_in(two), [true, true, false, false]);
        assert_eq!(two.union(TraceFlags::IMMEDIATE_LOG), two);
    }

    /// (client-go: `TestTraceControlFlags_CombinedOperations`)
    #[test]
    fn trace_control_flags_combined_operations() {
        let all = ALL.into_iter().fold(TraceFlags::NONE, TraceFlags::union);
        assert_eq!(set_in(all), [true; 4]);
    }

    /// (client-go: `TestTraceControlFlags_BitValues`)
    #[test]
    fn trace_control_flags_bit_values() {
        assert_eq!(ALL.map(TraceFlags::bits), [1, 2, 4, 8]);
        let all = ALL[0] | ALL[1] | ALL[2] | ALL[3];
        assert_eq!(TraceContext::new("id").control(all).flags, 0b1111);
    }
}
