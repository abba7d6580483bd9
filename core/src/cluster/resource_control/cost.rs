//! The cost of requests in request units, by TiKV's formula with PD's settings. One part is known
//! before a request is sent, the other from its response. (PD's client: `KVCalculator`; client-go:
//! `resourcecontrol`)

use std::time::Duration;

use serde_json::Value;
use tikv_proto::kvrpcpb;
use tikv_proto::resource_manager::Consumption;

use crate::wire::{Command, Response};

/// The average fraction of requests that count as batches.
const BATCH_FRACTION: f64 = 0.7;

/// The cost of each resource, in request units.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Costs {
    read: f64,
    read_batch: f64,
    read_byte: f64,
    write: f64,
    write_batch: f64,
    write_byte: f64,
    cpu_ms: f64,
    /// Whether a read pays for the versions that it skips, too, as in next-generation clusters.
    pub(crate) counts_all_versions: bool,
}

/// The work of a request, as far as it is known before sending.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestWork {
    Read,
    Write {
        /// The size of keys and values.
        bytes: usize,
        /// The number of replicas that apply it.
        replicas: usize,
    },
}

impl RequestWork {
    /// The work of a request to a region with this number of replicas.
    pub(crate) fn of(command: &Command, replicas: usize) -> Self {
        if command.is_read() {
            return RequestWork::Read;
        }
        let bytes = command.written_bytes();
        RequestWork::Write { bytes, replicas }
    }
}

/// The part of a caller's prediction that is paid before a request is sent. Only coprocessor
/// requests read so much that waiting afterwards would be too late.
pub(super) fn predicted_bytes(command: &Command, predicted: u64) -> u64 {
    match command {
        Command::Coprocessor(_) | Command::CoprocessorStream(_) => predicted,
        _ => 0,
    }
}

/// PD's defaults.
#[cfg(test)]
impl Default for Costs {
    fn default() -> Self {
        Costs::read(b"")
    }
}

impl Costs {
    /// Reads PD's document about resource control. A missing or invalid cost has PD's default.
    pub(crate) fn read(document: &[u8]) -> Self {
        let document: Value = serde_json::from_slice(document).unwrap_or_default();
        let cost = |name, default| {
            let found = document["request-unit"][name].as_f64();
            found.filter(|cost| *cost >= 0.0).unwrap_or(default)
        };
        Costs {
            read: cost("read-base-cost", 1.0 / 8.0),
            read_batch: cost("read-per-batch-base-cost", 1.0 / 2.0),
            read_byte: cost("read-cost-per-byte", 1.0 / (64.0 * 1024.0)),
            write: cost("write-base-cost", 1.0),
            write_batch: cost("write-per-batch-base-cost", 1.0),
            write_byte: cost("write-cost-per-byte", 1.0 / 1024.0),
            cpu_ms: cost("read-cpu-ms-cost", 1.0 / 3.0),
            counts_all_versions: false,
        }
    }

    /// The request units for reading this number of bytes.
    pub(super) fn of_bytes_read(&self, bytes: u64) -> f64 {
        self.read_byte * bytes as f64
    }

    /// The consumption of sending a request.
    pub(super) fn of_request(&self, work: RequestWork) -> Consumption {
        match work {
            RequestWork::Read => Consumption {
                r_r_u: self.read + self.read_batch * BATCH_FRACTION,
                kv_read_rpc_count: 1.0,
                ..Consumption::default()
            },
            RequestWork::Write { bytes, replicas } => {
                let bytes = bytes as f64;
                let each = self.write + self.write_batch * BATCH_FRACTION + self.write_byte * bytes;
                Consumption {
                    w_r_u: each * replicas as f64,
                    write_bytes: bytes,
                    kv_write_rpc_count: 1.0,
                    ..Consumption::default()
                }
            }
        }
    }

    /// The additional consumption that the response shows.
    pub(super) fn of_response(&self, work: RequestWork, response: &Response) -> Consumption {
        let usage = match work {
            RequestWork::Read => read_usage(response, self.counts_all_versions),
            RequestWork::Write { .. } => ReadUsage::default(),
        };
        let cpu_ms = usage.time.as_secs_f64() * 1000.0;
        Consumption {
            r_r_u: self.of_bytes_read(usage.bytes) + self.cpu_ms * cpu_ms,
            read_bytes: usage.bytes as f64,
            total_cpu_time_ms: cpu_ms,
            ..Consumption::default()
        }
    }
}

