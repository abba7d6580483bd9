//! The texts and the behaviour on which the retry loops of released programs depend.

use std::time::Duration;

use futures_util::StreamExt;
use tikv_client::Error;
use tikv_mock::{Cluster, Failure};
use tikv_tests::kit::{clear_rules, fail};

#[test]
fn errors_of_the_layer_have_the_words_of_0_1_2() {
    let inner = || Box::new(Error::ResolveLockError(Vec::new()));
    let of_lock = Error::PessimisticLockError {
        inner: inner(),
        success_keys: Vec::new(),
    };
    for (error, words) in [
        (of_lock, "cannot lock a key: "),
        (*inner(), "a key is locked by another transaction: "),
        (
            Error::UndeterminedError(inner()),
            "the outcome is undetermined: ",
        ),
        (
            Error::DuplicateKeyInsertion,
            "the inserted key exists already",
        ),
        (
            Error::OperationAfterCommitError,
            "the transaction has ended",
        ),
        (Error::RegionError(Box::default()), "region error: "),
        (Error::Grpc(tikv::Error::Closed), "cannot connect: "),
        (
            Error::KeyspaceNotFound("a".into()),
            "keyspace a does not exist",
        ),
    ] {
        assert!(error.to_string().contains(words), "{error}");
    }
}

/// If the stream ended, a loop that skips temporary errors would take the scan for complete.
#[tokio::test(start_paused = true)]
async fn the_stream_of_a_scan_continues_after_an_outage() -> tikv::Result<()> {
    let cluster = Cluster::start();
    cluster.put("a", "1");
    let client = cluster.client().await?.with_timeout(Duration::from_secs(1));
    let mut rows = client.snapshot().await?.scan(..);
    fail(&cluster, "Scan", Failure::NotLeader);
    for _ in 0..20 {
        assert!(rows.next().await.unwrap().unwrap_err().is_temporary());
    }
    clear_rules(&cluster);
    assert_eq!(rows.next().await.unwrap()?.value(), "1");
    Ok(())
}
