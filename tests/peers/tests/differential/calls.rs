//! The calls of a script. This file is compiled twice: `api` is `tikv-client`, or the layer.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::rc::Rc;

use tokio::sync::Mutex;

use super::api::transaction::{HeartbeatOption, Mutation, ResolveLocksOptions};
use super::api::{
    Backoff, BoundRange, CheckLevel, ColumnFamily, Config, Error, Key, KvPair, ProtoLockInfo,
    RawClient, RetryOptions, Snapshot, Timestamp, TimestampExt, Transaction, TransactionClient,
    TransactionOptions, Value,
};
use crate::run::{Call, Program};
use crate::servers::Servers;
use crate::words::{bytes, items, list, option, text, time};

/// TTLs are rounded up to a multiple of this, since time passes during a run.
const TTL_UNIT_SECS: u64 = 500;

type Outcome = Result<String, Box<Error>>;
type Named<T> = RefCell<BTreeMap<String, T>>;

struct Clients {
    servers: Rc<Servers>,
    raw: RefCell<Option<RawClient>>,
    client: RefCell<Option<TransactionClient>>,
    transactions: Named<Rc<Mutex<Transaction>>>,
    snapshots: Named<Rc<Mutex<Snapshot>>>,
    timestamps: Named<Timestamp>,
    /// The transactions that are rolled back at their first error, as programs do.
    aborting: RefCell<BTreeSet<String>>,
}

pub fn program(servers: Rc<Servers>) -> Rc<dyn Program> {
    Rc::new(Clients {
        servers,
        raw: RefCell::default(),
        client: RefCell::default(),
        transactions: RefCell::default(),
        snapshots: RefCell::default(),
        timestamps: RefCell::default(),
        aborting: RefCell::default(),
    })
}

impl Program for Clients {
    fn call(self: Rc<Self>, step: String) -> Call {
        Box::pin(async move {
            let words: Vec<_> = step.split(' ').collect();
            let details = words.strip_prefix(&["details"]);
            let outcome = self.execute(details.unwrap_or(&words)).await;
            outcome
                .unwrap_or_else(|error| format!("{}\n{error}", describe(&error, details.is_some())))
        })
    }
}

/// Matches the reads that transactions and snapshots share, and then the other arms.
macro_rules! reads {
    ($reader:ident, $words:ident, $($arms:tt)*) => {
        match *$words {
            ["get", k] => value($reader.get(key(k)).await?),
            ["key_exists", k] => $reader.key_exists(key(k)).await?.to_string(),
            ["batch_get", k, ref how @ ..] => batch($reader.batch_get(keys(k)).await?, how),
            ["scan", r, n] => rows($reader.scan(range(r), number(n)).await?),
            ["scan_reverse", r, n] => rows($reader.scan_reverse(range(r), number(n)).await?),
            ["scan_keys", r, n] => row_keys($reader.scan_keys(range(r), number(n)).await?),
            ["scan_keys_reverse", r, n] => {
                row_keys($reader.scan_keys_reverse(range(r), number(n)).await?)
            }
            $($arms)*
        }
    };
}

impl Clients {
    async fn execute(&self, words: &[&str]) -> Outcome {
        match *words {
            ["connect", ref options @ ..] => {
                let (endpoints, config) = (self.endpoints(options), config(options));
                if options.contains(&"raw") {
                    let raw = RawClient::new_with_config(endpoints, config).await?;
                    self.raw.replace(Some(raw));
                } else {
                    let client = TransactionClient::new_with_config(endpoints, config).await?;
                    self.client.replace(Some(client));
                }
            }
            ["disconnect"] => drop((self.transactions.take(), self.client.take())),
            ["begin", name, ref how @ ..] => {
                let txn = self.client().begin_with_options(options(how)).await?;
                if how.contains(&"abort_on_error") {
                    self.aborting.borrow_mut().insert(name.into());
                }
                if !how.contains(&"unnamed") {
                    let start = txn.start_timestamp();
                    self.servers.name(start.version(), name);
                    self.timestamps.borrow_mut().insert(name.into(), start);
                }
                let mut transactions = self.transactions.borrow_mut();
                transactions.insert(name.into(), Rc::new(txn.into()));
            }
            ["drop", name] => drop(self.transactions.borrow_mut().remove(name)),
            ["mark", name] => {
                let now = self.timestamp("now").await?;
                self.timestamps.borrow_mut().insert(name.into(), now);
            }
            ["snapshot", name, at, ref how @ ..] => {
                let at = self.timestamp(at).await?;
                let snapshot = self.client().snapshot(at, options(how));
                let mut snapshots = self.snapshots.borrow_mut();
                snapshots.insert(name.into(), Rc::new(snapshot.into()));
            }
            ["client", ref call @ ..] => return self.maintain(call).await,
            ["raw", ref call @ ..] => {
                let raw = self.raw.borrow().clone();
                return raw_call(raw.expect("unknown word `raw`"), call).await;
            }
            [name, ref call @ ..] => {
                let txn = self.transactions.borrow().get(name).cloned();
                if let Some(txn) = txn {
                    let mut txn = txn.lock().await;
                    let outcome = txn_call(&mut txn, call).await;
                    if outcome.is_err() && self.aborting.borrow_mut().remove(name) {
                        txn.rollback().await?;
                    }
                    return outcome;
                }
                let snapshot = self.snapshots.borrow().get(name).cloned();
                let snapshot = snapshot.unwrap_or_else(|| unknown(words));
                let mut snapshot = snapshot.lock().await;
                return Ok(reads!(snapshot, call, _ => unknown(words)));
            }
            [] => unknown(words),
        }
        Ok(ok(()))
    }