/// The resources that TiKV has used for a read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct ReadUsage {
    bytes: u64,
    /// The processing time, which is charged as CPU time.
    time: Duration,
}

/// The resources that TiKV has used for a response. With `all_versions`, the versions that it has
/// skipped count as read.
fn read_usage(response: &Response, all_versions: bool) -> ReadUsage {
    let usage = |details, result_len| execution_usage(details, result_len, all_versions);
    match response {
        Response::Get(response) => usage(&response.exec_details_v2, 0),
        Response::BatchGet(response) => usage(&response.exec_details_v2, 0),
        Response::Scan(_) | Response::ScanPage(_) => ReadUsage {
            bytes: response.encoded_len() as u64,
            time: Duration::ZERO,
        },
        Response::Coprocessor(response) | Response::CoprocessorStream(response) => {
            let mut total = usage(&response.exec_details_v2, response.data.len());
            // The top-level details do not include those of the batched regions.
            for part in &response.batch_responses {
                let part_usage = usage(&part.exec_details_v2, part.data.len());
                total.bytes = total.bytes.saturating_add(part_usage.bytes);
                total.time = total.time.saturating_add(part_usage.time);
            }
            total
        }
        _ => ReadUsage::default(),
    }
}

/// As [`read_usage`], from the details of one execution, or from the size of its result without
/// them.
fn execution_usage(
    details: &Option<Box<kvrpcpb::ExecDetailsV2>>,
    result_len: usize,
    all_versions: bool,
) -> ReadUsage {
    let details = details.as_deref();
    let scan = details.and_then(|details| details.scan_detail_v2.as_ref());
    let time = details.and_then(|details| details.time_detail_v2.as_ref());
    let bytes = match scan {
        Some(scan) if all_versions => scan.processed_versions_size.max(scan.total_versions_size),
        Some(scan) => scan.processed_versions_size,
        None => result_len as u64,
    };
    let nanos = time.map_or(0, |time| time.process_wall_time_ns);
    ReadUsage {
        bytes,
        time: Duration::from_nanos(nanos),
    }
}

/// The traffic between zones that a request causes. `message_bytes` is the size of the request and
/// its response. The other replicas of a write are assumed to be in other zones.
pub(super) fn cross_zone(
    work: RequestWork,
    is_cross_zone: bool,
    message_bytes: usize,
) -> Consumption {
    let direct = if is_cross_zone {
        message_bytes as u64
    } else {
        0
    };
    match work {
        RequestWork::Read => Consumption {
            read_cross_az_traffic_bytes: direct,
            ..Consumption::default()
        },
        RequestWork::Write { bytes, replicas } => Consumption {
            write_cross_az_traffic_bytes: direct + (bytes * replicas.saturating_sub(1)) as u64,
            ..Consumption::default()
        },
    }
}

/// All request units, whatever they were used for.
pub(super) fn units(used: &Consumption) -> f64 {
    used.r_r_u + used.w_r_u
}

/// Combines two consumptions field by field. Fields that this client does not track stay zero.
pub(super) fn combine(
    one: &Consumption,
    other: &Consumption,
    by: impl Fn(f64, f64) -> f64,
) -> Consumption {
    let whole = |one: u64, other: u64| by(one as f64, other as f64) as u64;
    Consumption {
        r_r_u: by(one.r_r_u, other.r_r_u),
        w_r_u: by(one.w_r_u, other.w_r_u),
        read_bytes: by(one.read_bytes, other.read_bytes),
        write_bytes: by(one.write_bytes, other.write_bytes),
        total_cpu_time_ms: by(one.total_cpu_time_ms, other.total_cpu_time_ms),
        kv_read_rpc_count: by(one.kv_read_rpc_count, other.kv_read_rpc_count),
        kv_write_rpc_count: by(one.kv_write_rpc_count, other.kv_write_rpc_count),
        read_cross_az_traffic_bytes: whole(
            one.read_cross_az_traffic_bytes,
            other.read_cross_az_traffic_bytes,
        ),
        write_cross_az_traffic_bytes: whole(
            one.write_cross_az_traffic_bytes,
            other.write_cross_az_traffic_bytes,
        ),
        ..Consumption::default()
    }
}

