//! The end of a measurement, and the frequencies of YCSB's operations and records.

use tikv::request::Response;
use tikv::request::proto::kvrpcpb;
use tikv_mock::Cluster;
use tikv_mock::cluster::store::DiskUsage;

use super::*;
use crate::ycsb::{Distribution, Operation};

/// Only a test that fails waits so long.
const TIMEOUT: Duration = Duration::from_secs(20);

/// A client whose writes fail, so that each caller stops at its first write.
async fn failing_writes(cluster: &Cluster) -> Client {
    cluster.on_request(|request| {
        let response = Response::RawPut(kvrpcpb::RawPutResponse {
            error: "no writes".into(),
            ..Default::default()
        });
        (request.command == "RawPut").then(|| tikv_mock::Failure::Reply(Box::new(response)))
    });
    Client::Raw(cluster.raw_client().await.unwrap())
}

fn half_reads(keys: u32) -> Arc<Load> {
    Arc::new(Load::new(&BenchArgs {
        callers: 1,
        time: TIMEOUT * 2,
        reads: 50,
        keys,
        value_bytes: 1,
        workload: None,
        distribution: None,
        group_commit: false,
    }))
}

#[tokio::test(start_paused = true)]
async fn the_keys_are_deleted_after_they_have_almost_filled_the_disks() {
    let cluster = Cluster::start();
    cluster.put("bench/1", "v");
    cluster.with(|state, _| {
        for id in state.store_ids().collect::<Vec<_>>() {
            state.store_mut(id).unwrap().disk = DiskUsage::AlmostFull;
        }
    });
    let client = Client::Transactions(cluster.client().await.unwrap().with_timeout(TIMEOUT));
    client.delete_all("bench/").await.unwrap();
    assert_eq!(cluster.get("bench/1"), None);
}

#[tokio::test]
async fn a_measurement_ends_with_its_last_caller() {
    let cluster = Cluster::start();
    let (client, bench) = (failing_writes(&cluster).await, half_reads(1));
    let measured = measure(&client, Output { json: true }, &bench);
    let ended = tokio::time::timeout(TIMEOUT, measured).await;
    let error = ended.expect("the progress bar is not awaited").unwrap_err();
    assert!(error.to_string().contains("no writes"), "{error}");
}

#[tokio::test]
async fn writes_are_drawn_with_any_number_of_keys() {
    let cluster = Cluster::start();
    let client = failing_writes(&cluster).await;
    let ended = call(client, half_reads(u32::MAX), 0, Instant::now() + TIMEOUT).await;
    let error = ended.map(drop).expect_err("a write is drawn");
    assert!(error.to_string().contains("no writes"), "{error}");
}

const DRAWS: u64 = 50_000;

/// The first operations of one caller.
fn operations(
    workload: Workload,
    distribution: Distribution,
    loaded: u64,
) -> impl Iterator<Item = Operation> {
    let generator = Generator::new(workload, distribution, loaded, 0, 0);
    (0..DRAWS).map(move |n| {
        let operation = generator.operation(n);
        if let Operation::Insert(record) = operation {
            generator.acknowledge(record);
        }
        operation
    })
}

/// The share of the reads that each record gets.
fn shares(distribution: Distribution, loaded: u64) -> Vec<f64> {
    let mut shares = vec![0.0; loaded as usize];
    for operation in operations(Workload::C, distribution, loaded) {
        let Operation::Read(record) = operation else {
            panic!("{operation:?}");
        };
        shares[record as usize] += 1.0 / DRAWS as f64;
    }
    shares
}

#[track_caller]
fn assert_near(found: f64, expected: f64, tolerance: f64) {
    assert!(
        (found - expected).abs() <= tolerance,
        "{found} is not {expected}"
    );
}

