//! The change data service of the simulated cluster sends what a real TiKV 8.5.7 sent.
//!
//! Each scenario runs on a new cluster of one store, whose clock follows the recorded timestamps.
//! These are compared:
//!
//! - for each call, the sequence of events and its status. The rows of a live event have no order;
//! - the last resolved timestamps after each wait: whether there are any, their regions, and which
//!   lock holds them back. The number and the place of the others differ between runs;
//! - the responses to other requests, and whether the store has stopped.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{BufRead, BufReader};

use bytes::Bytes;
use flate2::read::GzDecoder;
use prost::Message;
use serde_json::Value;
use tikv_core::wire::Command;
use tikv_mock::cluster::change_data::{CallEnd, FeedCallId, ScanPace};
use tikv_mock::cluster::{ClusterState, Config, InvalidMaxTsAction, key};
use tikv_mock::request;
use tikv_proto::cdcpb::event::row::OpType;
use tikv_proto::cdcpb::event::{Event, LogType};
use tikv_proto::cdcpb::{self, ChangeDataEvent, ChangeDataRequest, ResolvedTs};
use tikv_proto::kvrpcpb::ApiVersion;
use tikv_proto::metapb;
use tikv_tests::golden::normalize::Normal;

/// The scenarios that can't be replayed, and why.
const NOT_REPLAYED: [(&str, &str); 1] = [("ingested_file", "stores do not ingest SST files")];

const STORE: u64 = 1;
/// The id of a region that the recorded cluster did not have.
const NO_REGION: u64 = 999_999;

#[test]
fn the_service_sends_what_a_real_store_sent() {
    let normal = Normal::new().expect("descriptors");
    let (mut replayed, mut different) = (0, Vec::new());
    for scenario in scenarios() {
        if NOT_REPLAYED.iter().all(|it| scenario["name"] != it.0) {
            let (got, recorded) = Replay::run(&scenario, &normal);
            let name = format!("{} with API {}", scenario["name"], scenario["api_version"]);
            different.extend(got.difference(&recorded).map(|it| format!("{name}: {it}")));
            replayed += 1;
        }
    }
    assert!(different.is_empty(), "{}", different.join("\n"));
    assert_eq!(replayed, 29);
}

#[test]
fn a_missing_message_is_noticed() {
    let normal = Normal::new().expect("descriptors");
    for kind in ["events", "resolved_ts"] {
        let mut scenario = scenarios().swap_remove(0);
        let steps = scenario["steps"].as_array_mut().expect("steps");
        steps.retain(|step| step["text"].get(kind).is_none());
        let (got, recorded) = Replay::run(&scenario, &normal);
        assert!(got.difference(&recorded).is_some(), "{kind}");
    }
}

fn scenarios() -> Vec<Value> {
    let path = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/tests/data/golden/v8.5.7/change-feed.jsonl.gz"
    );
    let file = File::open(path).expect("a recording");
    let lines = BufReader::new(GzDecoder::new(file)).lines();
    lines
        .map(|line| serde_json::from_str(&line.expect("a line")).expect("JSON"))
        .collect()
}

/// What a store has done in a scenario. Regions have the ids of the simulated cluster.
#[derive(Default)]
struct Outcome {
    events: BTreeMap<String, Vec<cdcpb::Event>>,
    statuses: BTreeMap<String, String>,
    /// By the step that waits, the call and the request id. The timestamp is 0 unless it is that of
    /// a lock.
    resolved: BTreeMap<(usize, String, u64), ResolvedTs>,
    has_stopped: bool,
}

impl Outcome {
    /// The first line that differs from the recorded outcome.
    fn difference(&self, recorded: &Outcome) -> Option<String> {
        let mut lines = self.lines().zip(recorded.lines());
        let (got, recorded) = lines.find(|(got, recorded)| got != recorded)?;
        Some(format!("\n  recorded {recorded}\n  got      {got}"))
    }

