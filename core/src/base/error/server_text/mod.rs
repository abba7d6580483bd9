//! The texts of PD and TiKV that decide whether a request is retried: the servers have no codes for
//! these errors. The tests have the full messages of 8.5 and `master`.
//!
//! TiKV's final refusals, which are translated for the caller, are in `refusal`.

#[cfg(test)]
mod tests;

use super::Error;

/// The meaning of an error message of a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ServerText {
    /// The member does not lead, or PD has no leader.
    NotLeader,
    /// PD, one of its services or the cluster is still starting.
    Starting,
    /// PD limits the rate of the request.
    RateLimit,
    /// The HTTP status of a rate limit, or of a server or a proxy that is unavailable.
    HttpUnavailable,
    /// etcd, which stores PD's data, has a transient failure. Its other errors refuse the
    /// request itself, or need an operator.
    EtcdTransient,
    /// PD got no response from etcd, or its transaction there has conflicted.
    EtcdNotReached,
    /// etcd has refused to read a revision that is compacted, or in the future.
    RevisionMissing,
    /// The message of a gRPC status with which PD `master` refuses a key of its metadata storage.
    MetadataKeyRefused,
    StoreMissing,
    KeyspaceMissing,
    /// A resource group does not exist, or its keyspace has none at all yet.
    GroupMissing,
    /// A region has no operator.
    OperatorMissing,
    /// A round of GC ran in a keyspace that shares the safe point of the cluster.
    GcInSharedKeyspace,
    BarrierBehindSafePoint,
    /// An HTTP request was not passed on, with status 503: no leader is known.
    RedirectNoLeader,
    /// An HTTP request was not passed on, with status 500: the member does not serve.
    RedirectRefused,
    /// A follower's own HTTP request to the leader has failed.
    RedirectFailed,
    /// The reason of a busy store that has dropped the request at its deadline.
    BusyDeadline,
    /// The reason of a store that is not busy, but rejects the version of the transaction protocol.
    IncompatibleProtocol,
    /// The message of a gRPC status with which a store refuses the name in a client's certificate,
    /// before it reads the request.
    CommonNameRefused,
    /// The message of a region error for an exceeded deadline, if no field of the error says so.
    CommandDeadline,
    /// A store takes the timestamp of the request to be in the future.
    InvalidMaxTs,
    /// A store gave up waiting for its snapshot, in the error of a raw command.
    SnapshotTimeout,
    /// A store gave up waiting for its snapshot, in a key error.
    SnapshotTimeoutType,
}

/// The part of a message in which a text is searched for.
#[derive(Clone, Copy)]
enum TextPosition {
    Anywhere,
    Start,
    Whole,
    /// At the start of the error of etcd that the message quotes.
    FromEtcd,
    /// Anywhere in a message that quotes no error of etcd; that error decides otherwise.
    WithoutEtcd,
    /// In a nest of error types, such as `Error(Kv(Error(Timeout(20s))))`, before any key.
    Types,
}

/// The texts that have one meaning, and their position in a message.
struct TextRule {
    position: TextPosition,
    texts: &'static [&'static str],
}

impl TextRule {
    fn new(position: TextPosition, texts: &'static [&'static str]) -> Self {
        TextRule { position, texts }
    }
}

impl ServerText {
    /// Whether a server's message has this meaning.
    pub(crate) fn is_in(self, message: &str) -> bool {
        let TextRule { position, texts } = self.rule();
        let from_etcd = || message.split_once(ETCD).map(|(_, error)| error);
        texts.iter().any(|text| match position {
            TextPosition::Anywhere => message.contains(text),
            TextPosition::Start => message.starts_with(text),
            TextPosition::Whole => message == *text,
            TextPosition::FromEtcd => from_etcd().is_some_and(|error| error.starts_with(text)),
            TextPosition::WithoutEtcd => from_etcd().is_none() && message.contains(text),
            TextPosition::Types => {
                let types = message.split(['{', '"', '[']).next();
                types.is_some_and(|types| types.contains(text))
            }
        })
    }

    /// Whether PD has refused a request with this meaning.
    pub(crate) fn is_in_error(self, error: &Error) -> bool {
        matches!(error, Error::Pd { message, .. } if self.is_in(message))
    }

