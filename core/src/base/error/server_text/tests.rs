use super::ServerText::*;
use super::*;

/// Messages as the sources of PD, etcd and TiKV format them, each with all its meanings. They are
/// the same in 8.5.7 and on `master`, unless a row names one of them.
#[rustfmt::skip]
const MESSAGES: &[(&[ServerText], &str)] = &[
    (&[NotLeader], "not leader"),
    (&[NotLeader], "not leader and follower handling not allowed"),
    (&[NotLeader], "etcdserver: no leader"),
    (&[NotLeader], "[PD:apiutil:ErrRedirectToNotPrimary]redirect to not primary"),
    (&[NotLeader], "[PD:tso:ErrGetAllocatorManager]get allocator manager failed, requested keyspace group with id 1 is not served by this host/pod"), // 8.5
    (&[NotLeader], "[PD:tso:ErrGetAllocator]get allocator failed, requested keyspace group with id 1 is not served by this host/pod"), // master
    (&[NotLeader], "mismatch callee id, need http://tso-0:3379 but got tso-1"), // master
    (&[NotLeader, Starting], "[PD:tso:ErrGenerateTimestamp]generate timestamp failed, requested pd is not leader of cluster"),
    (&[Starting], "server not started"),
    (&[Starting], "cluster id is not ready"),
    (&[Starting], "cluster is not bootstrapped"),
    (&[Starting], "[PD:cluster:ErrNotBootstrapped]TiKV cluster not bootstrapped, please start TiKV first"),
    (&[Starting], "[PD:tso:ErrGenerateTimestamp]generate timestamp failed, timestamp in memory isn't initialized"),
    // From pull request 10873 of PD, which loads groups in the background.
    (&[Starting], "[PD:resourcemanager:ErrResourceGroupsLoading]resource groups are still being loaded, please try again later"),
    (&[RateLimit], "[PD:server:ErrRateLimitExceeded]rate limit exceeded"),
    (&[HttpUnavailable], "/pd/api/v1/config: status 429: Too Many Requests"),
    (&[HttpUnavailable], "/pd/api/v1/config: status 502: Bad Gateway"),
    (&[HttpUnavailable], "/pd/api/v1/config: status 503: Service Unavailable"),
    (&[HttpUnavailable], "/pd/api/v1/config: status 504: Gateway Timeout"),
    (&[EtcdTransient], "etcdserver: request timed out, possibly due to previous leader failure"),
    (&[EtcdTransient], "[PD:etcd:ErrEtcdKVPut]etcdserver: leader changed: etcdserver: leader changed"),
    (&[EtcdTransient], "etcdserver: too many requests"),
    (&[EtcdTransient], "etcdserver: server stopped"),
    (&[EtcdTransient], "etcdserver: not capable"),
    (&[EtcdTransient], "etcdserver: unhealthy cluster"),
    (&[EtcdTransient], "etcdserver: request canceled"),
    (&[EtcdTransient], "etcdserver: context deadline exceeded"),
    (&[EtcdNotReached], "[PD:etcd:ErrEtcdKVGet]context deadline exceeded"),
    (&[EtcdNotReached], "[PD:etcd:ErrEtcdKVPut]context canceled"),
    (&[EtcdNotReached], "rpc error: code = Unavailable desc = error reading from server: EOF"),
    (&[EtcdNotReached], "[PD:member:ErrEtcdLeaderNotFound]etcd leader not found"),
    (&[EtcdNotReached], "[PD:etcd:ErrEtcdTxnConflict]etcd transaction failed, conflicted and rolled back"),
    (&[EtcdNotReached], "[PD:etcd:ErrEtcdTxnInternal]internal etcd transaction error occurred"),
    (&[RevisionMissing], "etcdserver: mvcc: required revision has been compacted"),
    (&[RevisionMissing], "etcdserver: mvcc: required revision is a future revision"),
    (&[StoreMissing], "invalid store ID 7, not found"),
    (&[KeyspaceMissing, GroupMissing], "keyspace does not exist"), // 8.5
    (&[KeyspaceMissing, GroupMissing], "[PD:keyspace:ErrKeyspaceNotFound]keyspace does not exist"), // master
    (&[KeyspaceMissing, GroupMissing], "[PD:resourcemanager:ErrKeyspaceNotExists]the keyspace does not exist with id 3"), // master
    (&[GroupMissing], "[PD:resourcemanager:ErrGroupNotExists]the reports resource group does not exist"),
    (&[OperatorMissing], "Not Found"),
    (&[GcInSharedKeyspace], "[PD:gc:ErrGCOnInvalidKeyspace]trying to manage GC in keyspace shop (id: 3) where keyspace level GC is not enabled"), // master
    (&[BarrierBehindSafePoint], "[PD:gc:ErrGCBarrierTSBehindTxnSafePoint]trying to set a GC barrier on ts 10 which is already behind the txn safe point 20"), // master
    (&[BarrierBehindSafePoint], "[PD:gc:ErrGlobalGCBarrierTSBehindTxnSafePoint]trying to set a global GC barrier on ts 10 which is already behind the txn safe point 20 of keyspace shop"), // master
    (&[NotLeader, RedirectNoLeader], "[PD:apiutil:ErrRedirectNoLeader]redirect finds no leader"),
    (&[Starting, RedirectNoLeader], "[PD:server:ErrLeaderNil]leader is nil"),
    (&[NotLeader, RedirectRefused], "[PD:apiutil:ErrRedirectToNotLeader]redirect to not leader"),
    (&[Starting, RedirectRefused], "[PD:server:ErrServerNotStarted]server not started"),
    (&[RedirectFailed], "[PD:apiutil:ErrRedirect]redirect failed"),
    (&[BusyDeadline], "deadline is exceeded"),
    (&[CommandDeadline], "Deadline is exceeded"),
    (&[IncompatibleProtocol], "txn_protocol_incompatible"),
    (&[CommonNameRefused], "Common name check fail, reason: x509_common_name from peer is shop, cert_allowed_cn: {\"tidb\"}"),
    (&[MetadataKeyRefused], "meta storage access is outside the allowed key prefixes"),
    (&[MetadataKeyRefused], "meta storage can only modify log backup metadata"),
    (&[InvalidMaxTs], "invalid max_ts update: 463963668742144001 exceeds the limit 463963668480000001"),
    (&[SnapshotTimeout], "timeout after 20s"),
    (&[SnapshotTimeoutType], "Error(Txn(Error(Engine(Error(Timeout(19.9s))))))"),
    (&[SnapshotTimeoutType], "Error(Kv(Error(Timeout(20s))))"),
    (&[], "etcdserver: request is too large"),
    (&[], "[PD:etcd:ErrEtcdKVPut]etcdserver: mvcc: database space exceeded"),
    (&[], "etcdserver: too many operations in txn request"),
    (&[], "/pd/api/v1/config: status 400: \"config item not found\""),
    (&[], "Error(Txn(Error(Mvcc(Error(Committed { key: (Timeout( })))))"),
    (&[], ""),
];

