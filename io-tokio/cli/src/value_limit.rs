//! The largest value of a write. It is checked before the value is read or generated.

use std::io::{self, Read};

use tikv::error::Escaped;
use tikv::{Error, Key};

use crate::failure::Failure;

/// Eight times the default of TiKV's `raft-entry-max-size`, which a client can't query.
pub(crate) const RAW_BYTES_MAX: usize = 64 << 20;

pub(crate) enum ValueLimit {
    /// The limit of a raw value.
    Raw(usize),
    /// The limit of a key and its value in a transaction.
    Entry { key: Key, limit: usize },
}

impl ValueLimit {
    pub(crate) fn raw(bytes: Option<usize>) -> Self {
        ValueLimit::Raw(bytes.unwrap_or(RAW_BYTES_MAX))
    }

    /// Refuses a value of this length if it is too large.
    pub(crate) fn check(&self, len: u64) -> Result<(), Failure> {
        if len <= self.bytes() {
            return Ok(());
        }
        Err(match self {
            ValueLimit::Raw(_) => self.exceeded(format!("the value of {len} bytes")),
            ValueLimit::Entry { key, limit } => {
                let size = usize::try_from(len).unwrap_or(usize::MAX);
                let (key, size, limit) = (key.clone(), size.saturating_add(key.len()), *limit);
                Error::EntryTooLarge { key, size, limit }.into()
            }
        })
    }

    /// Reads a value of unknown length, and at most one byte beyond the limit.
    pub(crate) fn read(&self, source: impl Read) -> io::Result<Result<Vec<u8>, Failure>> {
        let mut value = Vec::new();
        let mut source = source.take(self.bytes().saturating_add(1));
        source.read_to_end(&mut value)?;
        Ok(match source.limit() {
            0 => Err(self.exceeded(format!("the value of more than {} bytes", self.bytes()))),
            _ => Ok(value),
        })
    }

    fn bytes(&self) -> u64 {
        match self {
            ValueLimit::Raw(limit) => *limit as u64,
            ValueLimit::Entry { key, limit } => limit.saturating_sub(key.len()) as u64,
        }
    }

    fn exceeded(&self, value: String) -> Failure {
        match self {
            ValueLimit::Raw(limit) => format!(
                "{value} is too large, the limit is {limit}; raise `--max-value-bytes` if TiKV's \
                 raftstore.raft-entry-max-size allows more"
            ),
            ValueLimit::Entry { key, limit } => format!(
                "{value} at key {} is too large, the limit is {limit} with the key \
                 (Config::txn.max_entry_bytes)",
                Escaped::new(key)
            ),
        }
        .into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reading_stops_one_byte_beyond_the_limit() {
        let (key, limit) = ("key".into(), 8);
        for limit in [ValueLimit::Raw(5), ValueLimit::Entry { key, limit }] {
            assert!(limit.check(5).is_ok() && limit.check(6).is_err());
            assert_eq!(limit.read(&b"12345"[..]).unwrap().unwrap(), b"12345");
            let mut source = &b"123456789"[..];
            let error = limit.read(&mut source).unwrap().unwrap_err().to_string();
            assert!(error.contains("more than 5 bytes"), "{error}");
            assert_eq!(source, b"789");
        }
    }
}
