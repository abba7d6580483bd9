//! Recognizes transient refusals of PD, and a disabled keyspace. PD has no codes for most errors.

use super::Error;

/// The member does not lead, or PD has no leader.
const LEADER_CHANGED: [&str; 5] = [
    "not leader",
    "no leader",
    "is not served",
    "not primary",
    "mismatch callee id",
];

/// PD, one of its services or the cluster is still starting.
const STARTING: [&str; 7] = [
    "server not started",
    "cluster id is not ready",
    "leader is nil",
    "still being loaded",
    "not bootstrapped",
    "ErrGenerateTimestamp",
    NO_STORE,
];

/// The statuses of a rate limit, and of a server or a proxy that is unavailable.
const HTTP_STATUSES: [&str; 4] = ["status 429", "status 502", "status 503", "status 504"];

/// The prefix of the errors of etcd itself, which stores PD's data.
const ETCD: &str = "etcdserver: ";
/// Those that pass. Others refuse the request itself, or need an operator.
const ETCD_TRANSIENT: [&str; 8] = [
    "request timed out",
    "leader changed",
    "too many requests",
    "server stopped",
    "not capable",
    "unhealthy cluster",
    "request canceled",
    "context deadline exceeded",
];
/// PD got no response from etcd, or its transaction there has conflicted.
const ETCD_NOT_REACHED: [&str; 8] = [
    "context deadline exceeded",
    "context canceled",
    "code = Unavailable",
    "etcd leader not found",
    "ErrEtcdTxnConflict",
    "ErrEtcdTxnInternal",
    "ErrEtcdKVPut]",
    "ErrEtcdKVGet]",
];

/// The meaning of PD's error "cluster is not bootstrapped".
pub(crate) const NO_STORE: &str = "no TiKV store has joined the cluster yet";

/// The words between the name of a keyspace that is not enabled and its state.
pub(crate) const IN_STATE: &str = "can't be used: its state is ";

impl Error {
    /// Whether the client's keyspace is disabled. The variant is [`Error::Pd`].
    ///
    /// The error is not [temporary](Self::is_temporary), since only an operator ends it. But a
    /// connected client need not be replaced: it works again once the keyspace is enabled.
    ///
    /// ```
    /// fn http_status(error: &tikv_core::Error) -> u16 {
    ///     if error.is_temporary() || error.is_keyspace_disabled() { 503 } else { 500 }
    /// }
    /// ```
    pub fn is_keyspace_disabled(&self) -> bool {
        let Error::Pd { message, .. } = self else {
            return false;
        };
        let before_state = message.strip_suffix("DISABLED");
        before_state.is_some_and(|text| text.ends_with(IN_STATE))
    }
}

/// Whether an error message means that the member is not the leader.
pub(crate) fn means_leader_changed(message: &str) -> bool {
    has_any(message, &LEADER_CHANGED)
}

/// Whether the same request may succeed later. A write may have taken effect.
pub(crate) fn is_transient(message: &str) -> bool {
    means_leader_changed(message)
        || match message.split_once(ETCD) {
            Some((_, error)) => ETCD_TRANSIENT.iter().any(|text| error.starts_with(text)),
            None => [&STARTING[..], &HTTP_STATUSES, &ETCD_NOT_REACHED]
                .iter()
                .any(|texts| has_any(message, texts)),
        }
}

fn has_any(message: &str, texts: &[&str]) -> bool {
    texts.iter().any(|text| message.contains(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_refusals_that_pass_by_themselves_are_passing() {
        for message in [
            "etcdserver: request timed out",
            "etcdserver: request timed out, possibly due to previous leader failure",
            "etcdserver: no leader",
            "[PD:etcd:ErrEtcdKVPut]etcdserver: leader changed: etcdserver: leader changed",
            "[PD:etcd:ErrEtcdKVGet]context deadline exceeded",
            "[PD:etcd:ErrEtcdTxnConflict]etcd transaction failed, conflicted and rolled back",
            "rpc error: code = Unavailable desc = error reading from server: EOF",
            "[PD:server:ErrServerNotStarted]server not started",
            "cluster is not bootstrapped",
            "[PD:tso:ErrGenerateTimestamp]generate timestamp failed, timestamp in memory has been reset",
            "/pd/api/v1/config: status 429: Too Many Requests",
            "/pd/api/v1/config: status 500: \"etcdserver: too many requests\"",
        ] {
            assert!(is_transient(message), "{message}");
        }
        for message in [
            "etcdserver: request is too large",
            "[PD:etcd:ErrEtcdKVPut]etcdserver: mvcc: database space exceeded",
            "etcdserver: mvcc: required revision has been compacted",
            "etcdserver: too many operations in txn request",
            "keyspace does not exist",
            "/pd/api/v1/config: status 400: \"config item not found\"",
            "",
        ] {
            assert!(!is_transient(message), "{message}");
        }
    }
}
