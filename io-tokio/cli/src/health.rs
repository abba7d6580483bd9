//! Shows stores and regions with their health.
//!
//! Scripts read the first columns. So the health follows them, and a line has it only if something
//! is wrong, on a terminal, or with `--long`.

use std::collections::BTreeSet;
use std::io::{self, IsTerminal};
use std::time::{Duration, SystemTime};

use serde_json::json;
use tikv::KeyRange;
use tikv::error::Escaped;
use tikv::regions::{Liveness, Peer, Region, Store, StoreState};

use crate::args::{Args, RangeArgs};
use crate::failure::{Failure, ignore_closed_pipe, warn};
use crate::output::{Output, with_strings};

pub(crate) async fn stores(
    args: &Args,
    out: Output,
    long: bool,
    check: bool,
) -> Result<(), Failure> {
    let client = args.client().await?;
    // PD lists stores even while its timestamp service is down.
    let (regions, brief) = (client.regions(), client.with_timeout(args.probe_timeout()));
    let (stores, now) = tokio::join!(regions.check_stores(), brief.current_timestamp());
    let stores = stores?;
    let now = now.map(|now| now.to_time()).unwrap_or_else(|error| {
        warn(format_args!("ages follow this machine's clock: {error}"));
        SystemTime::now()
    });
    let long = long || io::stdout().is_terminal();
    let printed = stores
        .iter()
        .try_for_each(|it| print_store(out, it, now, long));
    ignore_closed_pipe(printed.map_err(Into::into))?;
    #[cfg(unix)]
    if let Some(limit) = crate::open_files::limit_below(stores.len())
        && !stores.iter().all(responds)
    {
        warn(format_args!(
            "the limit of {limit} open files may be too low to check {} stores; raise it with `ulimit -n`",
            stores.len()
        ));
    }
    let is_down = |store: &&Store| {
        !responds(store)
            || matches!(
                store.state(now),
                StoreState::Disconnected | StoreState::Down
            )
    };
    match stores.iter().filter(is_down).count() {
        down @ 1.. if check => Err(format!("{down} of {} stores are down", stores.len()).into()),
        _ if check && stores.is_empty() => Err("the cluster has no stores".into()),
        _ => Ok(()),
    }
}

fn responds(store: &Store) -> bool {
    store.liveness == Liveness::Reachable
}

fn print_store(out: Output, store: &Store, now: SystemTime, long: bool) -> io::Result<()> {
    let labels = store.labels.iter();
    let labels: Vec<_> = labels
        .map(|(name, value)| format!("{name}={value}"))
        .collect();
    let mut text = format!(
        "{}  {:?}  {}",
        Escaped::new(&store.address),
        store.engine,
        Escaped::new(labels.join(" "))
    );
    let state = store.state(now);
    let age = store.last_heartbeat;
    let age = age.map(|at| now.duration_since(at).unwrap_or_default().as_secs());
    if long || state != StoreState::Up || !responds(store) {
        let heartbeat = age.map_or("no heartbeat".to_owned(), |age| {
            let age = humantime::format_duration(Duration::from_secs(age));
            format!("last heartbeat {age} ago")
        });
        let response = if responds(store) {
            "responds"
        } else {
            "DOES NOT RESPOND"
        };
        let gap = if labels.is_empty() { "" } else { "  " };
        text += &format!(
            "{gap}{state:?}, {response}, {heartbeat}, version {}",
            Escaped::new(&store.version)
        );
    }
    let json = json!({
        "id": store.id,
        "address": &*store.address,
        "engine": format!("{:?}", store.engine),
        "labels": store.labels,
    });
    let heartbeat = store.last_heartbeat.map(humantime::format_rfc3339_seconds);
    let health = json!({
        "state": format!("{state:?}"),
        "responds": responds(store),
        "last_heartbeat": heartbeat.map(|at| at.to_string()),
        "heartbeat_age_seconds": age,
        "version": &*store.version,
    });
    out.joined_line(store.id, text, &[with_strings(json, &["id"]), health])
}

pub(crate) async fn regions(
    args: &Args,
    out: Output,
    range: &RangeArgs,
    check: bool,
) -> Result<(), Failure> {
    // Regions of raw data have other limits.
    let lookup = match args.raw {
        true => args.raw_client().await?.regions(),
        false => args.client().await?.regions(),
    };
    let (regions, stores) =
        tokio::try_join!(lookup.check_range(range.range()), lookup.check_stores())?;
    let dead = stores.iter().filter(|store| !responds(store));
    let dead: BTreeSet<u64> = dead.map(|store| store.id).collect();
    let printed = regions
        .iter()
        .try_for_each(|it| print_region(out, it, &dead));
    ignore_closed_pipe(printed.map_err(Into::into))?;
    // Replicas are pending whenever PD moves one, so they are no failure.
    let is_impaired = |region: &&Region| {
        let has_down = region.down_peers.iter().flatten().next().is_some();
        region.leader.is_none()
            || has_down
            || region.peers.iter().any(|it| dead.contains(&it.store))
    };
    match regions.iter().filter(is_impaired).count() {
        count @ 1.. if check => {
            let all = regions.len();
            Err(
                format!("{count} of {all} regions have no leader, or a replica that is down")
                    .into(),
            )
        }
        _ => Ok(()),
    }
}

fn print_region(out: Output, region: &Region, dead: &BTreeSet<u64>) -> io::Result<()> {
    let leader = region.leader.map(|peer| peer.store);
    let stores = stores_of(&region.peers);
    let down = stores_of(region.down_peers.iter().flatten());
    let pending = stores_of(region.pending_peers.iter().flatten());
    let silent = stores.iter().chain(&down).copied();
    let silent: Vec<u64> = silent.filter(|store| dead.contains(store)).collect();
    let leader_responds = leader.map(|store| !dead.contains(&store));

    let leads = leader.map_or_else(|| "none".to_owned(), |store| store.to_string());
    let range = show(&region.range);
    let mut text = format!("{range}  leader on store {leads}, replicas on {stores:?}");
    if leader_responds == Some(false) {
        text += "  LEADER DOES NOT RESPOND";
    }
    for (mark, on) in [
        ("NO RESPONSE from", &silent),
        ("DOWN on", &down),
        ("pending on", &pending),
    ] {
        if !on.is_empty() {
            text += &format!("  {mark} {on:?}");
        }
    }
    let json = json!({
        "id": region.id,
        "start": region.range.start().to_string(),
        "end": region.range.end().map(ToString::to_string),
        "leader": leader,
        "stores": stores,
    });
    let health = json!({
        "leader_responds": leader_responds,
        "unresponsive": silent,
        "down": down,
        "pending": pending,
    });
    let parts = [
        with_strings(json, &["id", "leader", "stores"]),
        with_strings(health, &["unresponsive", "down", "pending"]),
    ];
    out.joined_line(region.id, text, &parts)
}

fn stores_of<'a>(peers: impl IntoIterator<Item = &'a Peer>) -> Vec<u64> {
    peers.into_iter().map(|peer| peer.store).collect()
}

fn show(range: &KeyRange) -> String {
    let end = range
        .end()
        .map_or_else(|| "end".to_owned(), |end| format!("{end:?}"));
    format!("{:?}..{end}", range.start())
}
