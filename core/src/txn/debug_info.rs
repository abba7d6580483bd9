//! Reports the MVCC records that TiKV attaches to the rejection of a commit that must not fail.
//! (client-go: `ExtractDebugInfoStrFromKeyErr`)

use tikv_proto::kvrpcpb::{KeyError, MvccDebugInfo, MvccLock, MvccValue, MvccWrite};

use super::key_error::{KeyFailure, check_key_error};
use super::lock::verdict::TxnOutcome;
use crate::base::key::are_redacted;
use crate::base::{Result, Timestamp};
use crate::driver::Io;
use crate::telemetry::event::Event;

/// The maximum number of items that are printed of each list. TiKV lists new versions first.
const ITEMS_MAX: usize = 32;
/// The maximum number of bytes that are printed of each key or value.
const BYTES_MAX: usize = 256;

/// Reports the debug information in the rejection of a commit, if it has any.
pub(crate) fn report_rejected_commit(
    io: &Io<'_>,
    start_ts: Timestamp,
    commit_ts: Timestamp,
    error: &KeyError,
) {
    if let Some(mvcc) = describe(error, are_redacted()) {
        io.report(&Event::CommitRejected {
            start_ts,
            commit_ts,
            cause: KeyFailure::from(error.clone()).into_error(),
            mvcc,
        });
    }
}

/// Fails with the key error of a response to a commit or a resolution, and reports its records.
pub(crate) fn check_outcome_applied(
    io: &Io<'_>,
    start_ts: Timestamp,
    outcome: TxnOutcome,
    error: Option<Box<KeyError>>,
) -> Result<()> {
    if let TxnOutcome::Committed(commit_ts) = outcome
        && let Some(error) = &error
    {
        report_rejected_commit(io, start_ts, commit_ts, error);
    }
    check_key_error(error)
}

fn describe(error: &KeyError, is_redacted: bool) -> Option<String> {
    let info = error.debug_info.as_ref()?;
    let printer = RecordPrinter { is_redacted };
    Some(list(&info.mvcc_info, |key| printer.records(key)))
}

fn list<T>(items: &[T], print: impl Fn(&T) -> String) -> String {
    let mut printed: Vec<String> = items.iter().take(ITEMS_MAX).map(print).collect();
    if items.len() > ITEMS_MAX {
        printed.push(format!("{} more", items.len() - ITEMS_MAX));
    }
    format!("[{}]", printed.join(", "))
}

/// Prints records field by field: the debug output of wire messages is not redacted.
struct RecordPrinter {
    is_redacted: bool,
}

impl RecordPrinter {
    fn bytes(&self, bytes: &[u8]) -> String {
        if self.is_redacted {
            return "?".into();
        }
        match bytes.len() {
            0..=BYTES_MAX => format!("\"{}\"", bytes.escape_ascii()),
            len => format!("\"{}\".. ({len} bytes)", bytes[..BYTES_MAX].escape_ascii()),
        }
    }

    fn records(&self, info: &MvccDebugInfo) -> String {
        let key = self.bytes(&info.key);
        let Some(mvcc) = &info.mvcc else {
            return format!("{{key: {key}}}");
        };
        let lock = mvcc.lock.as_ref().map(|lock| self.lock(lock));
        format!(
            "{{key: {key}, lock: {}, writes: {}, values: {}}}",
            lock.as_deref().unwrap_or("none"),
            list(&mvcc.writes, |write| self.write(write)),
            list(&mvcc.values, |value| self.value(value)),
        )
    }

    fn lock(&self, lock: &MvccLock) -> String {
        format!(
            "{{type: {:?}, start_ts: {}, for_update_ts: {}, ttl: {}, txn_size: {}, primary: {}, \
             short_value: {}, async_commit: {}, secondaries: {}, rollback_ts: {}}}",
            lock.r#type(),
            lock.start_ts,
            lock.for_update_ts,
            lock.ttl,
            lock.txn_size,
            self.bytes(&lock.primary),
            self.bytes(&lock.short_value),
            lock.use_async_commit,
            list(&lock.secondaries, |key| self.bytes(key)),
            list(&lock.rollback_ts, u64::to_string),
        )
    }

