//! Clients with small limits. A call beyond a limit fails or waits as documented, and a call that
//! is refused has sent nothing.

use std::collections::BTreeSet;
use std::num::NonZeroU32;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use futures_util::future::{join, join_all};
use tikv_core::interceptor::{InterceptedRequest, Interceptor, ResponseInfo};
use tikv_core::wire::Response;
use tikv_core::{
    CommitMode, Error, Key, Mode, ProtocolConfig, ReplicaRead, Result, Timestamp, TransactionClient,
};

use super::client::Admin;
use super::data::Table;
use crate::workload::calls::call;
use crate::workload::errors::Given;

const VALUE_BYTES: usize = 150;
/// So many values of that size fit into a transaction, with their keys.
const VALUES_MAX: u64 = 3;

/// The requests of a client.
#[derive(Default)]
struct Traffic(Mutex<Sent>);

#[derive(Default)]
struct Sent {
    /// The bytes of the keys of batch reads in flight, and their maximum so far.
    read_bytes: usize,
    read_bytes_max: usize,
    /// A failed read drops its other requests without a response, so they still count in
    /// `read_bytes`.
    has_failed_read: bool,
    prewritten: BTreeSet<Option<Timestamp>>,
    has_replica_read: bool,
}

impl Traffic {
    fn sent(&self) -> MutexGuard<'_, Sent> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn read_bytes(request: &InterceptedRequest<'_>) -> usize {
    let keys = request
        .keys()
        .filter(|_| request.info.command == "BatchGet");
    keys.map(|key| key.len()).sum()
}

impl Interceptor for Traffic {
    fn before_request(&self, request: &mut InterceptedRequest<'_>) -> Result<()> {
        let mut sent = self.sent();
        sent.read_bytes += read_bytes(request);
        if !sent.has_failed_read {
            sent.read_bytes_max = sent.read_bytes_max.max(sent.read_bytes);
        }
        sent.has_replica_read |= request.context().replica_read;
        if request.info.command == "Prewrite" {
            sent.prewritten.insert(request.info.start_ts);
        }
        Ok(())
    }

    fn after_request(
        &self,
        request: &InterceptedRequest<'_>,
        _: &Result<ResponseInfo>,
        _: Option<&Response>,
    ) {
        self.sent().read_bytes -= read_bytes(request);
    }
}

/// The options of a client that has only the limits of its task.
fn config(admin: &mut Admin) -> ProtocolConfig {
    let mut config = admin.config.clone();
    config.stores.max_in_flight = None;
    config.timeout = admin.timeout;
    config.backoff_weight = NonZeroU32::MIN.saturating_add(admin.rng.below(2) as u32);
    config
}

async fn connect(
    admin: &Admin,
    config: ProtocolConfig,
) -> Result<(TransactionClient, Arc<Traffic>)> {
    let (client, traffic) = (admin.connect(config).await?, Arc::<Traffic>::default());
    Ok((client.with_interceptor(traffic.clone()), traffic))
}

/// Writes too much in three ways, and commits the rest.
pub(super) async fn exceed_sizes(admin: &mut Admin) -> Result<()> {
    let mut config = config(admin);
    config.requests.max_key_bytes = 64;
    config.txn.max_entry_bytes = VALUE_BYTES + 50;
    config.txn.max_bytes = (VALUE_BYTES + 30) * VALUES_MAX as usize;
    config.txn.presplit_keys = admin.rng.range(2..=4) as usize;
    config.txn.presplit_bytes = VALUE_BYTES;
    let limits = config.txn.clone();
    let (client, caller) = (admin.connect(config).await?, admin.caller());
    let txn = call!(caller, client.begin()).await?;
    let keys: Vec<Key> = (0..=VALUES_MAX).map(|n| admin.new_key(n)).collect();
    let (value, last) = ("x".repeat(VALUE_BYTES), &keys[VALUES_MAX as usize]);
    let (writer, wrong) = (caller.given(Mode::Optimistic), caller.given(Given::Mistake));
    let long = call!(wrong, txn.put([&last[..], &[0; 64]].concat(), "")).await;
    let large = call!(wrong, txn.put(last, value.repeat(2))).await;
    for key in &keys[..VALUES_MAX as usize] {
        call!(writer, txn.put(key, value.clone())).await?;
    }
    let refused = [
        long,
        large,
        call!(wrong, txn.put(last, value.clone())).await,
    ];
    let is_right = matches!(
        refused,
        [
            Err(Error::KeyTooLarge { .. }),
            Err(Error::EntryTooLarge { .. }),
            Err(Error::TransactionTooLarge { .. })
        ]
    );
    admin.require(is_right, || {
        format!("writes beyond limits gave {refused:?}")
    });
    let committed = call!(caller, txn.commit()).await?;
    let is_allowed = match committed.mode {
        CommitMode::TwoPhase => true,
        CommitMode::OnePhase => limits.one_pc,
        _ => limits.async_commit && limits.async_commit_max_keys >= VALUES_MAX as usize,
    };
    admin.require(is_allowed, || format!("{committed:?} with {limits:?}"));
    let snapshot = client.snapshot_at(committed.commit_ts.unwrap_or_default());
    let found = call!(caller, snapshot.batch_get(&keys)).await?;
    let expected = keys
        .iter()
        .map(|key| (key != last).then(|| value.clone().into()));
    admin.expect("a read after refused writes", found, expected.collect());
    admin.close(&client).await;
    Ok(())
}