#[test]
fn workloads_have_the_standard_mixes() {
    // Reads, updates, inserts, scans, read-modify-writes.
    for (workload, expected) in [
        (Workload::A, [0.5, 0.5, 0.0, 0.0, 0.0]),
        (Workload::B, [0.95, 0.05, 0.0, 0.0, 0.0]),
        (Workload::C, [1.0, 0.0, 0.0, 0.0, 0.0]),
        (Workload::D, [0.95, 0.0, 0.05, 0.0, 0.0]),
        (Workload::E, [0.0, 0.0, 0.05, 0.95, 0.0]),
        (Workload::F, [0.5, 0.0, 0.0, 0.0, 0.5]),
    ] {
        let mut counts = [0.0; 5];
        for operation in operations(workload, workload.distribution(), 1000) {
            counts[match operation {
                Operation::Read(_) => 0,
                Operation::Update(_) => 1,
                Operation::Insert(_) => 2,
                Operation::Scan(..) => 3,
                Operation::ReadModifyWrite(_) => 4,
            }] += 1.0;
        }
        for (count, expected) in counts.into_iter().zip(expected) {
            assert_near(count / DRAWS as f64, expected, expected / 20.0);
        }
    }
}

#[test]
fn scans_have_1_to_100_rows() {
    let mut counts = [0; 101];
    for operation in operations(Workload::E, Distribution::Zipfian, 1000) {
        if let Operation::Scan(_, rows) = operation {
            counts[rows] += 1;
        }
    }
    let is_even = counts[1..].iter().all(|count| (375..575).contains(count));
    assert!(counts[0] == 0 && is_even, "{counts:?}");
}

#[test]
fn the_latest_records_follow_zipfs_law() {
    for loaded in [1, 2, 3, 10, 10_000] {
        let weights = (1..=loaded).map(|rank| (rank as f64).powf(-0.99));
        let total: f64 = weights.clone().sum();
        let shares = shares(Distribution::Latest, loaded);
        let (mut found, mut expected) = (0.0, 0.0);
        for (rank, (share, weight)) in shares.iter().rev().zip(weights).enumerate() {
            (found, expected) = (found + share, expected + weight / total);
            // Gray's method is exact only for the first two ranks.
            assert_near(found, expected, if rank < 2 { 0.006 } else { 0.025 });
        }
    }
}

#[test]
fn the_popular_records_are_those_of_ycsb() {
    assert_eq!(ycsb::key("t/", 0), "t/user6284781860667377211");
    assert_eq!(ycsb::key("t/", 1), "t/user8517097267634966620");
    // The first two ranks have these hashes, and YCSB's zeta is 26.469.
    let shares = shares(Distribution::Zipfian, 10_000);
    assert_near(shares[7211], 1.0 / 26.469, 0.003);
    assert_near(shares[6620], 0.5035 / 26.469, 0.002);
}

#[test]
fn uniform_records_are_equally_likely() {
    for share in shares(Distribution::Uniform, 10) {
        assert_near(share, 0.1, 0.005);
    }
}

#[test]
fn a_record_is_read_only_after_all_earlier_inserts() {
    let generator = Generator::new(Workload::D, Distribution::Latest, 7, 3, 0);
    let last_read = || {
        let read = |n| match generator.operation(n) {
            Operation::Read(record) => Some(record),
            _ => None,
        };
        (0..200).filter_map(read).max()
    };
    assert_eq!(last_read(), Some(9));
    generator.acknowledge(11);
    assert_eq!(last_read(), Some(9));
    generator.acknowledge(10);
    assert_eq!(last_read(), Some(11));
}

/// `tests/peers/go/load/ycsb_test.go` has the same digests.
#[test]
fn the_generated_operations_match_the_go_benchmark() {
    let digests = [
        Workload::A,
        Workload::B,
        Workload::C,
        Workload::D,
        Workload::E,
        Workload::F,
    ]
    .map(|workload| {
        let values = Generator::new(workload, workload.distribution(), 1, 0, 4);
        let operations = operations(workload, workload.distribution(), 10_000).take(200);
        let lines = operations.zip(0..).map(|(operation, n)| {
            let (kind, record, rows) = match operation {
                Operation::Read(record) => (0, record, 0),
                Operation::Update(record) => (1, record, 0),
                Operation::Insert(record) => (2, record, 0),
                Operation::Scan(record, rows) => (3, record, rows),
                Operation::ReadModifyWrite(record) => (4, record, 0),
            };
            let value = String::from_utf8_lossy(values.value(n));
            format!("{kind} {} {rows} {value}", ycsb::key("", record))
        });
        let add = |digest: u32, byte| digest.wrapping_mul(31).wrapping_add(u32::from(byte));
        lines.collect::<String>().bytes().fold(0, add)
    });
    assert_eq!(
        digests,
        [
            1371701362, 1512227278, 1221886321, 1023050859, 1041756307, 1821146485
        ]
    );
}
