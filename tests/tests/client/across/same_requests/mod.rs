//! What this client sends, against what client-go sends for the same work.
//!
//! `data/client-go-requests.jsonl` has one scenario a line, recorded from client-go (August 2026) on a cluster of three
//! stores. Only requests to stores are compared; those of one `group` were in flight together. Every difference is in
//! `data/client-go-requests.diff`, and its reason in `docs/src/client-go-map.md` or `docs/client-go-internals.md`.

mod abandoned;
mod ranges;
mod reads;
mod recording;
mod transactions;

use std::collections::BTreeSet;
use std::fmt::Write;
use std::time::Duration;

use serde_json::Value;
use tikv_core::{ProtocolConfig, TransactionClient};
use tikv_mock::sim::Sim;

use crate::{ClientRecord, calm, region_of, report};
use recording::{name_timestamps, take_requests};

const DATA: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data/client-go-requests");

#[test]
fn requests_match_those_of_client_go_except_for_the_known_differences() {
    let mut differences = String::new();
    for row in std::fs::read_to_string(format!("{DATA}.jsonl"))
        .unwrap()
        .lines()
    {
        let row: Value = serde_json::from_str(row).expect("JSON");
        let name = row["name"].as_str().expect("a name");
        let is_split = row["regions"] == 4;
        let (mut ours, fails) = match name.starts_with("raw_") {
            true => (ranges::raw_requests(name, is_split), false),
            false => requests(name, is_split),
        };
        name_timestamps(&mut ours);
        let mut found = compare(row["requests"].as_array().expect("requests"), ours);
        if fails != (row["fails"] == true) {
            found += "  only one of the clients fails\n";
        }
        if !found.is_empty() {
            write!(differences, "{name}\n{found}").unwrap();
        }
    }
    let found = concat!(env!("CARGO_TARGET_TMPDIR"), "/client-go-requests.diff");
    std::fs::write(found, &differences).unwrap();
    let known = std::fs::read_to_string(format!("{DATA}.diff")).unwrap();
    assert!(
        differences.lines().eq(known.lines()),
        "see `diff {DATA}.diff {found}`"
    );
}

/// A line for each request that differs, or that only one client sends.
fn compare(theirs: &[Value], ours: Vec<Value>) -> String {
    let title = |it: &Value| {
        format!(
            "{} to store {}",
            it["method"].as_str().expect("a name"),
            it["store"]
        )
    };
    let mut ours: Vec<_> = ours.into_iter().enumerate().collect();
    let (mut lines, mut latest) = (String::new(), 0);
    for group in theirs.chunk_by(|one, other| one["group"] == other["group"]) {
        let earlier_groups = latest;
        for request in group {
            let Some(at) = ours.iter().position(|(_, it)| title(it) == title(request)) else {
                writeln!(lines, "  - {}", title(request)).unwrap();
                continue;
            };
            let (place, ours) = ours.remove(at);
            let mut changes = changed_fields(&request["request"], &ours["request"]);
            if place < earlier_groups {
                changes.push("sent earlier".into());
            }
            latest = latest.max(place);
            if !changes.is_empty() {
                writeln!(lines, "    {}: {}", title(request), changes.join("; ")).unwrap();
            }
        }
    }
    for (_, request) in ours {
        writeln!(lines, "  + {}", title(&request)).unwrap();
    }
    lines.replace('"', "")
}

/// `field client-go's value → ours`.
fn changed_fields(theirs: &Value, ours: &Value) -> Vec<String> {
    let messages = [theirs, ours].into_iter().filter_map(Value::as_object);
    let names: BTreeSet<&String> = messages.flat_map(|fields| fields.keys()).collect();
    // It differs always.
    let names = names.into_iter().filter(|name| *name != "check_existence");
    let changed = names.filter(|name| theirs[name] != ours[name]);
    let describe = |name: &String| match name == "context" {
        true => changed_fields(&theirs[name], &ours[name]),
        false => vec![format!("{name} {} → {}", theirs[name], ours[name])],
    };
    changed.flat_map(describe).collect()
}

/// The keys at which four regions are split, and a key of each with the store that leads it.
const BORDERS: &[&str] = &["g", "n", "t"];
const LEADERS: [(&str, u64); 4] = [("a1", 2), ("h1", 3), ("o1", 1), ("u1", 1)];

fn lead(sim: &Sim, key: &str, store: u64) {
    sim.with_cluster(|cluster, now_ms| {
        let region = region_of(cluster, key);
        if cluster.region(region).expect("it exists").leader != Some(store) {
            assert!(cluster.transfer_leader(now_ms, region, store));
        }
    });
}

/// What a client of transactions sends in a scenario, and whether a call fails.
fn requests(name: &str, is_split: bool) -> (Vec<Value>, bool) {
    let mut result = Default::default();
    let mut run = calm(if is_split { BORDERS } else { &[] });
    let mut config = ProtocolConfig::default();
    // client-go had no controller.
    config.resource_control = false;
    if name.starts_with("v2_") {
        run = run.keyspace("ks1");
        config.keyspace = Some("ks1".into());
    }
    if name.ends_with("_heartbeat") {
        config.txn.lock_ttl = Duration::from_secs(1);
    }
    run.run(async |sim| {
        for store in 1..=3 {
            let zone = format!("z{store}");
            sim.with_cluster(|cluster, _| cluster.label_store(store, "zone", &zone));
        }
        for key in existing_keys(name) {
            sim.cluster().put(*key, "v");
        }
        for (key, store) in LEADERS.into_iter().chain([("x\0\0\x01a1", 1)]) {
            lead(&sim, key, if is_split { store } else { 1 });
            report(
                &sim,
                &[sim.with_cluster(|cluster, _| region_of(cluster, key))],
            );
        }
        let recorder = ClientRecord::new(sim.cluster().driver());
        let connecting =
            TransactionClient::connect_on(recorder.driver.clone(), sim.pd_endpoints(), config);
        // client-go calls a source that nobody has named `unknown`.
        let client = connecting.await?.with_request_source("");
        if !name.starts_with("region_miss") {
            client.regions().warm_up(..).await?;
        }
        reads::disturb(&sim, name);
        let played = match name.split('_').next().expect("a word") {
            "resolve" | "gc" => abandoned::play(name, &sim, &client).await,
            "lock" => transactions::pessimistic(name, &sim, &client).await,
            "pipelined" => transactions::pipelined(name, &sim, &client).await,
            "delete" | "unsafe" | "split" => ranges::play(name, &client).await,
            _ if name == "v2_gc" => ranges::play(name, &client).await,
            first if first == "commit" || name.ends_with("_commit") => {
                transactions::optimistic(name, &sim, &client).await
            }
            _ => reads::play(name, &client).await,
        };
        // What follows in the background.
        sim.sleep(Duration::from_secs(1)).await;
        result = (take_requests(&recorder), played.is_err());
        Ok(())
    });
    result
}

fn existing_keys(name: &str) -> &'static [&'static str] {
    match name {
        _ if name.ends_with("check_not_exists")
            || name.ends_with("constraint_check")
            || name == "get_missing" =>
        {
            &[]
        }
        _ if name.starts_with("commit_") => &["a1"],
        _ if name.starts_with("lock_") => &["a1", "a2"],
        _ if name.starts_with("pipelined_") => &["a9"],
        _ => &["a1", "a2", "a3", "a4", "a5"],
    }
}