pub(super) fn sum(one: &Consumption, other: &Consumption) -> Consumption {
    combine(one, other, |one, other| one + other)
}

#[cfg(test)]
mod tests {
    use tikv_proto::coprocessor;

    use super::*;
    use crate::call::is_exempt;

    fn work(command: impl Into<Command>) -> RequestWork {
        RequestWork::of(&command.into(), 1)
    }

    fn written(bytes: usize) -> RequestWork {
        let replicas = 1;
        RequestWork::Write { bytes, replicas }
    }

    fn usage(bytes: u64, time: Duration) -> ReadUsage {
        ReadUsage { bytes, time }
    }

    fn details(read: u64, nanos: u64) -> Option<Box<kvrpcpb::ExecDetailsV2>> {
        Some(Box::new(kvrpcpb::ExecDetailsV2 {
            scan_detail_v2: Some(kvrpcpb::ScanDetailV2 {
                processed_versions_size: read,
                ..Default::default()
            }),
            time_detail_v2: Some(kvrpcpb::TimeDetailV2 {
                process_wall_time_ns: nanos,
                ..Default::default()
            }),
            ..Default::default()
        }))
    }

    fn with_total(
        mut details: Option<Box<kvrpcpb::ExecDetailsV2>>,
        bytes: u64,
    ) -> Option<Box<kvrpcpb::ExecDetailsV2>> {
        details
            .as_mut()?
            .scan_detail_v2
            .as_mut()?
            .total_versions_size = bytes;
        details
    }

    #[test]
    fn make_request_info() {
        let mutation = |key: &'static str, value: &'static str| kvrpcpb::Mutation {
            key: key.into(),
            value: value.into(),
            ..Default::default()
        };
        assert_eq!(work(kvrpcpb::BatchGetRequest::default()), RequestWork::Read);
        assert_eq!(work(coprocessor::Request::default()), RequestWork::Read);
        let prewrite = kvrpcpb::PrewriteRequest {
            mutations: vec![mutation("foo", "bar")],
            primary_lock: "baz".into(),
            ..Default::default()
        };
        assert_eq!(work(prewrite), written(9));
        let commit = kvrpcpb::CommitRequest {
            keys: vec!["qux".into()],
            ..Default::default()
        };
        assert_eq!(work(commit), written(3));
        assert_eq!(work(kvrpcpb::TxnHeartBeatRequest::default()), written(0));
        // These write as much as a prewrite does.
        let flush = kvrpcpb::FlushRequest {
            mutations: vec![mutation("foo", "bar")],
            primary_key: "baz".into(),
            ..Default::default()
        };
        assert_eq!(work(flush), written(9));
        let put = kvrpcpb::RawPutRequest {
            key: "foo".into(),
            value: "bar".into(),
            ..Default::default()
        };
        assert_eq!(work(put), written(6));

        // The source of a request decides whether it is exempt, for reads and writes alike.
        let get = kvrpcpb::BatchGetRequest::default().into();
        assert!(!is_exempt("", &get, false));
        let prewrite = kvrpcpb::PrewriteRequest::default().into();
        assert!(is_exempt("xxx_internal_others", &prewrite, false));
        assert!(!is_exempt(
            "",
            &kvrpcpb::CommitRequest::default().into(),
            false
        ));
    }

    /// (client-go: `TestMakeRequestInfoIsCop`)
    #[test]
    fn make_request_info_is_cop() {
        for (command, is_cop) in [
            (Command::Coprocessor(Default::default()), true),
            (Command::CoprocessorStream(Default::default()), true),
            (Command::Get(Default::default()), false),
            (Command::BatchGet(Default::default()), false),
            (Command::Scan(Default::default()), false),
        ] {
            assert_eq!(
                predicted_bytes(&command, 9) == 9,
                is_cop,
                "{}",
                command.label()
            );
            assert_eq!(predicted_bytes(&command, 0), 0);
        }
    }

