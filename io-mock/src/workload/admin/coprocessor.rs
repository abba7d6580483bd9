//! Coprocessor requests with the options of `send`, and the plugin that serves them. Each key of
//! their ranges must be covered once, however regions change.

use bytes::Bytes;
use tikv_core::wire::{self, Command};
use tikv_core::{Error, Isolation, Key, KeyRange, Region, ReplicaRead, Result};
use tikv_proto::coprocessor::{self, Request, Response};
use tikv_proto::kvrpcpb::RawCoprocessorRequest;

use super::client::Admin;
use super::data::Table;
use super::options::{Common, LABELS, TASK, has_read_options, patience};
use super::regions::check_cover;
use crate::cluster::commands::coprocessor_plugin::{CoprocessorPlugin, PluginRequest};
use crate::workload::calls::{call, set};
use crate::workload::errors::Given;

/// The type of a request with a plan.
const DAG: i64 = 103;
/// The plan that scans in descending order.
const DESCENDING: Bytes = Bytes::from_static(b"descending");

/// Returns the last byte of each key in a range. For raw data, it returns the data of the request.
pub(super) struct Plugin;

impl CoprocessorPlugin for Plugin {
    fn coprocessor(&self, context: &PluginRequest<'_>, request: &Request) -> Option<Response> {
        let coprocessor::KeyRange { start, end } = request.ranges.first()?.clone();
        let rows = context.scan(request.start_ts, &start, &end);
        let mut keys: Vec<Bytes> = rows.into_iter().map(|(key, _)| key).collect();
        if request.data == DESCENDING {
            keys.reverse();
        }
        let page = request.paging_size as usize;
        let range = (page > 0 && page < keys.len()).then(|| {
            keys.truncate(page);
            let last = keys[page - 1].clone();
            let (start, end) = match request.data == DESCENDING {
                true => (last, end),
                false => (start, [&last[..], &[0]].concat().into()),
            };
            coprocessor::KeyRange { start, end }
        });
        Some(Response {
            data: keys.iter().filter_map(|key| key.last().copied()).collect(),
            range,
            ..Default::default()
        })
    }

    /// One response for each key.
    fn coprocessor_stream(
        &self,
        context: &PluginRequest<'_>,
        request: &Request,
    ) -> Option<Vec<Response>> {
        let all = self.coprocessor(context, request)?.data;
        let part = |index| Response {
            data: all.slice(index..=index),
            ..Default::default()
        };
        Some((0..all.len()).map(part).collect())
    }

    fn raw_coprocessor(
        &self,
        _: &PluginRequest<'_>,
        request: &RawCoprocessorRequest,
    ) -> Option<Result<Bytes, String>> {
        let (built_for, sent) = (decode(&request.data)?, request.ranges.first()?);
        // The bounds that were sent may have the prefix of a keyspace.
        let is_same =
            sent.start_key.ends_with(built_for.start()) && sent.end_key.ends_with(built_for.end()?);
        Some(match is_same {
            true => Ok(request.data.clone()),
            false => Err(format!("the data for {built_for:?} came with {sent:?}")),
        })
    }
}

/// The length of the start of the first range, and both of its bounds.
fn encode(_: &Region, ranges: &[KeyRange]) -> Vec<u8> {
    let (start, end) = (ranges[0].start(), ranges[0].end().cloned());
    [&[start.len() as u8][..], start, &end.unwrap_or_default()].concat()
}

fn decode(data: &[u8]) -> Option<KeyRange> {
    let (length, bounds) = data.split_first()?;
    let (start, end) = bounds.split_at_checked(usize::from(*length))?;
    Some((Key::from(start.to_vec())..Key::from(end.to_vec())).into())
}

/// Sends a request to each region of a range, with data that names its part.
pub(super) async fn raw(admin: &mut Admin) -> Result<()> {
    let (raw, caller) = (admin.raw().await?, admin.caller_of_steps());
    let range = Table("raw", admin.number).some_range(&mut admin.rng);
    let request = raw.send(RawCoprocessorRequest::default());
    let mut replies = set!(admin.sim, request.over_with([range.clone()], encode)).stream();
    let mut parts = Vec::new();
    while let Some(reply) = call!(caller, replies.try_next()).await? {
        admin.expect("the error of `over_with`", &reply.message.error[..], "");
        parts.extend(decode(&reply.message.data));
    }
    parts.sort_by_key(|part| part.start().clone());
    let is_inside = parts.iter().all(|part| part.intersect(&range) == *part);
    admin.require(is_inside, || format!("{parts:?} exceed {range:?}"));
    check_cover(admin, "`over_with`", &range, parts);
    Ok(())
}