/// The meanings of the table, each of which has a message there.
fn meanings() -> Vec<ServerText> {
    let mut all: Vec<_> = MESSAGES
        .iter()
        .flat_map(|(meanings, _)| *meanings)
        .copied()
        .collect();
    all.sort_by_key(|text| *text as usize);
    all.dedup();
    all
}

#[test]
fn each_message_has_exactly_its_meanings() {
    for (expected, message) in MESSAGES {
        let mut found = meanings();
        found.retain(|text| text.is_in(message));
        assert_eq!(found, *expected, "{message}");
    }
}

#[test]
fn each_text_occurs_in_a_message_of_a_server() {
    let source = include_str!("mod.rs");
    let rules = source
        .lines()
        .filter(|it| it.trim_start().starts_with("Self::"));
    assert_eq!(meanings().len(), rules.count(), "a meaning has no message");
    for meaning in meanings() {
        for text in meaning.texts().iter().filter(|text| **text != NO_STORE) {
            let has_it = |(meanings, message): &(&[ServerText], &str)| {
                meanings.contains(&meaning) && message.contains(text)
            };
            assert!(MESSAGES.iter().any(has_it), "{meaning:?}: {text}");
        }
    }
}

#[test]
fn outages_are_transient_and_invalid_requests_are_not() {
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