    #[test]
    fn response_info_read_bytes() {
        let response = |exec_details_v2| {
            Response::Coprocessor(coprocessor::Response {
                data: "1234".into(),
                exec_details_v2,
                ..Default::default()
            })
        };
        assert_eq!(
            read_usage(&response(details(80, 0)), false),
            usage(80, Duration::ZERO)
        );
        assert_eq!(read_usage(&response(None), false), usage(4, Duration::ZERO));
        for (processed, total, expected) in [(80, 100, [80, 100]), (100, 80, [100, 100])] {
            let response = response(with_total(details(processed, 0), total));
            assert_eq!(
                [false, true].map(|all| read_usage(&response, all).bytes),
                expected
            );
        }
    }

    #[test]
    fn response_info_batched_tasks() {
        let part = |data: &'static str, exec_details_v2| coprocessor::StoreBatchTaskResponse {
            data: data.into(),
            exec_details_v2,
            ..Default::default()
        };
        let response = Response::Coprocessor(coprocessor::Response {
            exec_details_v2: with_total(details(80, 1000), 100),
            batch_responses: vec![
                part("data", with_total(details(10, 100), 15)),
                part("", with_total(details(20, 200), 25)),
                part("12345678", None),
            ],
            ..Default::default()
        });
        let nanos = Duration::from_nanos(1000 + 100 + 200);
        assert_eq!(read_usage(&response, false), usage(80 + 10 + 20 + 8, nanos));
        assert_eq!(read_usage(&response, true), usage(100 + 15 + 25 + 8, nanos));
    }

    // PD's client: TestRequestAndResponseConsumption
    #[test]
    fn reads_and_writes_are_charged_by_the_default_costs() {
        let costs = Costs::default();
        let get = Response::Get(kvrpcpb::GetResponse {
            exec_details_v2: details(64 * 1024, 6_000_000),
            ..Default::default()
        });
        assert_eq!(
            units(&costs.of_request(RequestWork::Read)),
            0.125 + 0.5 * 0.7
        );
        let more = costs.of_response(RequestWork::Read, &get);
        assert!((units(&more) - (1.0 + 2.0)).abs() < 1e-9, "{more:?}");

        let write = RequestWork::Write {
            bytes: 1024,
            replicas: 3,
        };
        let used = costs.of_request(write);
        let expected = ((1.0 + 0.7 + 1.0) * 3.0, 1024.0);
        assert_eq!((used.w_r_u, used.write_bytes), expected);
        // The duration of a write is not charged.
        assert_eq!(units(&costs.of_response(write, &get)), 0.0);
    }

    #[test]
    fn valid_costs_from_pd_replace_the_defaults() {
        let document = br#"{"ltb-max-wait-duration":"30s","request-unit":{"read-base-cost":0.25,
            "write-base-cost":2,"read-cost-per-byte":-1,"read-cpu-ms-cost":"x"}}"#;
        let expected = Costs {
            read: 0.25,
            write: 2.0,
            ..Costs::default()
        };
        assert_eq!(Costs::read(document), expected);
        for document in ["", "{}", "[1]", r#"{"request-unit":7}"#, "\u{0}"] {
            assert_eq!(
                Costs::read(document.as_bytes()),
                Costs::default(),
                "{document}"
            );
        }
    }

    #[test]
    fn next_generation_clusters_count_skipped_versions() {
        for (total_versions_size, expected) in [(100, [80, 100]), (0, [80, 80])] {
            let scan = kvrpcpb::ScanDetailV2 {
                processed_versions_size: 80,
                total_versions_size,
                ..Default::default()
            };
            let details = Some(Box::new(kvrpcpb::ExecDetailsV2 {
                scan_detail_v2: Some(scan),
                ..Default::default()
            }));
            assert_eq!(
                [false, true].map(|all| execution_usage(&details, 0, all).bytes),
                expected
            );
        }
    }

    #[test]
    fn the_bytes_of_batched_tasks_saturate() {
        let response = Response::Coprocessor(coprocessor::Response {
            exec_details_v2: details(u64::MAX, 0),
            batch_responses: vec![coprocessor::StoreBatchTaskResponse {
                exec_details_v2: details(1, 0),
                ..Default::default()
            }],
            ..Default::default()
        });
        assert_eq!(
            read_usage(&response, false),
            usage(u64::MAX, Duration::ZERO)
        );
    }
}
