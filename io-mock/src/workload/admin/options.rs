//! The options of clients, snapshots and transactions. Each request has to carry those that TiKV
//! needs, and no result may change.

use std::num::NonZeroU32;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tikv_core::interceptor::{InterceptedRequest, Interceptor};
use tikv_core::stats::Stats;
use tikv_core::{
    AssertionLevel, ColumnFamily, DiskFullPolicy, Error, Isolation, Key, Priority, ReplicaRead,
    Request, RequestSource, Result, Timestamp, TraceContext, TraceFlags, Transaction,
    TransactionOptions, wire,
};
use tikv_proto::kvrpcpb::{CommandPri, Context, DiskFullOpt};

use super::client::Admin;
use super::data::{Layout, Table};
use crate::check::Violation;
use crate::sim::Sim;
use crate::workload::calls::{call, set};

const SOURCE: &str = "options";
const GROUP: &str = "default";
const TXN_SOURCE: u64 = 7;
pub(super) const TASK: u64 = 11;
const DISK_FULL: DiskFullPolicy = DiskFullPolicy::AllowedOnAlmostFull;
pub(super) const LABELS: [(&str, &str); 1] = [("zone", "a")];
/// The requests of the calls themselves. Those for the locks of others may have other options.
const COMMANDS: [&str; 7] = [
    "Get",
    "BatchGet",
    "Scan",
    "Coprocessor",
    "PessimisticLock",
    "Prewrite",
    "RawGet",
];

/// The values of the options that every handle has. As an interceptor, it checks the requests.
#[derive(Clone)]
pub(super) struct Common {
    sim: Sim,
    priority: (Priority, CommandPri),
    tag: Bytes,
    weight: NonZeroU32,
    retries: bool,
    retry_timeout: Duration,
    stats: Stats,
    /// The check of the options that only this kind of handle has.
    has_own: fn(&Context) -> bool,
}

/// Sets the options that every handle has, on a client or a snapshot.
macro_rules! with_common {
    ($handle:ident, $common:ident) => {{
        let (it, sim) = (&$common, &$common.sim);
        let handle = set!(sim, $handle.with_priority(it.priority.0));
        let handle = set!(sim, handle.with_request_source(it.source()));
        let handle = set!(sim, handle.with_resource_group(GROUP));
        let handle = set!(sim, handle.with_resource_tag(it.tag.clone()));
        let handle = set!(sim, handle.with_trace(it.trace()).with_stats(&it.stats));
        let handle = set!(sim, handle.with_backoff_weight(it.weight));
        let handle = set!(sim, handle.with_retries(it.retries));
        let handle = set!(sim, handle.with_retry_timeout(it.retry_timeout));
        set!(sim, handle.with_interceptor(it.clone()))
    }};
}

impl Common {
    pub(super) fn draw(admin: &mut Admin, has_own: fn(&Context) -> bool) -> Self {
        let may_fail = admin.sim.faults_active() && !admin.sim.is_fault_free();
        Common {
            sim: admin.sim.clone(),
            priority: match admin.rng.bool() {
                true => (Priority::Low, CommandPri::Low),
                false => (Priority::High, CommandPri::High),
            },
            tag: admin.rng.next_u64().to_string().into(),
            weight: NonZeroU32::MIN.saturating_add(admin.rng.below(2) as u32),
            retries: !may_fail || admin.rng.bool(),
            retry_timeout: Duration::from_secs(if may_fail { 3 } else { 3_600 }),
            stats: Stats::new(),
            has_own,
        }
    }

    fn source(&self) -> RequestSource {
        let source = RequestSource::external("workload");
        set!(self.sim, source.task(SOURCE))
    }

    fn trace(&self) -> TraceContext {
        let (trace, flags) = (
            TraceContext::new(self.tag.clone()),
            TraceFlags::from_bits(2),
        );
        set!(self.sim, trace.flags(1).control(flags))
    }

    fn set_on(&self, txn: &Transaction) {
        let sim = &self.sim;
        set!(sim, txn.set_priority(self.priority.0));
        set!(sim, txn.set_request_source(self.source()));
        set!(sim, txn.set_resource_group(GROUP));
        set!(sim, txn.set_resource_tag(self.tag.clone()));
        set!(sim, txn.set_trace(self.trace()));
        set!(sim, txn.set_stats(&self.stats));
        set!(sim, txn.set_backoff_weight(self.weight));
        set!(sim, txn.set_retries(self.retries));
        set!(sim, txn.set_retry_timeout(self.retry_timeout));
        match self.retries {
            true => set!(sim, txn.add_interceptor(self.clone())),
            #[expect(deprecated, reason = "it must keep working")]
            false => set!(sim, txn.set_interceptor(self.clone())),
        }
    }

    pub(super) fn add_to<M: wire::TikvRequest>(&self, request: Request<M>) -> Request<M> {
        let sim = &self.sim;
        let request = set!(sim, request.priority(self.priority.0));
        let request = set!(sim, request.request_source(self.source()));
        let request = set!(sim, request.resource_group(GROUP));
        let request = set!(sim, request.resource_tag(self.tag.clone()));
        let request = set!(sim, request.trace(self.trace()).stats(&self.stats));
        let request = set!(sim, request.backoff_weight(self.weight));
        let request = set!(sim, request.retry_timeout(self.retry_timeout));
        set!(sim, request.retries(self.retries).interceptor(self.clone()))
    }