    /// Only the last line has the statuses, so outcomes of different lengths differ in a line.
    fn lines(&self) -> impl Iterator<Item = String> {
        let events = (self.events.iter())
            .flat_map(|(call, events)| events.iter().map(move |it| format!("{call}: {it:?}")));
        let resolved = self.resolved.iter().map(|it| format!("{it:?}"));
        let end = format!("{:?}, stopped: {}", self.statuses, self.has_stopped);
        events.chain(resolved).chain([end])
    }
}

struct Replay<'a> {
    normal: &'a Normal,
    cluster: ClusterState,
    now_ms: u64,
    /// The encoded start of the scenario's range.
    home: Bytes,
    calls: BTreeMap<String, FeedCallId>,
    /// By the recorded id: the id here, and the highest recorded version.
    regions: BTreeMap<u64, (u64, u64)>,
    start_timestamps: BTreeSet<u64>,
    /// The step that waits, while only its messages have followed.
    wait: Option<usize>,
    collected_to: u64,
    got: Outcome,
    recorded: Outcome,
}

impl<'a> Replay<'a> {
    /// Returns the outcome here, and the recorded one.
    fn run(scenario: &Value, normal: &'a Normal) -> (Outcome, Outcome) {
        let steps = scenario["steps"].as_array().expect("steps");
        let mut replay = Replay::new(scenario, steps, normal);
        for (number, step) in steps.iter().enumerate() {
            if step.get("recv").is_none() {
                replay.wait = step.get("waited_ms").map(|_| number);
                replay.note_timestamps(&step["text"]);
            }
            replay.step(step);
            replay.read_calls();
        }
        replay.got.has_stopped = !replay.cluster.protocol_violations().is_empty();
        (replay.got, replay.recorded)
    }

    fn new(scenario: &Value, steps: &[Value], normal: &'a Normal) -> Self {
        let first = steps.iter().find_map(|step| bytes(step, "send"));
        let first = ChangeDataRequest::decode(first.expect("a request")).expect("a request");
        let (api_version, prefix) = match scenario["api_version"].as_u64() {
            Some(2) => (ApiVersion::V2, "x\0\0\0"),
            _ => (ApiVersion::V1, ""),
        };
        let config = Config {
            stores: 1,
            cluster_id: first.header.expect("a header").cluster_id,
            api_version,
            // The clock here is behind the recorded one.
            invalid_max_ts: InvalidMaxTsAction::Allow,
            record_protocol_violations: true,
            ..Config::default()
        };
        let mut cluster = ClusterState::new(config, 1);
        cluster.set_server_version("8.5.7".parse().expect("a version"));
        cluster.set_raw_scans_see_transactions(true);
        let name = scenario["name"].as_str().expect("a name");
        let (start, end) = (format!("{prefix}f/{name}/"), format!("{prefix}f/{name}0"));
        let home = match name {
            "r_key_in_range" => "r1",
            "r_key_beside_range" => "stock/",
            "short_raw_key" => "g/",
            "raw_key_beside_keyspace" => "r\0\0\0",
            _ => &start,
        };
        let mut replay = Replay {
            normal,
            cluster,
            now_ms: 1,
            home: key::encode(home.as_bytes()),
            calls: BTreeMap::new(),
            regions: BTreeMap::from([(0, (0, 0)), (NO_REGION, (NO_REGION, 0))]),
            start_timestamps: BTreeSet::new(),
            wait: None,
            collected_to: 0,
            got: Outcome::default(),
            recorded: Outcome::default(),
        };
        for at in [&start, &end, "r\0\0\0", "x\0\0\0"] {
            replay.split(at.as_bytes());
        }
        replay
    }

    fn step(&mut self, step: &Value) {
        if let Some(name) = step["call"].as_str() {
            self.call_step(name, step);
        } else if let Some(rpc) = step["rpc"].as_str() {
            self.rpc(rpc, step);
        } else if let Some(at) = bytes(step, "split") {
            self.split(&at);
        } else if let Some(ids) = step["merge"].as_array() {
            let [source, target] = [0, 1].map(|at| self.id(ids[at].as_u64().expect("an id")));
            assert!(self.cluster.merge(self.now_ms, source, target));
        } else if let Some(safe_point) = step["collected_to"].as_str() {
            self.collected_to = safe_point.parse().expect("a timestamp");
            self.cluster.run_gc_to(self.collected_to);
        } else if let Some(waited_ms) = step["waited_ms"].as_u64() {
            self.now_ms += waited_ms;
            self.cluster.fire_timers(self.now_ms);
        } else if step["store"] == "restarted" {
            self.cluster.restart_store(self.now_ms, STORE);
        } else if step["store"] == "stopped" {
            self.recorded.has_stopped = true;
        } else {
            assert!(step.get("note").is_some(), "an unknown step: {step}");
        }
    }