/// Lists constant rows, at once or page by page, from any replica.
pub(super) async fn list(admin: &mut Admin) -> Result<()> {
    let (client, caller) = (admin.transactions().await?, admin.caller());
    let (common, sim) = (Common::draw(admin, has_read_options), admin.sim.clone());
    let (range, kind) = (
        Table::CONSTANT.some_range(&mut admin.rng),
        admin.rng.below(3),
    );
    let message = Request {
        tp: DAG,
        data: if kind == 2 { DESCENDING } else { Bytes::new() },
        start_ts: call!(caller, client.current_timestamp()).await?.as_u64(),
        paging_size: kind.min(1) * admin.rng.range(1..=3),
        ..Default::default()
    };
    let it = common.add_to(client.send(message));
    let it = match kind {
        0 => it,
        1 => set!(sim, it.paged()),
        _ => set!(sim, it.paged_in_reverse()),
    };
    let it = match admin.rng.below(3) {
        0 => set!(sim, it.replica_read(ReplicaRead::Mixed)),
        1 => set!(sim, it.replica_read_by(|_| ReplicaRead::Follower)),
        _ => set!(sim, it.stale_read(true)),
    };
    let it = set!(sim, it.task_id(TASK).fill_cache(false));
    let it = set!(sim, it.isolation(Isolation::ReadCommitted));
    let (busy, slow) = (patience(admin), patience(admin));
    let (store, requests) = (admin.rng.range(1..=5), admin.rng.range(1..=3) as usize);
    let it = set!(sim, it.labels(LABELS).stores([store]));
    let it = set!(sim, it.busy_threshold(busy).attempt_timeout(slow));
    let it = set!(sim, it.predicted_read_bytes(100).concurrency(requests));
    let it = match admin.timeout {
        Some(timeout) => set!(sim, it.timeout(timeout)),
        None => it,
    };
    let mut replies = set!(sim, it.over([range.clone()])).stream();
    let (caller, mut found) = (admin.caller_of_steps(), Vec::new());
    while let Some(reply) = call!(caller, replies.try_next()).await? {
        reply.refusal.map_or(Ok(()), Err)?;
        found.extend(reply.message.data);
    }
    let keys = admin.data.constant.keys().filter(|key| range.contains(key));
    let mut expected: Vec<u8> = keys.filter_map(|key| key.last().copied()).collect();
    match (requests, kind) {
        (1, 2) => expected.reverse(),
        (1, _) => {}
        // Only one request at a time keeps the order.
        _ => found.sort_unstable(),
    }
    admin.expect("a coprocessor request", found, expected);
    common.expect_sent(admin);
    Ok(())
}

/// Lists the constant rows of one region as a stream, from any replica.
pub(super) async fn stream(admin: &mut Admin) -> Result<()> {
    let (client, caller) = (admin.transactions().await?, admin.caller());
    let (regions, range) = (client.regions(), Table::CONSTANT.some_range(&mut admin.rng));
    let region = call!(caller, regions.locate(range.start())).await?;
    let range = range.intersect(&region.range);
    let (start, end) = (
        range.start().clone(),
        range.end().cloned().unwrap_or_default(),
    );
    let request = client.send(Command::CoprocessorStream(Request {
        tp: DAG,
        start_ts: call!(caller, client.current_timestamp()).await?.as_u64(),
        ranges: vec![coprocessor::KeyRange {
            start: start.into(),
            end: end.into(),
        }],
        ..Default::default()
    }));
    let mut replies = request
        .replica_read(ReplicaRead::Mixed)
        .to_region(&region)
        .stream();
    let (caller, mut found) = (admin.caller_of_steps(), Vec::new());
    loop {
        match call!(caller, replies.try_next()).await {
            Ok(Some(reply)) => {
                reply.refusal.map_or(Ok(()), Err)?;
                if let wire::Response::CoprocessorStream(part) = reply.message {
                    found.push(part.data.to_vec());
                }
            }
            Ok(None) => break,
            // Another client may have split the region.
            Err(Error::Region(_)) => return Ok(()),
            Err(error) => return Err(error),
        }
    }
    let keys = admin.data.constant.keys().filter(|key| range.contains(key));
    let expected = keys.filter_map(|key| Some(vec![*key.last()?]));
    admin.expect("a coprocessor's stream", found, expected.collect());
    Ok(())
}

/// Sends a request to TiFlash, which the cluster does not have.
pub(super) async fn to_tiflash(admin: &mut Admin) -> Result<()> {
    let (client, caller) = (admin.transactions().await?, admin.caller());
    let regions = client.regions();
    let region = call!(caller, regions.locate(Table::CONSTANT.key(0))).await?;
    let request = client.send(Request {
        tp: DAG,
        start_ts: call!(caller, client.current_timestamp()).await?.as_u64(),
        ..Default::default()
    });
    let request = set!(admin.sim, request.to_tiflash(&region, |_| true));
    let caller = caller.given(Given::MissingReplica);
    match call!(caller, request.into_future()).await {
        Err(Error::NoReplica { .. }) => {}
        reply => admin.expect("`to_tiflash`", Some(reply?.message), None),
    }
    Ok(())
}