    /// Checks that the statistics have the requests of a call that has succeeded.
    pub(super) fn expect_sent(&self, admin: &Admin) {
        let commands = self.stats.report().commands;
        admin.require(!commands.is_empty(), || "`Stats` has no request".to_owned());
    }
}

impl Interceptor for Common {
    fn before_request(&self, request: &mut InterceptedRequest<'_>) -> Result<()> {
        let (context, command) = (request.context(), request.info.command);
        let group = context.resource_control_context.as_ref();
        let has_all = context.priority() == self.priority.1
            && context.request_source.ends_with(SOURCE)
            && group.is_some_and(|group| group.resource_group_name == GROUP)
            && context.resource_group_tag == self.tag
            && (&context.trace_id, context.trace_control_flags) == (&self.tag, 2)
            && (self.has_own)(context);
        if !has_all && COMMANDS.contains(&command) {
            let detail = format!("{command} lacks an option of its call: {context:?}");
            self.sim.report(Violation::new("option ignored", detail));
        }
        Ok(())
    }
}

fn has_write_options(context: &Context) -> bool {
    context.txn_source == TXN_SOURCE && context.disk_full_opt() == DiskFullOpt::AllowedOnAlmostFull
}

pub(super) fn has_read_options(context: &Context) -> bool {
    context.task_id == TASK && context.not_fill_cache
}

/// A limit after which a read goes to another replica.
pub(super) fn patience(admin: &mut Admin) -> Duration {
    Duration::from_millis(admin.rng.log_uniform(1..=2_000))
}

/// Reads a raw value that never changes.
pub(super) async fn read_raw(admin: &mut Admin) -> Result<()> {
    let (raw, caller) = (admin.raw().await?, admin.caller());
    let (common, key) = (
        Common::draw(admin, has_write_options),
        Table("raw", 0).key(1),
    );
    let raw = set!(admin.sim, raw.with_disk_full(DISK_FULL));
    let raw = set!(admin.sim, raw.with_txn_source(TXN_SOURCE));
    let raw = with_common!(raw, common);
    let caller = caller.with_retry_timeout(common.retry_timeout);
    let found = call!(caller, raw.get(&key)).await?;
    admin.expect("a raw `get` with options", found, Some("1".into()));
    common.expect_sent(admin);
    let (family, expected) = match admin.data.layout {
        Layout::OnlyRaw => (ColumnFamily::Write, None),
        // Keyspaces have no other one.
        _ => (ColumnFamily::Default, Some("1".into())),
    };
    let raw = set!(admin.sim, raw.with_column_family(family));
    let found = call!(caller, raw.get(&key)).await?;
    admin.expect("a `get` in a column family", found, expected);
    Ok(())
}

/// Reads constant rows through a snapshot or a transaction with all read options.
pub(super) async fn read(admin: &mut Admin) -> Result<()> {
    let (client, caller) = (admin.transactions().await?, admin.caller());
    let (common, sim) = (Common::draw(admin, has_read_options), admin.sim.clone());
    let keys = Table::CONSTANT.some_keys(&mut admin.rng);
    let (busy, slow, kind) = (patience(admin), patience(admin), admin.rng.below(3));
    let store = admin.rng.range(1..=5);
    let isolation = match admin.rng.bool() {
        true => Isolation::Snapshot,
        false => Isolation::ReadCommitted,
    };
    let by_size = |keys| match keys {
        0 | 1 => ReplicaRead::Follower,
        _ => ReplicaRead::Mixed,
    };
    let found = if admin.rng.bool() {
        let it = call!(caller, client.snapshot()).await?;
        let it = with_common!(it, common);
        let it = match kind {
            0 => set!(sim, it.with_replica_read(ReplicaRead::Mixed)),
            1 => set!(sim, it.with_replica_read_by(by_size)),
            _ => set!(sim, it.with_stale_read(true)),
        };
        let it = set!(sim, it.with_labels(LABELS).with_isolation(isolation));
        let it = set!(sim, it.with_busy_threshold(busy).with_attempt_timeout(slow));
        let it = set!(sim, it.with_task_id(TASK).with_fill_cache(false));
        let it = set!(sim, it.with_fail_on_locks(true).with_stores([store]));
        let limited = admin.timeout.map(|time| set!(sim, it.with_timeout(time)));
        let it = limited.unwrap_or(it);
        let (scan, step) = (it.scan(Table::CONSTANT.range()), admin.rng.range(1..=4));
        let scan = set!(sim, scan.sample(step as u32));
        let rows = call!(caller, scan.into_vec()).await?;
        let stored = |key| admin.data.constant.get(key).map(|row| &row.0);
        let is_sample = rows
            .iter()
            .all(|row| stored(row.key()) == Some(row.value()))
            && rows.len() >= admin.data.constant.len() / step as usize;
        admin.require(is_sample, || format!("`sample({step})` gave {rows:?}"));
        let it = set!(sim, it.without_attempt_timeout());
        admin.expect("`without_attempt_timeout`", it.attempt_timeout(), None);
        call!(caller, it.batch_get(&keys)).await?
    } else {
        let it = call!(caller, client.begin()).await?;
        common.set_on(&it);
        match kind {
            0 => set!(sim, it.set_replica_read(ReplicaRead::Mixed)),
            1 => set!(sim, it.set_replica_read_by(by_size)),
            _ => set!(sim, it.set_stale_read(true)),
        }
        set!(sim, it.set_labels(LABELS));
        set!(sim, it.set_stores([store]));
        set!(sim, it.set_isolation(isolation));
        set!(sim, it.set_busy_threshold(busy));
        set!(sim, it.set_attempt_timeout(slow));
        set!(sim, it.set_task_id(TASK));
        set!(sim, it.set_fill_cache(false));
        call!(caller, it.batch_get(&keys)).await?
    };
    let expected = admin.data.constant_values(&keys);
    admin.expect("a read with options", found, expected);
    common.expect_sent(admin);
    Ok(())
}