    fn call_step(&mut self, name: &str, step: &Value) {
        if let Some(features) = step["features"].as_str() {
            let id = (self.cluster).open_feed_call(STORE, Some(features), ScanPace::default());
            self.calls.insert(name.to_owned(), id);
        } else if let Some(body) = bytes(step, "send") {
            let body = self.readdress(body);
            (self.cluster).encoded_feed_request(self.now_ms, self.calls[name], body);
        } else if let Some(body) = bytes(step, "recv") {
            let mut message = ChangeDataEvent::decode(body).expect("a message");
            self.translate(&mut message);
            let mut recorded = std::mem::take(&mut self.recorded);
            self.add(&mut recorded, name, message);
            self.recorded = recorded;
        } else if let Some(status) = step["status"].as_str() {
            (self.recorded.statuses).insert(name.to_owned(), status.to_owned());
        } else if step["close"] == true {
            (self.cluster).end_feed_call(self.calls[name], CallEnd::Cancelled);
        } else {
            assert_eq!(step["cancel"], true, "an unknown step: {step}");
            let id = self.calls.remove(name).expect("an open call");
            self.cluster.close_feed_call(id);
        }
    }

    fn rpc(&mut self, rpc: &str, step: &Value) {
        let field = |name| bytes(step, name).expect("a field");
        let command = Command::decode_request(&format!("/tikvpb.Tikv/{rpc}"), field("req"));
        let mut command = command.expect("a method").expect("a request");
        let region = self.cluster.regions().find(&key::encode(&field("key")));
        let region = region.expect("a region");
        let mut context = request::context(&command).cloned().unwrap_or_default();
        context.region_id = region.meta.id;
        context.region_epoch = region.meta.region_epoch;
        context.peer = region.leader_peer().copied();
        command.set_context(Box::new(context));
        let sent = command.clone();
        let got = request::handle_store_request(&mut self.cluster, self.now_ms, STORE, sent);
        // The request that has stopped a store has no response.
        if let Some(recorded) = bytes(step, "resp") {
            let [got, recorded] = [got.expect("a response").encode(), recorded].map(|body| {
                let body = self.normal.answer(rpc, body).expect("a response");
                command.decode_response(body).expect("a response")
            });
            assert_eq!(got, recorded, "{command:?}");
        }
    }

    fn split(&mut self, at: &[u8]) {
        let at = key::encode(at);
        let id = self.cluster.regions().find(&at).expect("a region").meta.id;
        self.cluster.split(self.now_ms, id, &[at]);
    }

    /// Moves the clock to just before the timestamps of a request.
    fn note_timestamps(&mut self, text: &Value) {
        for (name, value) in text.as_object().into_iter().flatten() {
            if name == "req" {
                self.note_timestamps(value);
            }
            let Some(ts) = value.as_str().and_then(|it| it.parse::<u64>().ok()) else {
                continue;
            };
            if matches!(name.as_str(), "start_version" | "start_ts") {
                self.start_timestamps.insert(ts);
            }
            if name.starts_with("start_") || name == "commit_version" || name == "checkpoint_ts" {
                self.now_ms = self.now_ms.max((ts >> 18).saturating_sub(1));
            }
        }
    }

