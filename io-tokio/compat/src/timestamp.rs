//! Timestamps in the form in which PD sends them.

/// A timestamp of PD. [`TimestampExt`] converts it from and to a version.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Timestamp {
    /// Milliseconds since the Unix epoch.
    pub physical: i64,
    /// The counter within the millisecond, below 2^18.
    pub logical: i64,
    /// Zero in all timestamps that this crate returns.
    pub suffix_bits: u32,
}

/// Conversions between a timestamp and its version, the number by which TiKV orders writes.
pub trait TimestampExt: Sized {
    /// Returns the version.
    fn version(&self) -> u64;
    /// Creates the timestamp of a version.
    fn from_version(version: u64) -> Self;
    /// Creates the timestamp of a version, or `None` for zero.
    fn try_from_version(version: u64) -> Option<Self>;
}

impl TimestampExt for Timestamp {
    fn version(&self) -> u64 {
        let first = tikv::Timestamp::new(self.physical as u64, 0);
        first.as_u64().wrapping_add(self.logical as u64)
    }

    fn from_version(version: u64) -> Self {
        tikv::Timestamp::from_u64(version).into()
    }

    fn try_from_version(version: u64) -> Option<Self> {
        (version != 0).then(|| Self::from_version(version))
    }
}

impl From<tikv::Timestamp> for Timestamp {
    fn from(native: tikv::Timestamp) -> Self {
        Timestamp {
            physical: native.physical_ms() as i64,
            logical: native.logical() as i64,
            suffix_bits: 0,
        }
    }
}

impl From<&Timestamp> for tikv::Timestamp {
    fn from(timestamp: &Timestamp) -> Self {
        Self::from_u64(timestamp.version())
    }
}