    fn write(&self, write: &MvccWrite) -> String {
        let rollback = if write.has_overlapped_rollback {
            ", overlapped_rollback"
        } else {
            ""
        };
        let fence = if write.has_gc_fence {
            format!(", gc_fence: {}", write.gc_fence)
        } else {
            String::new()
        };
        format!(
            "{{type: {:?}, start_ts: {}, commit_ts: {}, short_value: {}{rollback}{fence}}}",
            write.r#type(),
            write.start_ts,
            write.commit_ts,
            self.bytes(&write.short_value),
        )
    }

    fn value(&self, value: &MvccValue) -> String {
        let start_ts = value.start_ts;
        let value = self.bytes(&value.value);
        format!("{{start_ts: {start_ts}, value: {value}}}")
    }
}

#[cfg(test)]
mod tests {
    use tikv_proto::kvrpcpb::{DebugInfo, MvccInfo, Op, TxnLockNotFound};

    use super::*;

    fn lock_not_found(mvcc: Option<MvccInfo>) -> KeyError {
        let debug_info = mvcc.map(|mvcc| DebugInfo {
            mvcc_info: vec![MvccDebugInfo {
                key: "byte".into(),
                mvcc: Some(mvcc.into()),
            }],
        });
        KeyError {
            txn_lock_not_found: Some(TxnLockNotFound { key: "byte".into() }),
            debug_info,
            ..Default::default()
        }
    }

    /// (client-go: TestExtractDebugInfoStrFromKeyErr)
    #[test]
    fn extract_debug_info_str_from_key_err() {
        assert_eq!(describe(&lock_not_found(None), false), None);
        let error = lock_not_found(Some(MvccInfo {
            lock: Some(MvccLock {
                r#type: Op::Del.into(),
                start_ts: 128,
                primary: "k1".into(),
                secondaries: vec!["k1".into(), "k2".into()],
                short_value: "v1".into(),
                ..Default::default()
            }),
            writes: vec![MvccWrite {
                r#type: Op::Insert.into(),
                start_ts: 64,
                commit_ts: 86,
                short_value: vec![1, 2, 3].into(),
                ..Default::default()
            }],
            values: vec![MvccValue {
                start_ts: 64,
                value: vec![0x11, 0x12].into(),
            }],
        }));
        let text = |[key, k1, v1, k2, short, long]: [&str; 6]| {
            format!(
                "[{{key: {key}, lock: {{type: Del, start_ts: 128, for_update_ts: 0, ttl: 0, \
                 txn_size: 0, primary: {k1}, short_value: {v1}, async_commit: false, \
                 secondaries: [{k1}, {k2}], rollback_ts: []}}, \
                 writes: [{{type: Insert, start_ts: 64, commit_ts: 86, short_value: {short}}}], \
                 values: [{{start_ts: 64, value: {long}}}]}}]"
            )
        };
        let plain = ["byte", "k1", "v1", "k2", r"\x01\x02\x03", r"\x11\x12"];
        let plain = plain.map(|bytes| format!("\"{bytes}\""));
        let plain = plain.each_ref().map(String::as_str);
        assert_eq!(describe(&error, false), Some(text(plain)));
        assert_eq!(describe(&error, true), Some(text(["?"; 6])));
    }

    #[test]
    fn many_large_versions_are_cut() {
        let value = MvccValue {
            start_ts: 1,
            value: vec![b'x'; 100_000].into(),
        };
        let error = lock_not_found(Some(MvccInfo {
            values: vec![value; 100],
            ..Default::default()
        }));
        let text = describe(&error, false).unwrap();
        assert!(text.contains("(100000 bytes)") && text.contains("68 more"));
        assert!(text.len() < 16 * 1024, "{}", text.len());
    }
}
