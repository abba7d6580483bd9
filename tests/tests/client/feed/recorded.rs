//! A feed reads the recorded messages of a real store. The recorded writes say what it must return.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};

use bytes::Bytes;
use flate2::read::GzDecoder;
use prost::Message;
use serde_json::Value as Json;
use tikv_core::{Key, Value};
use tikv_proto::cdcpb::{ChangeDataEvent, ChangeDataRequest, event};
use tikv_proto::kvrpcpb::{
    CommitRequest, FlushRequest, Op, PrewriteRequest, PrewriteResponse, ResolveLockRequest,
};

use super::{Observer, changes_until};
use crate::calm;

const RECORDING: &[u8] = include_bytes!("../../data/golden/v8.5.7/change-feed.jsonl.gz");
/// Those whose first call has one registration from start to end.
const SCENARIOS: [&str; 7] = [
    "two_phase",
    "one_phase_and_async",
    "scan",
    "late_secondary",
    "rewritten_locks",
    "locks_without_data",
    "pipelined",
];

fn decode<M: Message + Default>(hex: &Json) -> Option<M> {
    let hex = hex.as_str()?;
    let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
    let bytes = Bytes::from_iter((0..hex.len()).step_by(2).map(byte));
    Some(M::decode(bytes).unwrap())
}

fn without_prefix(key: &Bytes) -> Bytes {
    key.slice(if key.starts_with(b"x") { 4 } else { 0 }..)
}

/// The versions that the requests have written, by commit timestamp, start timestamp and key.
fn versions(steps: &[Json]) -> BTreeMap<(u64, u64, Key), Option<Value>> {
    let (mut writes, mut commits) = (BTreeMap::new(), BTreeMap::new());
    for step in steps {
        let (request, response) = (&step["req"], &step["text"]["resp"]);
        let (start_ts, mutations, commit_ts) = match step["rpc"].as_str() {
            _ if !response["error"].is_null() || !response["errors"].is_null() => continue,
            Some("KvPrewrite") => {
                let it: PrewriteRequest = decode(request).unwrap();
                let response: PrewriteResponse = decode(&step["resp"]).unwrap();
                (it.start_version, it.mutations, response.one_pc_commit_ts)
            }
            Some("KvFlush") => {
                let it: FlushRequest = decode(request).unwrap();
                (it.start_ts, it.mutations, 0)
            }
            Some("KvCommit") => {
                let it: CommitRequest = decode(request).unwrap();
                (it.start_version, Vec::new(), it.commit_version)
            }
            Some("KvResolveLock") => {
                let it: ResolveLockRequest = decode(request).unwrap();
                (it.start_version, Vec::new(), it.commit_version)
            }
            _ => continue,
        };
        for mutation in mutations {
            let value = match mutation.op() {
                Op::Put | Op::Insert => Some(mutation.value.into()),
                Op::Del => None,
                _ => continue,
            };
            writes.insert((start_ts, without_prefix(&mutation.key).into()), value);
        }
        if commit_ts != 0 {
            commits.insert(start_ts, commit_ts);
        }
    }
    let commit =
        |((start_ts, key), value)| Some(((*commits.get(&start_ts)?, start_ts, key), value));
    writes.into_iter().filter_map(commit).collect()
}

/// A message for another registration, whose timestamps are `shift` later.
fn readdress(mut message: ChangeDataEvent, to: &ChangeDataRequest, shift: u64) -> ChangeDataEvent {
    for event in &mut message.events {
        (event.region_id, event.request_id) = (to.region_id, to.request_id);
        if let Some(event::Event::Entries(rows)) = &mut event.event {
            for row in &mut rows.entries {
                row.key = without_prefix(&row.key);
                row.start_ts = row.start_ts.wrapping_add(shift);
                row.commit_ts = row.commit_ts.wrapping_add(shift);
            }
        }
    }
    if let Some(resolved) = &mut message.resolved_ts {
        (resolved.regions, resolved.request_id) = (vec![to.region_id], to.request_id);
        resolved.ts = resolved.ts.wrapping_add(shift);
    }
    message
}

#[test]
fn the_messages_of_a_real_store_yield_the_recorded_writes() {
    let (mut scenarios, mut count) = (0, 0);
    for line in BufReader::new(GzDecoder::new(RECORDING)).lines() {
        let scenario: Json = serde_json::from_str(&line.unwrap()).unwrap();
        if !SCENARIOS.contains(&scenario["name"].as_str().unwrap()) {
            continue;
        }
        let steps = scenario["steps"].as_array().unwrap();
        let of_call = || steps.iter().filter(|step| step["call"] == "a");
        let request: ChangeDataRequest = of_call().find_map(|it| decode(&it["send"])).unwrap();
        let messages: Vec<ChangeDataEvent> =
            of_call().filter_map(|it| decode(&it["recv"])).collect();
        let resolved = messages.iter().filter_map(|it| it.resolved_ts.as_ref());
        let (from, last) = (
            request.checkpoint_ts,
            resolved.map(|it| it.ts).max().unwrap(),
        );
        let mut expected = Vec::from_iter(versions(steps));
        expected.retain(|((commit_ts, ..), _)| from < *commit_ts && *commit_ts <= last);
        (scenarios, count) = (scenarios + 1, count + expected.len());

        calm(&[]).run(async |sim| {
            let start = sim.client().await?.current_timestamp().await?;
            let (shift, messages) = (start.as_u64().wrapping_sub(from), messages.clone());
            let replay = move |to: &ChangeDataRequest| {
                let messages = messages.iter().map(|it| readdress(it.clone(), to, shift));
                Some(messages.collect())
            };
            let (_, client) = Observer::connect(&sim, Some(Box::new(replay))).await?;
            let mut feed = client.watch("f/".."f0").after(start).await?;
            let changes = changes_until(&mut feed, last.wrapping_add(shift).into()).await?;
            let found = changes.into_iter().map(|it| {
                let [commit_ts, start_ts] =
                    [it.commit_ts, it.start_ts].map(|ts| ts.as_u64().wrapping_sub(shift));
                ((commit_ts, start_ts, it.key), it.value)
            });
            assert_eq!(Vec::from_iter(found), expected, "{}", scenario["name"]);
            Ok(())
        });
    }
    assert!(scenarios == 10 && count > 30, "{scenarios}, {count}");
}