    async fn maintain(&self, words: &[&str]) -> Outcome {
        let (client, at) = (self.client(), self.timestamp(words[1]).await?);
        let describe = |it: ProtoLockInfo| {
            (self.servers).describe_lock(&it.key, it.lock_version, it.lock_type)
        };
        Ok(match *words {
            ["gc", _] => client.gc(at).await?.to_string(),
            ["scan_locks", _, r, n, ref how @ ..] => {
                let locks = client.scan_locks(&at, range(r), number(n)).await?;
                let locks = locks.into_iter().map(describe);
                match how == ["unsorted"] {
                    true => list(locks),
                    false => list(BTreeSet::from_iter(locks)),
                }
            }
            ["secondaries", _] => {
                let locks = client.scan_locks(&at, .., 100).await?;
                list(
                    locks
                        .iter()
                        .flat_map(|it| &it.secondaries)
                        .map(|it| text(it)),
                )
            }
            ["resolve_locks", _] => {
                let locks = client.scan_locks(&at, .., 100).await?;
                let live = client.resolve_locks(locks, at, Backoff::no_backoff());
                list(live.await?.into_iter().map(describe))
            }
            ["cleanup_locks", _, r, ref how @ ..] => {
                let options = ResolveLocksOptions {
                    async_commit_only: how.contains(&"async"),
                    ..Default::default()
                };
                let result = client.cleanup_locks(range(r), &at, options).await?;
                // It depends on whether a primary is removed before or after its region is scanned.
                match how.contains(&"count") {
                    true => result.resolved_locks.to_string(),
                    false => ok(()),
                }
            }
            ["unsafe_destroy_range", _, r] => ok(client.unsafe_destroy_range(range(r)).await?),
            _ => unknown(words),
        })
    }

    fn client(&self) -> TransactionClient {
        self.client.borrow().clone().expect("unknown word `client`")
    }

    fn endpoints(&self, options: &[&str]) -> Vec<String> {
        let pd = self.servers.endpoints().remove(0);
        let endpoints = items(option(options, "endpoints").unwrap_or("pd"));
        let endpoints = endpoints.map(|it| it.replace("pd", &pd).replace("malformed", "a b"));
        endpoints.collect()
    }

    /// `now`, `future`, a mark, or the start of a transaction.
    async fn timestamp(&self, name: &str) -> Result<Timestamp, Box<Error>> {
        if let Some(known) = self.timestamps.borrow().get(name) {
            return Ok(known.clone());
        }
        let mut timestamp = self.client().current_timestamp().await?;
        match name {
            "now" => {}
            "future" => timestamp.physical += 30_000,
            _ => unknown(&[name]),
        }
        Ok(timestamp)
    }
}

async fn txn_call(txn: &mut Transaction, words: &[&str]) -> Outcome {
    Ok(reads!(txn, words,
        ["put", k, v] => ok(txn.put(key(k), bytes(v)).await?),
        ["insert", k, v] => ok(txn.insert(key(k), bytes(v)).await?),
        ["delete", k] => ok(txn.delete(key(k)).await?),
        ["batch_mutate", writes] => ok(txn.batch_mutate(items(writes).map(mutation)).await?),
        ["lock_keys", k] => ok(txn.lock_keys(keys(k)).await?),
        ["get_for_update", k] => value(txn.get_for_update(key(k)).await?),
        ["batch_get_for_update", k, ref how @ ..] => {
            batch(txn.batch_get_for_update(keys(k)).await?, how)
        }
        ["send_heart_beat"] => ok(txn.send_heart_beat().await.map(drop)?),
        ["commit"] => txn.commit().await?.map_or("empty", |_| "committed").into(),
        ["rollback"] => ok(txn.rollback().await?),
        _ => unknown(words),
    ))
}

