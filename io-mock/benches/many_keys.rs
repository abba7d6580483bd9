//! What calls with many keys cost: batch gets by the number of regions that hold the keys, with regions
//! cached or not, a scan of a million rows, and commits. Measured is the client's own work and that of the simulated
//! cluster, in one process.

use criterion::{BatchSize, BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use tikv_mock::{Cluster, KeyRange, TransactionClient};

/// How many keys are read, from how many regions.
const BATCHES: [(u64, u64); 4] = [(1_000, 1), (1_000, 100), (1_000, 10_000), (10_000, 10_000)];
const ROWS: u64 = 1_000_000;
const VALUE: &[u8] = &[7; 64];

fn key(number: u64) -> [u8; 8] {
    number.to_be_bytes()
}

/// A cluster of `regions` regions with `rows` rows in them, evenly spread.
fn cluster(rows: u64, regions: u64) -> Cluster {
    let start_of = |region| key(region * rows.max(regions) / regions);
    let cluster = Cluster::builder()
        .seed(7)
        .split_at((1..regions).map(start_of));
    let cluster = cluster.start();
    for number in 0..rows {
        cluster.put(key(number), VALUE);
    }
    cluster
}

fn connect(cluster: &Cluster) -> TransactionClient {
    pollster::block_on(cluster.client()).expect("PD is up")
}

fn read(client: &TransactionClient, keys: u64, step: u64) {
    let read = async {
        // A fresh snapshot: each remembers what it has read.
        let snapshot = client.snapshot().await?;
        snapshot.batch_get((0..keys).map(|n| key(n * step))).await
    };
    let found = pollster::block_on(read).expect("no fault");
    assert!(found.iter().all(Option::is_some));
}

fn batch_get(c: &mut Criterion) {
    let mut group = c.benchmark_group("batch get");
    group.sample_size(10);
    for (keys, regions) in BATCHES {
        let rows = keys.max(regions);
        let cluster = cluster(rows, regions);
        let name = format!("{keys} keys in {regions} regions");
        let client = connect(&cluster);
        read(&client, keys, rows / keys);
        group.bench_function(BenchmarkId::new("cached", &name), |b| {
            b.iter(|| read(&client, keys, rows / keys));
        });
        group.bench_function(BenchmarkId::new("first", &name), |b| {
            let first = |client| {
                read(&client, keys, rows / keys);
                client
            };
            b.iter_batched(|| connect(&cluster), first, BatchSize::PerIteration);
        });
    }
    group.finish();
}

fn scan(c: &mut Criterion) {
    let mut group = c.benchmark_group("scan");
    group.sample_size(10).throughput(Throughput::Elements(ROWS));
    let cluster = cluster(ROWS, 100);
    let client = connect(&cluster);
    let scan = || {
        let scan = async {
            let mut rows = client.snapshot().await?.scan(KeyRange::all());
            let mut count = 0;
            while rows.try_next().await?.is_some() {
                count += 1;
            }
            Ok::<_, tikv_mock::Error>(count)
        };
        assert_eq!(pollster::block_on(scan).expect("no fault"), ROWS);
    };
    let allocations = allocation_counter::measure(scan).count_total;
    println!("allocations a row: {:.2}", allocations as f64 / ROWS as f64);
    group.bench_function(format!("{ROWS} rows in 100 regions"), |b| b.iter(scan));
    group.finish();
}

/// From `begin` until `commit` returns.
fn commit(c: &mut Criterion) {
    let mut group = c.benchmark_group("commit");
    group.sample_size(10);
    for regions in [1, 100] {
        for keys in [1, 10, 1_000, 100_000] {
            let step = regions.max(keys) / keys;
            let prepare = || {
                let cluster = cluster(regions.max(keys), regions);
                let client = connect(&cluster);
                pollster::block_on(client.regions().warm_up(..)).expect("no fault");
                client
            };
            let write = |client: &mut TransactionClient| {
                let rows = || (0..keys).map(|number| (key(number * step), VALUE));
                pollster::block_on(client.transact(async |txn| txn.batch_put(rows()).await))
                    .expect("no fault");
            };
            group.bench_function(format!("{keys} keys in {regions} regions"), |b| {
                b.iter_batched_ref(prepare, write, BatchSize::PerIteration)
            });
        }
    }
    group.finish();
}

criterion_group!(benches, batch_get, scan, commit);
criterion_main!(benches);