    /// Gives a request the region and the version of this cluster. A new region is the one at the
    /// start of the scenario's range.
    fn readdress(&mut self, body: Bytes) -> Bytes {
        let request = ChangeDataRequest::decode(body.clone()).expect("a request");
        let mut epoch = request.region_epoch.unwrap_or_default();
        let home = self.cluster.regions().find(&self.home).expect("a region");
        let known = self.regions.entry(request.region_id);
        let (id, newest) = known.or_insert((home.meta.id, 0));
        *newest = epoch.version.max(*newest);
        if let Some(region) = self.cluster.region(*id) {
            epoch.version = region.epoch().version - (*newest - epoch.version);
        }
        // Later fields replace earlier ones. Appending keeps the fields that the type lacks.
        let replacement = ChangeDataRequest {
            region_id: *id,
            region_epoch: Some(epoch),
            ..Default::default()
        };
        [&body[..], &replacement.encode_to_vec()].concat().into()
    }

    fn id(&self, recorded: u64) -> u64 {
        self.regions[&recorded].0
    }

    /// Gives a recorded message the region ids of this cluster.
    fn translate(&self, message: &mut ChangeDataEvent) {
        for id in message
            .resolved_ts
            .iter_mut()
            .flat_map(|it| &mut it.regions)
        {
            *id = self.id(*id);
        }
        for event in &mut message.events {
            event.region_id = self.id(event.region_id);
            match &mut event.event {
                Some(Event::Error(error)) => {
                    let not_found = error.region_not_found.iter_mut();
                    let duplicate = error.duplicate_request.iter_mut();
                    let ids = not_found.map(|it| &mut it.region_id);
                    for id in ids.chain(duplicate.map(|it| &mut it.region_id)) {
                        *id = self.id(*id);
                    }
                }
                // A real store keeps the newest deletion of a key for a while after GC.
                Some(Event::Entries(rows)) => rows.entries.retain(|row| {
                    let is_collected = (1..=self.collected_to).contains(&row.commit_ts);
                    !(is_collected && row.op_type() == OpType::Delete)
                }),
                None => {}
            }
        }
    }

    fn read_calls(&mut self) {
        let mut got = std::mem::take(&mut self.got);
        for (name, id) in self.calls.clone() {
            while let Some(next) = self.cluster.next_feed_message(self.now_ms, id) {
                let status = match next {
                    Ok(message) => {
                        self.add(&mut got, &name, message);
                        continue;
                    }
                    Err(CallEnd::Failed(error)) => format!("{:?}", error.code),
                    Err(other) => format!("{other:?}"),
                };
                got.statuses.insert(name, status.to_uppercase());
                break;
            }
        }
        self.got = got;
    }

    /// Adds a message to an outcome, without what differs between runs.
    fn add(&self, outcome: &mut Outcome, call: &str, message: ChangeDataEvent) {
        if let (Some(wait), Some(mut resolved)) = (self.wait, message.resolved_ts) {
            resolved.regions.sort_unstable();
            if !self.start_timestamps.contains(&resolved.ts) {
                resolved.ts = 0;
            }
            let place = (wait, call.to_owned(), resolved.request_id);
            outcome.resolved.insert(place, resolved);
        }
        for mut event in message.events {
            match &mut event.event {
                Some(Event::Entries(rows)) => {
                    let last = rows.entries.last().map(|row| row.r#type());
                    if last != Some(LogType::Initialized) {
                        rows.entries.sort_by(|a, b| a.key.cmp(&b.key));
                    }
                }
                // The regions before the scenario's range are those of other scenarios.
                Some(Event::Error(error)) => {
                    for listed in error.epoch_not_match.iter_mut() {
                        let regions = std::mem::take(&mut listed.current_regions).into_iter();
                        let own = regions.filter(|region| region.start_key >= self.home);
                        listed.current_regions.extend(own.map(range_of));
                    }
                }
                None => {}
            }
            let events = outcome.events.entry(call.to_owned()).or_default();
            events.push(event);
        }
    }
}

fn range_of(region: metapb::Region) -> metapb::Region {
    metapb::Region {
        start_key: region.start_key,
        end_key: region.end_key,
        ..Default::default()
    }
}

/// A field in hexadecimal.
fn bytes(step: &Value, field: &str) -> Option<Bytes> {
    let text = step[field].as_str()?;
    let byte = |at| u8::from_str_radix(&text[at..at + 2], 16).expect("hexadecimal");
    Some((0..text.len()).step_by(2).map(byte).collect())
}