async fn raw_call(mut raw: RawClient, mut words: &[&str]) -> Outcome {
    loop {
        raw = match words[0] {
            "atomic" => raw.with_atomic_for_cas(),
            "no_backoff" => raw.with_backoff(Backoff::no_backoff()),
            "cf_write" => raw.with_cf(ColumnFamily::Write),
            _ => break,
        };
        words = &words[1..];
    }
    let pair = |item: &str| item.split_once('=').map(|(k, v)| (key(k), bytes(v)));
    let pairs = |word| items(word).map(|item| pair(item).unwrap());
    let ranges = |word| items(word).map(range);
    Ok(match *words {
        ["get", k] => value(raw.get(key(k)).await?),
        ["batch_get", k, ref how @ ..] => batch(raw.batch_get(keys(k)).await?, how),
        ["ttl", k] => {
            let ttl = raw.get_key_ttl_secs(key(k)).await?;
            ttl.map_or("-".into(), |it| {
                it.next_multiple_of(TTL_UNIT_SECS).to_string()
            })
        }
        ["put", k, v] => ok(raw.put(key(k), bytes(v)).await?),
        ["put", k, v, ttl] => ok(raw.put_with_ttl(key(k), bytes(v), number(ttl)).await?),
        ["batch_put", p] => ok(raw.batch_put(pairs(p)).await?),
        ["batch_put", p, ttls] => {
            let ttls = items(ttls).map(number);
            ok(raw.batch_put_with_ttl(pairs(p), ttls).await?)
        }
        ["delete", k] => ok(raw.delete(key(k)).await?),
        ["batch_delete", k] => ok(raw.batch_delete(keys(k)).await?),
        ["delete_range", r] => ok(raw.delete_range(range(r)).await?),
        ["cas", k, old, new] => {
            let old = items(old).next().map(bytes);
            let (previous, swapped) = raw.compare_and_swap(key(k), old, bytes(new)).await?;
            format!("{} {swapped}", value(previous))
        }
        ["scan", r, n] => rows(raw.scan(range(r), number(n)).await?),
        ["scan_reverse", r, n] => rows(raw.scan_reverse(range(r), number(n)).await?),
        ["scan_keys", r, n] => row_keys(raw.scan_keys(range(r), number(n)).await?),
        ["scan_keys_reverse", r, n] => row_keys(raw.scan_keys_reverse(range(r), number(n)).await?),
        ["batch_scan", r, n, ref how @ ..] => {
            batch(raw.batch_scan(ranges(r), number(n)).await?, how)
        }
        ["batch_scan_keys", r, n] => {
            let mut keys = raw.batch_scan_keys(ranges(r), number(n)).await?;
            keys.sort();
            row_keys(keys)
        }
        _ => unknown(words),
    })
}

fn config(words: &[&str]) -> Config {
    // Long, so that only a fault makes a request time out.
    let timeout = time(option(words, "timeout").unwrap_or("10s"));
    let mut config = Config::default().with_timeout(timeout);
    config.keyspace = option(words, "keyspace").map(String::from);
    match option(words, "tls") {
        Some(path) => config.with_security(path, path, path),
        None => config,
    }
}

fn options(words: &[&str]) -> TransactionOptions {
    let base = match words.contains(&"pessimistic") {
        true => TransactionOptions::new_pessimistic(),
        false => TransactionOptions::new_optimistic(),
    };
    let one_retry = Backoff::no_jitter_backoff(2, 2, 1);
    let base = base.drop_check(CheckLevel::None);
    words.iter().fold(base, |options, word| match *word {
        "optimistic" | "pessimistic" | "abort_on_error" | "unnamed" => options,
        "async" => options.use_async_commit(),
        "1pc" => options.try_one_pc(),
        "read_only" => options.read_only(),
        "drop_check" => options.drop_check(CheckLevel::Panic),
        "none" => options.retry_options(RetryOptions::none()),
        "no_resolve_locks" => options.no_resolve_locks(),
        "no_resolve_regions" => options.no_resolve_regions(),
        "one_lock_retry" => options.retry_options(RetryOptions {
            lock_backoff: one_retry.clone(),
            ..RetryOptions::default_optimistic()
        }),
        "no_heartbeat" => options.heartbeat_option(HeartbeatOption::NoHeartbeat),
        _ => {
            let interval = option(&[word], "heartbeat").unwrap_or_else(|| unknown(words));
            options.heartbeat_option(HeartbeatOption::FixedTime(time(interval)))
        }
    })
}

