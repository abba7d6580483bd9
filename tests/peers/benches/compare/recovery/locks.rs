//! The locks of a writer that has ended, and the transactions that then lock the same keys.
//!
//! The writer's requests are sent one by one, so that it ends at an exact point of its two-phase
//! commit. After an exit, only its primary keys are committed. After a crash, none is, and the
//! locks have expired.

use std::time::Duration;

use tikv::TransactionClient;
use tikv_proto::kvrpcpb::{CommitRequest, Mutation, PrewriteRequest};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::Result;
use super::clients::{self, Client, Measured, Program, Settings};
use super::cluster::{Cluster, key};

const LOCKS: usize = 100;
const LOCKS_PER_REGION: usize = 10;
/// The usual TTL of a small transaction's locks.
const TTL: Duration = Duration::from_secs(3);
/// The time between the starts of two cases. They overlap, since a client that waits a second for
/// each lock causes almost no load.
const STAGGER: Duration = Duration::from_secs(8);
/// The time for a whole transaction. Each of its steps has the usual timeout.
const TRANSACTION_MAX: Duration = Duration::from_secs(300);

#[derive(Clone, Copy, PartialEq)]
pub struct Writer {
    pub has_committed: bool,
    /// Whether each lock belongs to a transaction of its own.
    pub has_many_transactions: bool,
}

/// Measures one transaction of each client for each writer, on keys of their own.
pub async fn measure(
    writers: &[Writer],
    cluster: &mut Cluster,
    programs: &[Program],
) -> Result<Vec<Vec<Measured>>> {
    cluster.reset().await?;
    let mut groups = Vec::new();
    let mut writing = JoinSet::new();
    for (group, writer) in (1..).zip(writers) {
        let clients = clients::start(programs, Settings::default(), cluster, group).await?;
        for client in &clients {
            writing.spawn(writer.leave_locks(cluster.admin.clone(), keys(client)));
        }
        groups.push(clients);
    }
    for result in writing.join_all().await {
        result?;
    }
    sleep(TTL).await;
    for client in groups.iter().flatten() {
        check_locks(&cluster.admin, &keys(client)).await?;
    }
    let mut running = Vec::new();
    for mut clients in groups {
        if !running.is_empty() {
            sleep(STAGGER).await;
        }
        for client in &mut clients {
            client.call("lock", &keys(client).join(" "))?;
        }
        running.push(tokio::spawn(clients::finish(clients, TRANSACTION_MAX)));
    }
    let mut measured = Vec::new();
    for task in running {
        measured.push(task.await??);
    }
    cluster.check_running()?;
    Ok(measured)
}

/// The locked keys of a client, in order.
fn keys(client: &Client) -> Vec<String> {
    let key = |n| {
        key(
            n / LOCKS_PER_REGION,
            &format!("lock/{}/{n:03}", client.host),
        )
    };
    (0..LOCKS).map(key).collect()
}

impl Writer {
    async fn leave_locks(self, admin: TransactionClient, keys: Vec<String>) -> Result {
        let size = if self.has_many_transactions { 1 } else { LOCKS };
        for keys in keys.chunks(size) {
            let start = admin.current_timestamp().await?.into();
            // A committed primary key has no lock, so it is not among the keys that are measured.
            let suffix = if self.has_committed { "/primary" } else { "" };
            let primary = format!("{}{suffix}", keys[0]);
            for (index, keys) in keys.chunks(LOCKS_PER_REGION).enumerate() {
                let mut keys = keys.to_vec();
                keys.extend((index == 0 && self.has_committed).then(|| primary.clone()));
                prewrite(&admin, &keys, &primary, start).await?;
            }
            if self.has_committed {
                commit(&admin, &primary, start).await?;
            }
        }
        Ok(())
    }
}

/// Locks keys of one region.
async fn prewrite(admin: &TransactionClient, keys: &[String], primary: &str, start: u64) -> Result {
    let put = |key: &String| Mutation {
        key: key.clone().into(),
        value: "old".into(),
        ..Default::default()
    };
    let request = PrewriteRequest {
        mutations: keys.iter().map(put).collect(),
        primary_lock: primary.to_owned().into(),
        start_version: start,
        lock_ttl: TTL.as_millis() as u64,
        txn_size: keys.len() as u64,
        ..Default::default()
    };
    let reply = admin.send(request).to_key(&*keys[0]).await?;
    Ok(reply.refusal.map_or(Ok(()), Err)?)
}

async fn commit(admin: &TransactionClient, primary: &str, start: u64) -> Result {
    let request = CommitRequest {
        keys: vec![primary.to_owned().into()],
        start_version: start,
        commit_version: admin.current_timestamp().await?.into(),
        ..Default::default()
    };
    let reply = admin.send(request).to_key(primary).await?;
    Ok(reply.refusal.map_or(Ok(()), Err)?)
}

/// Fails unless each key has a lock. The scan resolves none.
async fn check_locks(admin: &TransactionClient, keys: &[String]) -> Result {
    for keys in keys.chunks(LOCKS_PER_REGION) {
        let range = keys[0].clone()..=keys[LOCKS_PER_REGION - 1].clone();
        let found = admin.locks().scan(range.clone()).into_vec().await?.len();
        if found != keys.len() {
            return Err(format!("{range:?} has {found} locks instead of {}", keys.len()).into());
        }
    }
    Ok(())
}
