//! Translates TiKV's error texts into errors that name the problem and the next step.
//!
//! TiKV has no codes for them, only texts in two forms. Key errors have the debug output of nested
//! error types, such as `Error(Txn(Error(InvalidReqRange { .. })))`; raw commands and range
//! deletions have a sentence. Both may contain keys and values as they are stored, so a known
//! refusal repeats nothing but numbers, and an unknown one honours
//! [`redact_keys`](crate::redact_keys). The table test is the specification.

use super::{ENTRY_TOO_LARGE, Error, INCOMPATIBLE_REQUEST};
use crate::base::key::are_redacted;

/// The reason for which TiKV refused a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    /// The cluster has API v2, and the request API v1.
    KeyspaceMissing,
    /// The cluster has API v1, and the request API v2.
    KeyspaceUnexpected,
    /// A transactional request went to a cluster with API v1 and TTL.
    RawOnly,
    /// With API v2, a key or a range lacks the prefix that the request needs.
    KeyMode,
    TtlNotEnabled,
    /// A raw batch has different numbers of TTLs and pairs.
    TtlCount,
    UnknownColumnFamily,
    ColumnFamilyInKeyspace,
    KeyTooLarge,
    EmptyRequest,
    /// The bounds of a scan are not within its region.
    RangeBeyondRegion,
    /// A commit timestamp is not above the start timestamp.
    CommitBeforeStart,
    Committed,
    /// The locks of a pessimistic transaction had expired, or were lost with the leader that kept
    /// them in memory.
    LocksLost,
    /// A commit has found neither its lock nor its record.
    LockNotFound,
    LockTypeMismatch,
    LockIfExistsWithoutValues,
    FlushOutOfOrder,
    /// Stored data can't be decoded, or a part of it is missing.
    InvalidData,
    StorageFailure,
    Unknown,
}

/// The names of TiKV's error types (`storage::ErrorInner`, and those of `txn`, `mvcc` and `kv`
/// within it).
const NAMES: &[(&str, Refusal)] = &[
    (API_VERSION, Refusal::KeyspaceMissing),
    ("InvalidKeyMode", Refusal::KeyMode),
    ("InvalidKeyRangeMode", Refusal::KeyMode),
    ("TtlNotEnabled", Refusal::TtlNotEnabled),
    ("TtlLenNotEqualsToPairs", Refusal::TtlCount),
    ("InvalidCf", Refusal::UnknownColumnFamily),
    ("CfDeprecated", Refusal::ColumnFamilyInKeyspace),
    ("KeyTooLarge", Refusal::KeyTooLarge),
    ("EmptyRequest", Refusal::EmptyRequest),
    ("InvalidReqRange", Refusal::RangeBeyondRegion),
    ("InvalidTxnTso", Refusal::CommitBeforeStart),
    ("Committed", Refusal::Committed),
    ("PessimisticLockNotFound", Refusal::LocksLost),
    ("PessimisticLockRolledBack", Refusal::LocksLost),
    ("TxnLockNotFound", Refusal::LockNotFound),
    ("LockTypeNotMatch", Refusal::LockTypeMismatch),
    ("LockIfExistsFailed", Refusal::LockIfExistsWithoutValues),
    ("GenerationOutOfOrder", Refusal::FlushOutOfOrder),
    ("BadFormat", Refusal::InvalidData),
    ("Codec", Refusal::InvalidData),
    ("KeyVersion", Refusal::InvalidData),
    ("DefaultNotFound", Refusal::InvalidData),
    ("Io", Refusal::StorageFailure),
    ("Status", Refusal::StorageFailure),
];

/// The beginnings of the sentences that TiKV prints for some of these types.
const SENTENCES: &[(&str, &str)] = &[
    ("Api version in request does not match", API_VERSION),
    ("Key mode mismatched", "InvalidKeyMode"),
    ("ttl is not enabled", "TtlNotEnabled"),
    ("The length of ttls", "TtlLenNotEqualsToPairs"),
    ("invalid cf name", "InvalidCf"),
    ("cf is deprecated", "CfDeprecated"),
    ("max key size exceeded", "KeyTooLarge"),
    ("an empty request", "EmptyRequest"),
    ("Request range exceeds bound", "InvalidReqRange"),
    ("Invalid transaction tso", "InvalidTxnTso"),
    ("bad format", "BadFormat"),
    ("default not found", "DefaultNotFound"),
    ("Storage Engine", "Status"),
];

const API_VERSION: &str = "ApiVersionNotMatched";

/// An error type of TiKV that is listed in [`NAMES`], and its meaning.
#[derive(Clone, Copy)]
struct KnownType {
    name: &'static str,
    refusal: Refusal,
}