fn unknown(words: &[&str]) -> ! {
    panic!("unknown word in {words:?}")
}

fn number<T: std::str::FromStr>(word: &str) -> T {
    word.parse().unwrap_or_else(|_| unknown(&[word]))
}

fn key(word: &str) -> Key {
    bytes(word).into()
}

fn keys(word: &str) -> Vec<Key> {
    items(word).map(key).collect()
}

/// Parses `key=value` or `key=-`.
fn mutation(word: &str) -> Mutation {
    match word.split_once('=') {
        Some((k, "-")) => Mutation::Delete(key(k)),
        Some((k, v)) => Mutation::Put(key(k), bytes(v)),
        None => unknown(&[word]),
    }
}

/// Parses a range as Rust writes it, or `start~end` as a tuple.
fn range(word: &str) -> BoundRange {
    if let Some((start, end)) = word.split_once('~') {
        return (key(start), key(end)).into();
    }
    let (start, end) = word.split_once("..").unwrap_or_else(|| unknown(&[word]));
    let start = match start {
        "" => Bound::Unbounded,
        start => Bound::Included(key(start)),
    };
    let end = match (end, end.strip_prefix('=')) {
        ("", _) => Bound::Unbounded,
        (_, Some(last)) => Bound::Included(key(last)),
        (end, None) => Bound::Excluded(key(end)),
    };
    BoundRange::new(start, end)
}

fn ok((): ()) -> String {
    "ok".into()
}

fn value(value: Option<Value>) -> String {
    value.map_or("-".into(), |it| text(&it))
}

fn key_text(key: Key) -> String {
    text(&Vec::from(key))
}

fn rows(pairs: impl IntoIterator<Item = KvPair>) -> String {
    let row = |KvPair(key, value)| format!("{}={}", key_text(key), text(&value));
    list(pairs.into_iter().map(row))
}

/// Sorts the rows, since `tikv-client` promises no order, unless the step says `unsorted`.
fn batch(pairs: impl IntoIterator<Item = KvPair>, how: &[&str]) -> String {
    let mut pairs = Vec::from_iter(pairs);
    if how != ["unsorted"] {
        pairs.sort_by(|a, b| a.0.cmp(&b.0));
    }
    rows(pairs)
}

fn row_keys(keys: impl IntoIterator<Item = Key>) -> String {
    list(keys.into_iter().map(key_text))
}

/// The names of those fields of a message that are set.
macro_rules! set_fields {
    ($message:ident: $($field:ident),*) => {
        [$((stringify!($field), $message.$field.is_some())),*]
            .into_iter()
            .filter_map(|(name, is_set)| is_set.then_some(name))
            .collect::<Vec<_>>()
    };
}

/// Describes the variants of an error, and the fields that programs match on. Without
/// `details`, equal errors in a list count once.
fn describe(error: &Error, details: bool) -> String {
    let many = |errors: &[Error]| {
        let mut all: Vec<_> = errors.iter().map(|it| describe(it, details)).collect();
        if !details {
            all = BTreeSet::from_iter(all).into_iter().collect();
        }
        all.join(" ")
    };
    let inside = match error {
        Error::MultipleKeyErrors(errors) | Error::ExtractedErrors(errors) => many(errors),
        Error::PessimisticLockError { inner, .. } => describe(inner, details),
        Error::KeyError(it) => {
            let mut set = set_fields!(it: locked, conflict, already_exist, deadlock, txn_not_found);
            set.extend((!it.retryable.is_empty()).then_some("retryable"));
            set.extend((!it.abort.is_empty()).then_some("abort"));
            set.join(" ")
        }
        Error::RegionError(it) => {
            let set = set_fields!(it: not_leader, region_not_found, epoch_not_match,
                server_is_busy, stale_command, disk_full, raft_entry_too_large);
            let has_id = it.not_leader.as_ref().is_some_and(|it| it.region_id > 0);
            set.join(" ") + if details && has_id { " region_id" } else { "" }
        }
        Error::ResolveLockError(locks) if details => locks.len().to_string(),
        Error::GrpcAPI(status) if details => format!("{:?}", status.code()),
        _ => String::new(),
    };
    let debug = format!("{error:?}");
    let variant = debug.split(['(', ' ']).next().unwrap();
    match inside.is_empty() {
        true => variant.into(),
        false => format!("{variant}({inside})"),
    }
}
