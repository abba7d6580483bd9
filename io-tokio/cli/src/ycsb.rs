//! The core workloads of YCSB: which operation comes next, and on which record. No I/O.
//!
//! The benchmark `compare` in `tests/peers` includes this file, and `go/load/ycsb.go` there
//! generates the same sequence.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};

use clap::ValueEnum;

/// The number of rows of the longest scan.
const SCAN_ROWS_MAX: u64 = 100;
/// The number of different values. Each is a part of one random text, so it does not compress.
const VALUES: usize = 1 << 20;
/// The skew of the zipfian distribution.
const THETA: f64 = 0.99;
/// Riemann's zeta function at [`THETA`].
const ZETA_OF_THETA: f64 = -99.423_512_977_728;
/// YCSB draws from so many ranks and hashes them to records. So the share of the most popular
/// record, 3.8 %, does not depend on the number of records.
const SCRAMBLED_RANKS: u64 = 10_000_000_000;

#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
pub(crate) enum Workload {
    /// 50 % reads, 50 % updates
    A,
    /// 95 % reads, 5 % updates
    B,
    /// Only reads
    C,
    /// 95 % reads of the latest records, 5 % inserts
    D,
    /// 95 % scans of 1 to 100 rows, 5 % inserts
    E,
    /// 50 % reads, 50 % read-modify-writes
    F,
}

impl Workload {
    /// The percentage of operations that only read.
    pub(crate) fn reads(self) -> u64 {
        match self {
            Workload::A | Workload::F => 50,
            Workload::B | Workload::D | Workload::E => 95,
            Workload::C => 100,
        }
    }

    pub(crate) fn distribution(self) -> Distribution {
        match self {
            Workload::D => Distribution::Latest,
            _ => Distribution::Zipfian,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
pub(crate) enum Distribution {
    /// A few of the loaded records are popular; they are spread over the keys
    Zipfian,
    /// All loaded records are equally likely
    Uniform,
    /// The records that were inserted last are popular
    Latest,
}

/// An operation, with the number of its record.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Operation {
    Read(u64),
    Update(u64),
    /// Call [`Generator::acknowledge`] after it has succeeded.
    Insert(u64),
    /// The first record, and the number of rows.
    Scan(u64, usize),
    ReadModifyWrite(u64),
}

/// The operations, keys and values of one run. All callers share it.
pub(crate) struct Generator {
    workload: Workload,
    distribution: Distribution,
    loaded: u64,
    scrambled: Zipfian,
    inserts: Mutex<Inserts>,
    text: Vec<u8>,
}

struct Inserts {
    next: u64,
    /// At most one for each caller.
    in_flight: BTreeSet<u64>,
}

impl Generator {
    /// The records `0..loaded` must exist, at least one. So must `inserted` more, from earlier runs.
    pub(crate) fn new(
        workload: Workload,
        distribution: Distribution,
        loaded: u64,
        inserted: u64,
        value_bytes: usize,
    ) -> Self {
        let mut random = Random(0);
        let letter = |_| b'0' + (random.next() >> 58) as u8;
        Generator {
            workload,
            distribution,
            loaded,
            scrambled: Zipfian::new(SCRAMBLED_RANKS),
            inserts: Mutex::new(Inserts {
                next: loaded + inserted,
                in_flight: BTreeSet::new(),
            }),
            text: (0..VALUES + value_bytes).map(letter).collect(),
        }
    }

    /// Draws operation number `n`. Only inserts and the latest records depend on earlier calls.
    pub(crate) fn operation(&self, n: u64) -> Operation {
        let mut random = Random(Random(n).next());
        let is_read = random.next() % 100 < self.workload.reads();
        match (self.workload, is_read) {
            (Workload::E, true) => {
                let rows = 1 + random.next() % SCAN_ROWS_MAX;
                Operation::Scan(self.record(&mut random), rows as usize)
            }
            (_, true) => Operation::Read(self.record(&mut random)),
            (Workload::D | Workload::E, false) => {
                let mut inserts = self.inserts();
                let record = inserts.next;
                inserts.next += 1;
                inserts.in_flight.insert(record);
                Operation::Insert(record)
            }
            (Workload::F, false) => Operation::ReadModifyWrite(self.record(&mut random)),
            (_, false) => Operation::Update(self.record(&mut random)),
        }
    }

    /// Lets later operations read an inserted record.
    pub(crate) fn acknowledge(&self, record: u64) {
        self.inserts().in_flight.remove(&record);
    }

    /// The number of records before the first that may not exist yet.
    pub(crate) fn records(&self) -> u64 {
        let inserts = self.inserts();
        *inserts.in_flight.first().unwrap_or(&inserts.next)
    }

    /// The value that operation number `n` writes.
    pub(crate) fn value(&self, n: u64) -> &[u8] {
        let start = (Random(n).next() % VALUES as u64) as usize;
        &self.text[start..][..self.text.len() - VALUES]
    }

    fn record(&self, random: &mut Random) -> u64 {
        match self.distribution {
            Distribution::Zipfian => hash(self.scrambled.rank(random.fraction())) % self.loaded,
            Distribution::Uniform => random.next() % self.loaded,
            Distribution::Latest => {
                let records = self.records();
                records - 1 - Zipfian::new(records).rank(random.fraction())
            }
        }
    }

    fn inserts(&self) -> MutexGuard<'_, Inserts> {
        self.inserts.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The key of a record. It is hashed, so that inserts are spread over the keys.
pub(crate) fn key(prefix: &str, record: u64) -> String {
    format!("{prefix}user{}", hash(record))
}

/// FNV-1a as YCSB uses it: the magnitude of the signed result.
fn hash(number: u64) -> u64 {
    let add = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
    let bytes = number.to_le_bytes().into_iter();
    (bytes.fold(0xcbf2_9ce4_8422_2325, add) as i64).unsigned_abs()
}

/// The method of Gray et al., "Quickly Generating Billion-Record Synthetic Databases" (1994).
struct Zipfian {
    ranks: u64,
    zeta: f64,
    eta: f64,
}

impl Zipfian {
    fn new(ranks: u64) -> Self {
        // The sum of `i^-THETA` up to `ranks`, in constant time, since inserts change `ranks`.
        let zeta = ZETA_OF_THETA + (ranks as f64 + 0.5).powf(1.0 - THETA) / (1.0 - THETA);
        let eta = (1.0 - (2.0 / ranks as f64).powf(1.0 - THETA)) / (1.0 - zeta_of_two() / zeta);
        Zipfian { ranks, zeta, eta }
    }

    /// Maps a uniform fraction to a rank; 0 is the most popular.
    fn rank(&self, fraction: f64) -> u64 {
        match fraction * self.zeta {
            sum if sum < 1.0 => 0,
            sum if sum < zeta_of_two() => 1,
            _ => {
                let share = (1.0 - self.eta * (1.0 - fraction)).powf(1.0 / (1.0 - THETA));
                ((self.ranks as f64 * share) as u64).min(self.ranks - 1)
            }
        }
    }
}

fn zeta_of_two() -> f64 {
    1.0 + 0.5_f64.powf(THETA)
}

/// SplitMix64.
struct Random(u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let bits = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        bits ^ (bits >> 31)
    }

    /// A number in `0.0..1.0`.
    fn fraction(&mut self) -> f64 {
        (self.next() >> 11) as f64 / (1_u64 << 53) as f64
    }
}