/// Commits one of two new keys: a filter leaves out the other. The options are those of the client,
/// or are set before or after the transaction begins.
pub(super) async fn commit(admin: &mut Admin) -> Result<()> {
    let (mut client, caller) = (admin.transactions().await?, admin.caller());
    let (common, sim) = (Common::draw(admin, has_write_options), admin.sim.clone());
    let keys = [admin.new_key(0), admin.new_key(1)];
    let (memory, checked) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicU64::new(0)));
    let (sent, reported, accepted) = (keys[0].clone(), memory.clone(), checked.clone());
    let is_sent = move |key: &Key| *key == sent;
    let hook = move |bytes: usize| {
        reported.store(bytes as u64, Ordering::Relaxed);
        Ok(())
    };
    let check = move |ts: Timestamp| {
        accepted.fetch_max(ts.as_u64(), Ordering::Relaxed);
        Ok(())
    };
    let (kind, level) = (admin.rng.below(3), AssertionLevel::Fast);
    let [is_async, one_pc, is_causal] = [(); 3].map(|()| admin.rng.bool());
    let mut options = match admin.rng.bool() {
        true => TransactionOptions::optimistic(),
        false => TransactionOptions::pessimistic(),
    };
    let txn = if kind == 0 {
        let txn = call!(caller, client.begin_with(options)).await?;
        common.set_on(&txn);
        set!(sim, txn.set_disk_full(DISK_FULL))?;
        set!(sim, txn.set_txn_source(TXN_SOURCE))?;
        set!(sim, txn.set_async_commit(is_async))?;
        set!(sim, txn.set_one_pc(one_pc))?;
        set!(sim, txn.set_causal_consistency(is_causal))?;
        set!(sim, txn.set_assertions(level))?;
        set!(sim, txn.set_resolve_locks(true))?;
        set!(sim, txn.set_memory_hook(hook))?;
        set!(sim, txn.set_commit_check(check))?;
        set!(sim, txn.set_write_filter(move |key, _, _| is_sent(key)))?;
        txn
    } else {
        client = with_common!(client, common);
        let caller = caller.clone().with_retry_timeout(common.retry_timeout);
        if kind == 1 {
            client = set!(sim, client.with_disk_full(DISK_FULL));
            client = set!(sim, client.with_txn_source(TXN_SOURCE));
            options = set!(sim, options.write_filter(move |key, _, _| is_sent(key)));
        } else {
            options = set!(sim, options.disk_full(DISK_FULL).txn_source(TXN_SOURCE));
            #[expect(deprecated, reason = "it must keep working")]
            let filtered = set!(sim, options.mutation_filter(move |key, _, _| is_sent(key)));
            options = filtered;
        }
        options = set!(sim, options.async_commit(is_async).one_pc(one_pc));
        options = set!(sim, options.causal_consistency(is_causal).assertions(level));
        options = set!(sim, options.memory_hook(hook).commit_check(check));
        call!(caller, client.begin_with(options)).await?
    };
    let writer = caller.given(txn.mode());
    call!(writer, txn.batch_put(keys.clone().map(|key| (key, "1")))).await?;
    let memory = memory.load(Ordering::Relaxed);
    admin.require(memory > 0, || "`memory_hook` was not called".to_owned());
    let commit_ts = admin.commit(txn).await?.commit_ts;
    let checked = Timestamp::from_u64(checked.load(Ordering::Relaxed));
    admin.require(commit_ts.is_some_and(|ts| ts <= checked), || {
        format!("a commit at {commit_ts:?} was checked up to {checked}")
    });
    common.expect_sent(admin);
    let client = admin.transactions().await?;
    let snapshot = client.snapshot_at(commit_ts.ok_or(Error::Closed)?);
    let found = call!(caller, snapshot.batch_get(&keys)).await?;
    admin.expect("a filtered commit", found, vec![Some("1".into()), None]);
    Ok(())
}