    fn texts(self) -> &'static [&'static str] {
        self.rule().texts
    }

    /// The table of the servers' texts.
    fn rule(self) -> TextRule {
        use TextPosition::{Anywhere, FromEtcd, Start, Types, Whole, WithoutEtcd};
        match self {
            Self::NotLeader => TextRule::new(
                Anywhere,
                &[
                    "not leader",
                    "no leader",
                    "is not served",
                    "not primary",
                    "mismatch callee id",
                ],
            ),
            Self::Starting => TextRule::new(
                WithoutEtcd,
                &[
                    "server not started",
                    "cluster id is not ready",
                    "leader is nil",
                    "still being loaded",
                    "not bootstrapped",
                    "ErrGenerateTimestamp",
                    NO_STORE,
                ],
            ),
            Self::RateLimit => TextRule::new(Anywhere, &[RATE_LIMIT]),
            Self::HttpUnavailable => TextRule::new(
                WithoutEtcd,
                &["status 429", "status 502", "status 503", "status 504"],
            ),
            Self::EtcdTransient => TextRule::new(
                FromEtcd,
                &[
                    "request timed out",
                    "leader changed",
                    "too many requests",
                    "server stopped",
                    "not capable",
                    "unhealthy cluster",
                    "request canceled",
                    "context deadline exceeded",
                ],
            ),
            Self::EtcdNotReached => TextRule::new(
                WithoutEtcd,
                &[
                    "context deadline exceeded",
                    "context canceled",
                    "code = Unavailable",
                    "etcd leader not found",
                    "ErrEtcdTxnConflict",
                    "ErrEtcdTxnInternal",
                    "ErrEtcdKVPut]",
                    "ErrEtcdKVGet]",
                ],
            ),
            Self::RevisionMissing => TextRule::new(Anywhere, &["mvcc: required revision"]),
            Self::StoreMissing => TextRule::new(Anywhere, &["invalid store ID"]),
            Self::KeyspaceMissing => TextRule::new(Anywhere, &["keyspace does not exist"]),
            Self::GroupMissing => TextRule::new(
                Anywhere,
                &["resource group does not exist", "keyspace does not exist"],
            ),
            Self::OperatorMissing => TextRule::new(Whole, &["Not Found"]),
            Self::GcInSharedKeyspace => TextRule::new(Anywhere, &["ErrGCOnInvalidKeyspace"]),
            Self::BarrierBehindSafePoint => TextRule::new(Anywhere, &["BehindTxnSafePoint"]),
            Self::RedirectNoLeader => TextRule::new(
                Start,
                &[
                    "[PD:apiutil:ErrRedirectNoLeader]",
                    "[PD:server:ErrLeaderNil]",
                ],
            ),
            Self::RedirectRefused => TextRule::new(
                Start,
                &[
                    "[PD:apiutil:ErrRedirectToNotLeader]",
                    "[PD:server:ErrServerNotStarted]",
                ],
            ),
            Self::RedirectFailed => TextRule::new(Start, &["[PD:apiutil:ErrRedirect]"]),
            Self::BusyDeadline => TextRule::new(Anywhere, &["deadline is exceeded"]),
            Self::IncompatibleProtocol => TextRule::new(Whole, &[INCOMPATIBLE_PROTOCOL]),
            Self::CommonNameRefused => TextRule::new(Start, &["Common name check fail"]),
            Self::MetadataKeyRefused => TextRule::new(
                Start,
                &[
                    "meta storage access is outside",
                    "meta storage can only modify",
                ],
            ),
            Self::CommandDeadline => TextRule::new(Anywhere, &["Deadline is exceeded"]),
            Self::InvalidMaxTs => TextRule::new(Anywhere, &["invalid max_ts update"]),
            Self::SnapshotTimeout => TextRule::new(Start, &["timeout after "]),
            Self::SnapshotTimeoutType => TextRule::new(Types, &["(Timeout("]),
        }
    }
}

/// Whether PD may accept the same request later. A write may have taken effect.
pub(crate) fn is_transient(message: &str) -> bool {
    TRANSIENT.iter().any(|meaning| meaning.is_in(message))
}

/// Reduces a message of PD, which may quote keys, to the words that decide [`is_transient`].
pub(crate) fn redacted(message: &str) -> String {
    let meanings = TRANSIENT.iter().filter(|meaning| meaning.is_in(message));
    let deciding_text = meanings
        .flat_map(|meaning| meaning.texts())
        .find(|text| message.contains(**text));
    let source = if message.contains(ETCD) { ETCD } else { "" };
    format!("{source}{}", deciding_text.unwrap_or(&"?"))
}

const TRANSIENT: [ServerText; 5] = [
    ServerText::NotLeader,
    ServerText::Starting,
    ServerText::HttpUnavailable,
    ServerText::EtcdTransient,
    ServerText::EtcdNotReached,
];

/// This client's words for PD's error "cluster is not bootstrapped".
pub(crate) const NO_STORE: &str = "no TiKV store has joined the cluster yet";
pub(crate) const INCOMPATIBLE_PROTOCOL: &str = "txn_protocol_incompatible";
pub(crate) const RATE_LIMIT: &str = "rate limit exceeded";
/// A follower appends this to an HTTP body when it loses the leader in the middle of it.
pub(crate) const REDIRECT_FAILED: &[u8] = b"[PD:apiutil:ErrRedirect]redirect failed\n";
/// The prefix of the errors of etcd itself.
const ETCD: &str = "etcdserver: ";
