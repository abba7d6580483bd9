//! The request units that requests consume.

use std::time::Duration;

use tikv_proto::kvrpcpb;

use super::{FromWire, ReportValue, UnitCounters};

/// The request units that requests have consumed, retries included (client-go: `util.RUDetails`).
#[derive(Clone, Copy, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct RequestUnits {
    /// Request units for reading.
    pub read: f64,
    /// Request units for writing.
    pub write: f64,
    /// The time that requests waited for their resource group to have units.
    pub waited: Duration,
    /// The part of `read` and `write` from [`add_tiflash_units`](super::Stats::add_tiflash_units).
    pub tiflash: f64,
    /// The counters for request units of version 2, also of requests without a resource group.
    /// Unlike [`ServerStats::units`](super::ServerStats::units), they leave out exempt requests,
    /// such as those of the source `internal_others`.
    pub counters: UnitCounters,
}

/// The price of each of TiKV's [counters](UnitCounters), in request units of version 2. The default
/// has TiDB's prices (client-go: `RUV2TiKVConfig`).
///
/// ```
/// use tikv_core::stats::{Stats, UnitWeights};
///
/// let units = Stats::new().report().request_units;
/// assert_eq!(units.v2(&UnitWeights::default()), 0.0);
/// ```
#[derive(Clone, Copy, Debug, PartialEq)]
#[non_exhaustive]
pub struct UnitWeights {
    /// The factor of the weighted sum.
    pub scale: f64,
    /// A block that was not in the cache.
    pub cache_miss: f64,
    /// A row processed by a coprocessor executor.
    pub executor_row: f64,
    /// An iteration of a coprocessor executor.
    pub executor_iteration: f64,
    /// A byte of a result of the coprocessor.
    pub coprocessor_byte: f64,
    /// A byte added to the log of a region.
    pub written_byte: f64,
    /// A key found by a batch get.
    pub batch_get_key: f64,
    /// A key found by a get.
    pub get_key: f64,
    /// A write request.
    pub write_request: f64,
}

impl Default for UnitWeights {
    fn default() -> Self {
        UnitWeights {
            scale: 2.1,
            cache_miss: 0.459_753_89,
            executor_row: 0.000_031_5,
            executor_iteration: 0.057_753_69,
            coprocessor_byte: 0.000_000_87,
            written_byte: 0.000_061,
            batch_get_key: 0.002_667_91,
            get_key: 0.014_168_29,
            write_request: 0.096_421_81,
        }
    }
}

impl RequestUnits {
    /// The request units of version 2 that the [`counters`](Self::counters) amount to (client-go:
    /// `TiKVRUV2`).
    pub fn v2(&self, weights: &UnitWeights) -> f64 {
        let counters = &self.counters;
        let items = [
            (counters.cache_misses, weights.cache_miss),
            (counters.executor_rows, weights.executor_row),
            (counters.executor_iterations, weights.executor_iteration),
            (counters.coprocessor_bytes, weights.coprocessor_byte),
            (counters.written_bytes, weights.written_byte),
            (counters.batch_get_keys, weights.batch_get_key),
            (counters.get_keys, weights.get_key),
            (counters.write_requests, weights.write_request),
        ];
        let prices = items.map(|(count, weight)| count as f64 * weight);
        prices.iter().sum::<f64>() * weights.scale
    }

    pub(super) fn add(&mut self, other: &RequestUnits) {
        self.read += other.read;
        self.write += other.write;
        self.waited += other.waited;
        self.tiflash += other.tiflash;
        self.counters.add(&other.counters);
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = (&'static str, ReportValue)> {
        [
            ("rru", self.read.into()),
            ("wru", self.write.into()),
            ("wait", self.waited.into()),
            ("tiflash", self.tiflash.into()),
        ]
        .into_iter()
    }
}

/// Sums the rows of all kinds of executors.
impl FromWire<Option<kvrpcpb::ExecutorInputs>> for u64 {
    fn from_wire(rows: Option<kvrpcpb::ExecutorInputs>) -> Self {
        let rows = rows.unwrap_or_default();
        let kinds = [
            rows.tikv_coprocessor_executor_work_total_batch_index_scan,
            rows.tikv_coprocessor_executor_work_total_batch_table_scan,
            rows.tikv_coprocessor_executor_work_total_batch_selection,
            rows.tikv_coprocessor_executor_work_total_batch_top_n,
            rows.tikv_coprocessor_executor_work_total_batch_limit,
            rows.tikv_coprocessor_executor_work_total_batch_simple_aggr,
            rows.tikv_coprocessor_executor_work_total_batch_fast_hash_aggr,
        ];
        kinds.into_iter().fold(0, u64::saturating_add)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::telemetry::metrics::Measure;
    use crate::telemetry::stats::{Stats, StatsReport};

    fn rows(rows: u64) -> Option<kvrpcpb::ExecutorInputs> {
        Some(kvrpcpb::ExecutorInputs {
            tikv_coprocessor_executor_work_total_batch_selection: rows,
            tikv_coprocessor_executor_work_total_batch_top_n: 1,
            ..Default::default()
        })
    }

    /// (client-go: `TestRUDetailsDrainRUV2`)
    #[test]
    fn ru_details_drain_ruv2() {
        let stats = Stats::new();
        for counted in [
            kvrpcpb::Ruv2 {
                read_rpc_count: 1,
                storage_processed_keys_batch_get: 2,
                executor_inputs: rows(3),
                ..Default::default()
            },
            kvrpcpb::Ruv2 {
                write_rpc_count: 4,
                storage_processed_keys_get: 5,
                raftstore_store_write_trigger_wb_bytes: 6,
                executor_inputs: rows(7),
                ..Default::default()
            },
        ] {
            let counted = UnitCounters::from(&counted);
            stats.update(|report| report.request_units.counters.add(&counted));
        }
        let expected = UnitCounters {
            read_requests: 1,
            write_requests: 4,
            batch_get_keys: 2,
            get_keys: 5,
            written_bytes: 6,
            executor_rows: 3 + 7 + 2,
            ..Default::default()
        };
        assert_eq!(stats.take().request_units.counters, expected);
        assert_eq!(stats.take().request_units.counters, UnitCounters::default());
    }

    #[test]
    fn request_units_are_shown() {
        let mut report = StatsReport::default();
        for (read, write) in [(1.0, 20.0), (0.475, 0.0)] {
            report.add(&Measure::RequestUnits { read, write });
        }
        report.add(&Measure::RequestUnitsWait(Duration::from_millis(3)));
        report.server.units.get_keys = 100;
        let text = "ru_v2:{storage_processed_keys_get:100}, \
            request_units:{rru:1.48, wru:20.00, wait:3ms}";
        assert_eq!(report.to_string(), text);
    }
}