impl KnownType {
    fn named(type_name: &str) -> Option<Self> {
        let &(name, refusal) = NAMES.iter().find(|(name, _)| *name == type_name)?;
        Some(KnownType { name, refusal })
    }
}

/// The client's words for a refusal.
struct Explanation {
    problem: &'static str,
    /// The next step for the caller.
    step: &'static str,
}

impl Refusal {
    /// Classifies an error text from TiKV.
    pub(crate) fn of(text: &str) -> Self {
        recognize(text).map_or(Refusal::Unknown, |known_type| known_type.refusal)
    }

    /// The problem and the next step; `None` if this refusal has no fixed words.
    fn explanation(self) -> Option<Explanation> {
        let (problem, step) = match self {
            Refusal::KeyspaceMissing => (
                "the cluster has API v2, and this client has no keyspace",
                "set `Config::keyspace`",
            ),
            Refusal::KeyspaceUnexpected => (
                "this client has a keyspace, and the cluster has API v1",
                "leave `Config::keyspace` unset, or use a cluster with storage.api-version = 2",
            ),
            Refusal::RawOnly => (
                "a cluster with API v1 and storage.enable-ttl serves only raw requests",
                "use a raw client, or a cluster with API v2 or without storage.enable-ttl",
            ),
            Refusal::KeyMode => (
                "the cluster has API v2, and a key is outside the keyspaces for this kind of request",
                "set `Config::keyspace`, and send raw requests with a raw client only",
            ),
            Refusal::TtlNotEnabled => (
                "ttl is not enabled in this cluster",
                "do without a TTL, or use a cluster that was created with storage.enable-ttl",
            ),
            Refusal::TtlCount => (
                "the numbers of TTLs and of pairs differ",
                "give one TTL, or one for each pair",
            ),
            Refusal::UnknownColumnFamily => (
                "the column family does not exist",
                "use `default`, `lock` or `write`",
            ),
            Refusal::ColumnFamilyInKeyspace => (
                "keyspaces have no column families",
                "remove `with_column_family`, or leave `cf` empty",
            ),
            Refusal::KeyTooLarge => (
                "a key exceeds TiKV's storage.max-key-size",
                "use a shorter key, or raise that setting",
            ),
            Refusal::EmptyRequest => ("the write has no keys", "send at least one"),
            Refusal::RangeBeyondRegion => (
                "a scan reaches beyond its region, as reverse scans do where raw data has split a region",
                "scan forward, and separate raw and transactional data by clusters or keyspaces",
            ),
            Refusal::CommitBeforeStart => (
                "the commit timestamp is not above the start timestamp",
                "get a new timestamp from PD for the commit",
            ),
            Refusal::Committed => (
                "the transaction is committed already",
                "do not roll it back or repeat it",
            ),
            Refusal::LockTypeMismatch => (
                "the transaction has another kind of lock on a key",
                "use each start timestamp for one transaction only",
            ),
            Refusal::LockIfExistsWithoutValues => (
                "a lock request for existing keys does not ask for their values",
                "set `return_values`",
            ),
            Refusal::FlushOutOfOrder => (
                "a flush arrived after a later one of its transaction",
                "begin the transaction again",
            ),
            Refusal::InvalidData => (
                "the store cannot decode its data",
                "check that no raw client writes to this range, and read TiKV's log",
            ),
            Refusal::StorageFailure => (
                "the storage engine has failed",
                "check the disk of the store, and read TiKV's log",
            ),
            // `Error::Restart` names the next step.
            Refusal::LocksLost | Refusal::LockNotFound | Refusal::Unknown => return None,
        };
        Some(Explanation { problem, step })
    }
}

/// The error for a text with which TiKV refused a request.
pub(crate) fn rejection(text: &str) -> Error {
    let Some(KnownType { name, refusal }) = recognize(text) else {
        let message = format!("{}; TiKV's log has the details", summary(text)).into();
        return Error::Aborted { message };
    };
    let message = match (refusal, refusal.explanation()) {
        (Refusal::LocksLost, _) => return locks_lost(text),
        (Refusal::KeyTooLarge, Some(Explanation { problem, step })) => {
            let size = field(text, "size");
            let limit = field(text, "limit");
            format!("{problem} ({name}, size: {size}, limit: {limit}); {step}")
        }
        (_, Some(Explanation { problem, step })) => format!("{problem} ({name}); {step}"),
        (_, None) => format!("{name}; TiKV's log has the details"),
    };
    let message = message.into();
    Error::Aborted { message }
}

/// Checks the `error` field of a response that reports a refusal as a text, and success as an empty
/// one.
pub(crate) fn refused(text: &str) -> Result<(), Error> {
    if text.is_empty() {
        Ok(())
    } else {
        Err(rejection(text))
    }
}

/// The error of a transaction whose locks are gone, as this text says.
pub(crate) fn locks_lost(text: &str) -> Error {
    let message = format!("its locks expired or were lost ({})", summary(text)).into();
    Error::Restart { message }
}

