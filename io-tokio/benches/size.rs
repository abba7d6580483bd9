//! Time and memory of the client with large transactions, scans and clusters, and with many callers. Fails if a case
//! takes more memory than its limit. The cluster needs 3 GiB.
//!
//! The client has a thread of its own, and only allocations on it are counted.

use std::time::{Duration, Instant};

use bytes::{Buf, Bytes};
use futures_util::future::try_join_all;
use tikv::{KeyRange, Result, TransactionClient};
use tikv_core::wire::{Command, Response};
use tikv_mock::Failure;
use tikv_mock::server::GrpcCluster;
use tikv_proto::kvrpcpb;
use tokio::runtime::{Builder, Runtime};

const VALUE: &[u8] = &[7; 64];
const SCAN_ROWS: u64 = 10_000_000;
/// A scan from this key on gets [`LARGE_ROWS`] rows of 1 MiB.
const LARGE_FROM: u64 = 1 << 40;
const LARGE_ROWS: u64 = 300;

fn main() {
    println!("| case | time | peak memory, MiB |\n|---|---|---|");
    case(
        "commit of 100,000 keys in 100 regions",
        100,
        64,
        async |client| {
            let txn = client.begin().await?;
            txn.batch_put((0..100_000).map(|n| (key(n), VALUE))).await?;
            txn.commit().await.map(drop)
        },
    );
    case("scan of 10⁷ rows", 1, 8, async |client| {
        let (mut rows, mut count) = (client.snapshot().await?.scan(KeyRange::all()), 0);
        while rows.try_next().await?.is_some() {
            count += 1;
        }
        assert_eq!(count, SCAN_ROWS);
        Ok(())
    });
    case("scan of 300 rows of 1 MiB", 1, 64, async |client| {
        let (mut rows, mut count) = (client.snapshot().await?.scan(key(LARGE_FROM)..), 0);
        while rows.try_next().await?.is_some() {
            count += 1;
        }
        assert_eq!(count, LARGE_ROWS);
        Ok(())
    });
    case("a value that grows to 100 KB", 1, 2, async |client| {
        let txn = client.begin().await?;
        for tens in 1..=10_000 {
            txn.put("k", vec![7; 10 * tens]).await?;
        }
        txn.commit().await.map(drop)
    });
    case("10,000 transactions at once", 100, 256, async |client| {
        let caller = async |n: u64| {
            let txn = client.begin().await?;
            txn.get(key(10 * n)).await?;
            txn.put(key(10 * n), VALUE).await?;
            txn.commit().await
        };
        try_join_all((0..10_000).map(caller)).await.map(drop)
    });
    case(
        "first read in a cluster of 10⁵ regions",
        100_000,
        2,
        async |client| client.snapshot().await?.get(key(7)).await.map(drop),
    );
    case("loading 10⁶ regions", 1_000_000, 768, async |client| {
        client.regions().warm_up(KeyRange::all()).await.map(drop)
    });
}

fn key(number: u64) -> [u8; 8] {
    number.to_be_bytes()
}

/// Measures from connecting until the client is closed.
fn case(
    name: &str,
    regions: u64,
    limit_mib: u64,
    work: impl AsyncFnOnce(&TransactionClient) -> Result<()>,
) {
    let server = Runtime::new().unwrap();
    let cluster = GrpcCluster::builder().regions((1..regions).map(|n| key(1_000 * n)));
    let cluster = server.block_on(cluster.start()).unwrap();
    cluster
        .cluster()
        .on_request(|request| match request.message {
            Command::Scan(scan) => Some(Failure::Reply(Response::Scan(rows(scan)).into())),
            _ => None,
        });
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    let began = Instant::now();
    let memory = allocation_counter::measure(|| {
        runtime.block_on(async {
            let client = tikv::connect(cluster.pd_endpoints()).await.unwrap();
            work(&client).await.unwrap();
            client.close(Duration::from_secs(60)).await;
        });
    });
    let mib = memory.bytes_max as f64 / f64::from(1 << 20);
    println!("| {name} | {:.1?} | {mib:.1} |", began.elapsed());
    assert!(
        memory.bytes_max < limit_mib << 20,
        "the limit is {limit_mib} MiB"
    );
}

/// Rows are made up on demand: the cluster would need gigabytes to store them.
fn rows(scan: &kvrpcpb::ScanRequest) -> kvrpcpb::ScanResponse {
    let first = scan
        .start_key
        .get(..8)
        .map_or(0, |mut last| last.get_u64() + 1);
    let (end, value) = match first > LARGE_FROM {
        true => (LARGE_FROM + 1 + LARGE_ROWS, Bytes::from(vec![7; 1 << 20])),
        false => (SCAN_ROWS, VALUE.into()),
    };
    let pair = |n| kvrpcpb::KvPair {
        key: key(n).to_vec().into(),
        value: value.clone(),
        ..Default::default()
    };
    let pairs = (first..end).take(scan.limit as usize).map(pair).collect();
    kvrpcpb::ScanResponse {
        pairs,
        ..Default::default()
    }
}
