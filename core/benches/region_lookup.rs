//! The cost of finding the region of a key, with a `BTreeMap` as the baseline, of a split, and of
//! the encoding of keys in a keyspace.
//!
//! Keys are those of a SQL table (`t`, table id, `_r`, row id), in few large tables and in many
//! small ones, and short ones. Every lookup is of another key, drawn evenly from the whole cache.

use std::collections::BTreeMap;
use std::hint::black_box;
use std::ops::Bound::{Included, Unbounded};
use std::sync::{Arc, RwLock};

use bytes::Bytes;
use criterion::{BatchSize, BenchmarkId, Criterion, criterion_group, criterion_main};
use oorandom::Rand64;
use tikv_core::internal::{RegionTable, add_prefixes};
use tikv_core::wire::Command;
use tikv_core::wire::proto::kvrpcpb::BatchGetRequest;
use tikv_core::{Key, KeyMode, KeyspaceCodec};

const SIZES: [u64; 4] = [1_000, 10_000, 100_000, 1_000_000];
const ROWS_PER_REGION: u64 = 1_000;
const SIGN: u64 = 1 << 63;

#[derive(Clone, Copy)]
enum Shape {
    /// Ten tables.
    LargeTables,
    /// A table for every ten regions.
    SmallTables,
    /// Eight bytes.
    Short,
}

impl Shape {
    const ALL: [(&'static str, Shape); 3] = [
        ("large_tables", Shape::LargeTables),
        ("small_tables", Shape::SmallTables),
        ("short", Shape::Short),
    ];

    /// The key of one row of one region, written to `buf`.
    fn key(self, region: u64, row: u64, regions: u64, buf: &mut [u8; 19]) -> &[u8] {
        let per_table = match self {
            Shape::LargeTables => regions / 10,
            Shape::SmallTables => 10,
            Shape::Short => {
                buf[..8].copy_from_slice(&(region * ROWS_PER_REGION + row).to_be_bytes());
                return &buf[..8];
            }
        };
        let (table, index) = (region / per_table, region % per_table);
        buf[0] = b't';
        buf[1..9].copy_from_slice(&((table + 100) | SIGN).to_be_bytes());
        buf[9..11].copy_from_slice(b"_r");
        buf[11..].copy_from_slice(&((index * ROWS_PER_REGION + row) | SIGN).to_be_bytes());
        buf
    }

    fn cuts(self, regions: u64) -> Vec<Key> {
        let mut buf = [0; 19];
        let cut = |region| Key::from(self.key(region, 0, regions, &mut buf));
        (0..regions).map(cut).collect()
    }
}

/// The baseline: the end of each region by its start, behind a lock and an `Arc` as in the cache.
/// It does less than the cache, which also checks the region's TTL.
fn btree_map(cuts: &[Key]) -> impl Fn(&[u8]) -> bool + use<> {
    let bytes = |key: &Key| Bytes::copy_from_slice(key);
    let entry = |index: usize| {
        (
            bytes(&cuts[index]),
            Arc::new(cuts.get(index + 1).map(bytes)),
        )
    };
    let map = RwLock::new((0..cuts.len()).map(entry).collect::<BTreeMap<_, _>>());
    move |key: &[u8]| {
        let map = map.read().unwrap();
        let found = map.range::<[u8], _>((Unbounded, Included(key))).next_back();
        let end = found.map(|(_, end)| Arc::clone(end));
        end.is_some_and(|end| Option::as_ref(&end).is_none_or(|end| key < &end[..]))
    }
}

fn bench_lookups<F: Fn(&[u8]) -> bool>(c: &mut Criterion, name: &str, build: fn(&[Key]) -> F) {
    let mut group = c.benchmark_group(name);
    for (name, shape) in Shape::ALL {
        for regions in SIZES {
            let is_cached = build(&shape.cuts(regions));
            let mut rng = Rand64::new(7);
            let mut buf = [0; 19];
            group.bench_function(BenchmarkId::new(name, regions), |b| {
                b.iter(|| {
                    let drawn = rng.rand_u64();
                    let region = ((u128::from(drawn) * u128::from(regions)) >> 64) as u64;
                    let key = shape.key(region, drawn % ROWS_PER_REGION, regions, &mut buf);
                    assert!(is_cached(black_box(key)));
                });
            });
        }
    }
    group.finish();
}

fn lookup(c: &mut Criterion) {
    bench_lookups(c, "region_lookup", |cuts| {
        let table = RegionTable::new(cuts);
        move |key: &[u8]| table.lookup(key)
    });
    bench_lookups(c, "region_lookup_btree_map", btree_map);
}

fn split(c: &mut Criterion) {
    let mut group = c.benchmark_group("region_split");
    group.sample_size(10);
    for regions in SIZES {
        let shape = Shape::LargeTables;
        let mut table = RegionTable::new(&shape.cuts(regions));
        let mut rng = Rand64::new(7);
        group.bench_function(BenchmarkId::new("large_tables", regions), |b| {
            b.iter_batched(
                || {
                    let drawn = rng.rand_u64();
                    let region = ((u128::from(drawn) * u128::from(regions)) >> 64) as u64;
                    let row = 1 + (drawn >> 32) % (ROWS_PER_REGION - 1);
                    Key::from(shape.key(region, row, regions, &mut [0; 19]))
                },
                |key| table.split(key),
                BatchSize::SmallInput,
            );
        });
    }
    group.finish();
}

fn keyspace(c: &mut Criterion) {
    let mut group = c.benchmark_group("keyspace");
    let codec = KeyspaceCodec::new(KeyMode::Txn, Some(4242)).unwrap();
    let keys = Shape::LargeTables.cuts(1_000);
    let (key, region_key) = (&keys[7], codec.encode_region_key(&keys[7]));
    group.bench_function("encode_key", |b| {
        b.iter(|| codec.encode_key(black_box(key)))
    });
    group.bench_function("encode_region_key", |b| {
        b.iter(|| codec.encode_region_key(black_box(key)));
    });
    group.bench_function("decode_region_key", |b| {
        b.iter(|| codec.decode_region_key(black_box(&region_key)).unwrap());
    });
    for count in [1, 1_000] {
        let request = Command::from(BatchGetRequest {
            keys: keys[..count].iter().cloned().map(Key::into_bytes).collect(),
            ..Default::default()
        });
        group.bench_function(BenchmarkId::new("encode_request", count), |b| {
            let encode = |request: &mut Command| add_prefixes(request, codec);
            b.iter_batched_ref(|| request.clone(), encode, BatchSize::SmallInput);
        });
    }
    group.finish();
}

criterion_group!(benches, lookup, split, keyspace);
criterion_main!(benches);