/// The next step after a region error that waiting does not resolve, by its name.
pub(super) fn step_after_region_error(name: &str) -> Option<&'static str> {
    Some(match name {
        ENTRY_TOO_LARGE => {
            "the limit is TiKV's raftstore.raft-entry-max-size; write less in one request"
        }
        INCOMPATIBLE_REQUEST => {
            "the store requires a newer version of the transaction protocol for this request, and \
             this client has version 0; upgrade the client"
        }
        "flashback_in_progress" => "retry when the flashback has ended",
        "flashback_not_prepared" => "send `PrepareFlashbackToVersion` first",
        "invalid_max_ts_update" => "use only timestamps that this cluster's PD has granted",
        "disk_full" => "add space, and check that GC runs",
        "recovery_in_progress" => "retry when the unsafe recovery has ended",
        _ => return None,
    })
}

/// Shortens an error text of TiKV to the name of its error type, or else to its free text. Free
/// text is hidden if keys are redacted.
pub(crate) fn summary(text: &str) -> &str {
    summary_with(text, are_redacted())
}

fn summary_with(text: &str, is_redacted: bool) -> &str {
    if let Some(known_type) = recognize(text) {
        return known_type.name;
    }
    let (names, rest) = split_type_names(text);
    if let Some(&innermost) = names.last()
        && innermost != "Other"
    {
        return innermost;
    }
    if is_redacted && !text.is_empty() {
        return "a text that may contain keys (`redact_keys`)";
    }

    let free_text = before_fields(rest);
    if names.is_empty() {
        free_text
    } else {
        free_text.trim_end_matches(')').trim_matches('"')
    }
}

/// The known error type that a text is about.
fn recognize(text: &str) -> Option<KnownType> {
    let sentence = SENTENCES.iter().find(|(start, _)| text.starts_with(start));
    let mut known_type = match sentence {
        Some((_, name)) => KnownType::named(name)?,
        None => recognize_debug_output(text)?,
    };
    if known_type.name == API_VERSION {
        known_type.refusal = api_version_refusal(text);
    }
    Some(known_type)
}

/// The innermost known type in the debug output of nested error types.
fn recognize_debug_output(text: &str) -> Option<KnownType> {
    let (names, rest) = split_type_names(text);
    if let Some(known_type) = names.into_iter().rev().find_map(KnownType::named) {
        return Some(known_type);
    }
    // Free text may quote the debug output of another error. Only lost locks are recognized there.
    before_fields(rest)
        .split(|char: char| !char.is_ascii_alphanumeric())
        .filter_map(KnownType::named)
        .find(|known_type| known_type.refusal == Refusal::LocksLost)
}

/// Classifies `ApiVersionNotMatched` by the versions of the storage and of the request.
fn api_version_refusal(text: &str) -> Refusal {
    // The sentence and the debug output have different field names, and a text has only one form.
    let version = |names: [&str; 2]| names.map(|name| field(text, name)).concat();
    let storage = version(["storage", "storage_api_version"]).to_ascii_lowercase();
    let request = version(["request", "req_api_version"]).to_ascii_lowercase();
    match (storage.as_str(), request.as_str()) {
        ("v1" | "v1ttl", "v2") => Refusal::KeyspaceUnexpected,
        ("v1ttl", _) => Refusal::RawOnly,
        _ => Refusal::KeyspaceMissing,
    }
}

/// The names of the nested types with which debug output begins, outermost first, and the text
/// after them.
fn split_type_names(mut text: &str) -> (Vec<&str>, &str) {
    let mut names = Vec::new();
    loop {
        let (name, rest) = text.split_at(word(text).len());
        // Keys in hexadecimal have no lowercase letters.
        let is_name = name.starts_with(|char: char| char.is_ascii_uppercase())
            && name.contains(|char: char| char.is_ascii_lowercase());
        let is_last = rest.is_empty() || rest.starts_with(')') || rest.starts_with(" {");
        match rest.strip_prefix('(') {
            Some(inner) if is_name => text = inner,
            None if is_name && is_last => text = "",
            _ => return (names, text),
        }
        names.push(name);
    }
}

fn before_fields(text: &str) -> &str {
    text.split_once(" {").map_or(text, |(before, _)| before)
}

/// The value in `name: value`, empty if the text has none.
fn field<'t>(text: &'t str, name: &str) -> &'t str {
    let value = text.split_once(&format!(" {name}: "));
    value.map_or("", |(_, value)| word(value))
}

/// The letters and digits with which a text begins.
fn word(text: &str) -> &str {
    let end = text.find(|char: char| !char.is_ascii_alphanumeric());
    &text[..end.unwrap_or(text.len())]
}

#[cfg(test)]
mod tests;
