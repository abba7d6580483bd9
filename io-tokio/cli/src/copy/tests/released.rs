//! Files and checkpoints that the program of `e8eed29c` has written, of the same four rows.

use std::fs;

use tikv_mock::network::Network;
use tikv_mock::server::GrpcCluster;

use super::*;
use crate::copy::batch::RESERVED;

/// The timestamp in `cut.jsonl.partial`, which is before those of the checkpoints.
const EXPORTED: Timestamp = Timestamp::from_u64(471500004467146753);
const VALUE: &[u8] = b"\xff\0\xc3\xbc";

fn sample(name: &str) -> Vec<u8> {
    fs::read(format!(
        "{}/tests/copy/samples/e8eed29c/{name}",
        env!("CARGO_MANIFEST_DIR")
    ))
    .unwrap()
}

/// The source of the samples, a minute after them.
async fn source() -> (GrpcCluster, TransactionClient) {
    // On a simulated network, its clock begins before them.
    let served = GrpcCluster::builder()
        .network(&Network::new())
        .start()
        .await
        .unwrap();
    let cluster = served.cluster();
    let client = cluster.client().await.unwrap();
    (0..4).for_each(|index| cluster.put(format!("k/{index}"), VALUE));
    cluster.advance_time(
        crate::gc::age(client.current_timestamp().await.unwrap(), EXPORTED) + secs(60),
    );
    (served, client)
}

#[tokio::test(start_paused = true)]
async fn a_file_is_imported_and_a_partial_one_resumed() {
    let ((_source, source), folder) = (source().await, tempfile::tempdir().unwrap());
    source
        .gc()
        .barrier(&format!("tikv export {EXPORTED}"), EXPORTED, secs(60))
        .await
        .unwrap()
        .leave();
    fs::write(folder.path().join("f.partial"), sample("cut.jsonl.partial")).unwrap();
    assert_eq!(
        export(&source, &folder.path().join("f"), "").await.unwrap(),
        EXPORTED
    );
    for file in [
        sample("whole.jsonl.gz"),
        fs::read(folder.path().join("f")).unwrap(),
    ] {
        let (_target, target) = site(2).await;
        import(&target, file, "").await.unwrap();
        assert_eq!(all_rows(&target).await, all_rows(&source).await);
    }
}

#[tokio::test(start_paused = true)]
async fn a_checkpoint_is_resumed() {
    for (name, copied) in [("copying.json", 2), ("following.json", 4)] {
        let ((_source, source), (cluster, target)) = (source().await, site(2).await);
        (0..copied).for_each(|index| cluster.put(format!("k/{index}"), VALUE));
        cluster.put([RESERVED, b"k/"].concat(), sample(name));
        source.delete("k/0").await.unwrap();
        mirror(&source, &target, "--once").await.unwrap();
        assert_eq!(rows(&target).await.unwrap(), all_rows(&source).await);
        // Its service may have had `--overwrite`.
        forget(&target, false).await.unwrap();
        assert_fails(mirror(&source, &target, "--overwrite").await, "was ended");
    }
}
