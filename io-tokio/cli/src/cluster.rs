//! Shows stores, regions and locks.

use std::time::{Duration, SystemTime};

use serde_json::json;
use tikv::{KeyRange, Timestamp};

use crate::args::{Args, RangeArgs};
use crate::failure::Failure;
use crate::key::word;
use crate::output::{Output, with_strings};

pub(crate) async fn stores(args: &Args, out: Output) -> Result<(), Failure> {
    for store in args.client().await?.regions().stores().await? {
        let labels: Vec<String> = store
            .labels
            .iter()
            .map(|(name, value)| format!("{name}={value}"))
            .collect();
        let text = format!(
            "{}  {:?}  {}",
            store.address,
            store.engine,
            labels.join(" ")
        );
        let json = json!({
            "id": store.id,
            "address": &*store.address,
            "engine": format!("{:?}", store.engine),
            "labels": store.labels,
        });
        out.line(store.id, text, &with_strings(json, &["id"]))?;
    }
    Ok(())
}

pub(crate) async fn regions(args: &Args, out: Output, range: &RangeArgs) -> Result<(), Failure> {
    // Regions of raw data have other limits.
    let regions = match args.raw {
        true => args.raw_client().await?.regions(),
        false => args.client().await?.regions(),
    };
    for region in regions.locate_range(range.range()).await? {
        let leader = region.leader.map(|peer| peer.store);
        let stores: Vec<u64> = region.peers.iter().map(|peer| peer.store).collect();
        let leads = leader.map_or_else(|| "none".to_owned(), |store| store.to_string());
        let text = format!(
            "{}  leader on store {leads}, replicas on {stores:?}",
            show(&region.range)
        );
        let json = json!({
            "id": region.id,
            "start": region.range.start().to_string(),
            "end": region.range.end().map(ToString::to_string),
            "leader": leader,
            "stores": stores,
        });
        let json = with_strings(json, &["id", "leader", "stores"]);
        out.line(region.id, text, &json)?;
    }
    Ok(())
}

fn show(range: &KeyRange) -> String {
    let end = range
        .end()
        .map_or_else(|| "end".to_owned(), |end| format!("{end:?}"));
    format!("{:?}..{end}", range.start())
}

pub(crate) async fn locks(
    args: &Args,
    out: Output,
    range: &RangeArgs,
    older_than: Duration,
    resolve: bool,
) -> Result<(), Failure> {
    let client = args.client().await?;
    let now = client.current_timestamp().await?;
    let age = u64::try_from(older_than.as_millis()).unwrap_or(u64::MAX);
    let before = Timestamp::new(now.physical_ms().saturating_sub(age), now.logical());
    if resolve {
        let removed = client
            .locks()
            .resolve(range.range())
            .started_before(before)
            .await?;
        out.line(removed, "locks removed", &json!({ "removed": removed }))?;
        return Ok(());
    }
    let mut locks = client.locks().scan(range.range()).started_before(before);
    while let Some(lock) = locks.try_next().await? {
        let since = lock.held_by().to_time();
        let age = SystemTime::now().duration_since(since).unwrap_or_default();
        let age = Duration::from_secs(age.as_secs());
        let kind = if lock.is_pessimistic() {
            "pessimistic"
        } else {
            "prewritten"
        };
        let text = format!(
            "{kind}, held by {} for {}, primary {:?}",
            lock.held_by(),
            humantime::format_duration(age),
            lock.primary(),
        );
        let json = json!({
            "key": lock.key().to_string(),
            "primary": lock.primary().to_string(),
            "held_by": lock.held_by().as_u64(),
            "age_seconds": age.as_secs(),
            "ttl_ms": lock.ttl().as_millis() as u64,
            "pessimistic": lock.is_pessimistic(),
        });
        let json = with_strings(json, &["held_by", "ttl_ms"]);
        out.line(word(lock.key()), text, &json)?;
    }
    Ok(())
}