/// Reads and commits at once, with more bytes and tasks than the client may queue.
pub(super) async fn exceed_queues(admin: &mut Admin) -> Result<()> {
    let (mut config, cap) = (config(admin), admin.rng.log_uniform(1..=200) as usize);
    config.requests.max_queued_bytes = cap;
    config.txn.max_background_tasks = admin.rng.log_uniform(1..=8) as usize;
    let wait = config.requests.timeout;
    let ((client, traffic), caller) = (connect(admin, config).await?, admin.caller());
    let (reads, commits) = (admin.rng.range(2..=8), admin.rng.below(4));
    let (admin, client, caller, traffic) = (&*admin, &client, &caller, &traffic);
    let keys: &Vec<Key> = &Table::CONSTANT.keys().collect();
    let now = call!(caller, client.current_timestamp()).await?;
    let read = async |_| {
        let (snapshot, began) = (client.snapshot_at(now), admin.sim.now());
        let found = call!(caller, snapshot.batch_get(keys)).await;
        if let Err(Error::TooManyRequests { .. }) = found {
            traffic.sent().has_failed_read = true;
            let waited = admin.sim.now() - began;
            admin.require(waited >= wait, || {
                format!("a read at the cap gave {found:?} after {waited:?}")
            });
            return Ok(());
        }
        admin.expect(
            "a read at the cap",
            found?,
            admin.data.constant_values(keys),
        );
        Ok(())
    };
    let write = async |number| {
        let txn = call!(caller, client.begin()).await?;
        let start_ts = txn.start_timestamp();
        txn.put(admin.new_key(number), "1").await?;
        match call!(caller, txn.commit()).await {
            Err(Error::TooManyRequests { .. }) => {
                let has_sent = traffic.sent().prewritten.contains(&Some(start_ts));
                admin.require(!has_sent, || format!("{start_ts} was sent, and refused"));
                Ok(())
            }
            ended => ended.map(drop),
        }
    };
    let reads: Vec<_> = (0..reads).map(&read).collect();
    let writes: Vec<_> = (0..commits).map(&write).collect();
    let (reads, writes) = join(join_all(reads), join_all(writes)).await;
    reads.into_iter().chain(writes).collect::<Result<()>>()?;
    let (most, one): (_, usize) = (
        traffic.sent().read_bytes_max,
        keys.iter().map(|key| key.len()).sum(),
    );
    admin.require(most <= cap + one, || {
        format!("reads had {most} bytes in flight, with `max_queued_bytes` of {cap}")
    });
    admin.close(client).await;
    Ok(())
}

/// Uses what a next-generation cluster lacks.
pub(super) async fn next_generation(admin: &mut Admin) -> Result<()> {
    let mut config = config(admin);
    config.next_gen = true;
    let ((client, traffic), caller) = (connect(admin, config).await?, admin.caller());
    let txn = call!(caller, client.begin_pessimistic()).await?;
    let refusal = txn.fair_locking().err();
    let is_refused = matches!(refusal, Some(Error::InvalidArgument { .. }));
    admin.require(is_refused, || format!("`fair_locking` gave {refusal:?}"));
    txn.set_replica_read(ReplicaRead::Follower);
    let keys = Table::CONSTANT.some_keys(&mut admin.rng);
    let found = call!(caller, txn.batch_get(&keys)).await?;
    admin.expect("a read", found, admin.data.constant_values(&keys));
    let has_replica_read = traffic.sent().has_replica_read;
    admin.expect("a replica read with `next_gen`", has_replica_read, false);
    admin.close(&client).await;
    Ok(())
}
