//! Recognizes the refusals of PD that pass by themselves. PD has no codes for most errors.

/// The member does not lead, or PD has no leader.
const LEADER_CHANGED: [&str; 5] = [
    "not leader",
    "no leader",
    "is not served",
    "not primary",
    "mismatch callee id",
];

/// PD, one of its services or the cluster is still starting.
const STARTING: [&str; 6] = [
    "server not started",
    "cluster id is not ready",
    "leader is nil",
    "still being loaded",
    "not bootstrapped",
    NO_STORE,
];

/// The statuses of a rate limit, and of a server or a proxy that is unavailable.
const HTTP_STATUSES: [&str; 4] = ["status 429", "status 502", "status 503", "status 504"];

/// The prefix of the errors of etcd itself, which stores PD's data.
const ETCD: &str = "etcdserver: ";
/// Those that pass. Others refuse the request itself, or need an operator.
const ETCD_PASSING: [&str; 8] = [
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

/// Whether an error message means that the member is not the leader.
pub(crate) fn means_leader_changed(message: &str) -> bool {
    has_any(message, &LEADER_CHANGED)
}

/// Whether the same request may succeed later. A write may have taken effect.
pub(crate) fn is_passing(message: &str) -> bool {
    means_leader_changed(message)
        || match message.split_once(ETCD) {
            Some((_, error)) => ETCD_PASSING.iter().any(|text| error.starts_with(text)),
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
            "/pd/api/v1/config: status 429: Too Many Requests",
            "/pd/api/v1/config: status 500: \"etcdserver: too many requests\"",
        ] {
            assert!(is_passing(message), "{message}");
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
            assert!(!is_passing(message), "{message}");
        }
    }
}
