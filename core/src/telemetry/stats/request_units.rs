//! The request units that requests consume.

use std::time::Duration;

use tikv_proto::kvrpcpb;

use super::{FromWire, ReportValue};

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
}

impl RequestUnits {
    pub(super) fn entries(&self) -> impl Iterator<Item = (&'static str, ReportValue)> {
        [
            ("rru", self.read.into()),
            ("wru", self.write.into()),
            ("wait", self.waited.into()),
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
    use crate::telemetry::stats::{StatsReport, UnitCounters};

    fn rows(rows: u64) -> Option<kvrpcpb::ExecutorInputs> {
        Some(kvrpcpb::ExecutorInputs {
            tikv_coprocessor_executor_work_total_batch_selection: rows,
            tikv_coprocessor_executor_work_total_batch_top_n: 1,
            ..Default::default()
        })
    }

    #[test]
    fn ru_details_drain_ruv2() {
        let mut report = StatsReport::default();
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
            report.server.units.add(&counted);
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
        assert_eq!(report.server.units, expected);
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
