//! Raw calls on a client's own keys, with and without TTLs.
//!
//! A request of an earlier call may be applied late, and values expire. A result is compared with
//! the cluster unless one of these has changed the keys during the call.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use tikv_core::{Key, KeyMode, KeyRange, KvPair, RawClient, Result, Ttl, Value};
use tikv_proto::kvrpcpb::{RawChecksumRequest, RawGetRequest};

use super::client::Admin;
use super::data::{Layout, Table};
use super::snapshots::scan_rows;
use crate::workload::calls::{call, set, start};

/// The values of a client that have not expired, with the second at which they do; 0 for never.
type Rows = BTreeMap<Key, (Bytes, u64)>;
/// The new values of keys with their TTLs in seconds; `None` is a deletion.
type Writes = BTreeMap<Key, Option<(Bytes, u64)>>;

fn table(admin: &Admin) -> Table {
    Table("raw", admin.number)
}

/// The keys of a client at one moment.
struct Moment {
    rows: Rows,
    /// The cluster's clock.
    second: u64,
    raw_writes: usize,
}

impl Moment {
    fn now(admin: &Admin) -> Self {
        let (data, raw_writes) = (&admin.data, admin.sim.raw_write_count());
        admin.sim.with_cluster(|cluster, now_ms| {
            let second = now_ms / 1_000;
            let row = |key: Key| {
                let found = data.raw(cluster, &data.stored(KeyMode::Raw, &key))?;
                let is_live = found.expires_at == 0 || found.expires_at > second;
                is_live.then(|| (key, (found.value.clone(), found.expires_at)))
            };
            Moment {
                rows: table(admin).keys().filter_map(row).collect(),
                second,
                raw_writes,
            }
        })
    }

    fn value(&self, key: &Key) -> Option<Bytes> {
        self.rows.get(key).map(|(value, _)| value.clone())
    }

    fn rows_in(&self, range: &KeyRange) -> Vec<(Key, Bytes)> {
        let rows = self.rows.iter().filter(|(key, _)| range.contains(key));
        rows.map(|(key, (value, _))| (key.clone(), value.clone()))
            .collect()
    }

    /// Whether no other writes than these were applied to the client's keys since.
    fn is_followed_only_by(&self, admin: &Admin, writes: &Writes) -> bool {
        let applied = admin.sim.raw_writes_after(self.raw_writes);
        table(admin).keys().all(|key| {
            let stored = admin.data.stored(KeyMode::Raw, &key);
            let own = writes.get(&key).map(value_of);
            let mut applied = applied.iter().filter(|(written, _)| *written == stored);
            applied.all(|(_, value)| Some(value) == own.as_ref())
        })
    }

    /// Whether the client's keys have not changed since.
    fn is_current(&self, admin: &Admin) -> bool {
        self.is_followed_only_by(admin, &Writes::new()) && Moment::now(admin).rows == self.rows
    }

    /// Checks that these writes have been applied since, and that the other keys are as they were.
    fn check_written(&self, admin: &Admin, writes: &Writes) {
        if !self.is_followed_only_by(admin, writes) {
            return;
        }
        let now = Moment::now(admin);
        for key in table(admin).keys() {
            let expected = match writes.get(&key) {
                Some(Some((value, 0))) => Some((value, 0..=0)),
                Some(Some((value, ttl))) => Some((value, self.second + ttl..=now.second + ttl)),
                Some(None) => None,
                None => self.rows.get(&key).map(|(value, at)| (value, *at..=*at)),
            };
            let found = now.rows.get(&key);
            let is_right = match (found, &expected) {
                (Some((found, at)), Some((value, ends))) => found == *value && ends.contains(at),
                (None, Some((_, ends))) => (1..=now.second).contains(ends.start()),
                (found, None) => found.is_none(),
            };
            admin.require(is_right, || {
                format!("{key:?} has {found:?} after {writes:?}, not {expected:?}")
            });
        }
    }
}

fn value_of(write: &Option<(Bytes, u64)>) -> Option<Value> {
    write.as_ref().map(|(value, _)| value.clone().into())
}

/// Notes the writes that a call is about to send.
fn request(admin: &Admin, writes: &Writes) {
    for (key, write) in writes {
        let stored = admin.data.stored(KeyMode::Raw, key);
        let mut state = admin.data.state();
        state.requested.insert((stored, value_of(write)));
    }
}

/// A value that the key has never had, so that a late write can't pass for this one. It may be
/// empty.
fn new_value(admin: &mut Admin, key: &Key) -> Bytes {
    let empty = (admin.data.stored(KeyMode::Raw, key), Some(Value::default()));
    match admin.rng.below(3) == 0 && !admin.data.state().requested.contains(&empty) {
        true => Bytes::new(),
        false => admin.rng.next_u64().to_string().into(),
    }
}

/// A TTL, and the same in the whole seconds of TiKV.
fn some_ttl(admin: &mut Admin) -> (Duration, u64) {
    let millis = admin.rng.log_uniform(500..=30_000);
    (Duration::from_millis(millis), millis.div_ceil(1_000))
}

/// Makes one call that writes or deletes.
pub(super) async fn write(admin: &mut Admin) -> Result<()> {
    let (raw, caller, table) = (admin.raw().await?, admin.caller(), table(admin));
    let has_ttl = admin.data.layout == Layout::Keyspaces && admin.rng.below(3) > 0;
    let kind = admin.rng.below(8);
    if kind < 2 && admin.is_atomic {
        return swap(admin, &raw, has_ttl).await;
    }
    let range = table.some_range(&mut admin.rng);
    let keys: Vec<Key> = match kind {
        0..3 => vec![table.some_key(&mut admin.rng)],
        3..7 => table.some_keys(&mut admin.rng),
        _ => table.keys().filter(|key| range.contains(key)).collect(),
    };
    let (mut rows, mut writes) = (Vec::new(), Writes::new());
    for key in &keys {
        let (value, (ttl, secs)) = (new_value(admin, key), some_ttl(admin));
        // Of several values for one key the last wins.
        let write = (value.clone(), if has_ttl { secs } else { 0 });
        writes.insert(key.clone(), (kind < 6).then_some(write));
        rows.push((key.clone(), value, ttl));
    }
    request(admin, &writes);
    let before = Moment::now(admin);
    let (key, value, ttl) = rows[0].clone();
    match kind {
        0..3 if has_ttl => call!(caller, raw.put_with_ttl(key, value, ttl)).await?,
        0..3 => call!(caller, raw.put(key, value)).await?,
        3 | 4 if has_ttl => call!(caller, raw.batch_put_with_ttl(rows)).await?,
        5 => {
            let ttl = |ttl| if has_ttl { Ttl::In(ttl) } else { Ttl::Never };
            let rows = Vec::from_iter(rows.into_iter().map(|row| (row.0, row.1, ttl(row.2))));
            call!(caller, raw.batch_put_with_expiry(rows)).await?;
        }
        3 | 4 => {
            let pairs: Vec<(Key, Bytes)> = rows.into_iter().map(|row| (row.0, row.1)).collect();
            call!(caller, raw.batch_put(pairs)).await?;
        }
        6 if has_ttl => {
            let raw = set!(admin.sim, raw.with_large_batches());
            call!(caller, raw.batch_delete(keys)).await?;
        }
        6 => call!(caller, raw.batch_delete(keys)).await?,
        _ => call!(caller, raw.delete_range(range)).await?,
    }
    before.check_written(admin, &writes);
    Ok(())
}

/// Makes a compare-and-swap that expects the present value, no value or an empty one.
async fn swap(admin: &mut Admin, raw: &RawClient, has_ttl: bool) -> Result<()> {
    let (caller, key) = (admin.caller(), table(admin).some_key(&mut admin.rng));
    let (value, (ttl, secs)) = (new_value(admin, &key), some_ttl(admin));
    let before = Moment::now(admin);
    let held = before.value(&key);
    let expected = match admin.rng.below(4) {
        0 => None,
        1 => Some(Bytes::new()),
        _ => held.clone(),
    };
    let write = (value.clone(), if has_ttl { secs } else { 0 });
    let mut writes = Writes::from([(key.clone(), Some(write))]);
    request(admin, &writes);
    let from = expected.clone();
    let swap = match has_ttl {
        true => {
            call!(
                caller,
                raw.compare_and_swap_with_ttl(&key, from, value, ttl)
            )
            .await?
        }
        false => call!(caller, raw.compare_and_swap(&key, from, value)).await?,
    };
    let expired = 1..=Moment::now(admin).second;
    let has_expired = before
        .rows
        .get(&key)
        .is_some_and(|row| expired.contains(&row.1));
    if before.is_followed_only_by(admin, &writes) && !has_expired {
        let found = (swap.swapped, swap.previous);
        admin.expect("compare-and-swap", found, (held == expected, held));
    }
    writes.retain(|_, _| swap.swapped);
    before.check_written(admin, &writes);
    Ok(())
}

/// Makes one call that reads.
pub(super) async fn read(admin: &mut Admin) -> Result<()> {
    let (raw, caller, table) = (admin.raw().await?, admin.caller(), table(admin));
    let (keys, range) = (
        table.some_keys(&mut admin.rng),
        table.some_range(&mut admin.rng),
    );
    let before = Moment::now(admin);
    let rows = before.rows_in(&range);
    match admin.rng.below(8) {
        0 => {
            let found = call!(caller, raw.batch_get(&keys)).await?;
            let expected = keys.iter().map(|key| before.value(key)).collect();
            expect_if_current(admin, &before, "`batch_get`", found, expected);
        }
        2 if keys.len() % 2 == 0 => {
            return scan_ranges(admin, &raw, &before, range, keys.len()).await;
        }
        1 | 2 => {
            let scan = start!(admin.sim, raw.scan(range));
            let (found, expected) = scan_rows(admin, scan, rows).await?;
            expect_if_current(admin, &before, "a raw scan", found, expected);
        }
        3 => {
            let sum = call!(caller, raw.checksum(range)).await?;
            let found = [sum.crc64_xor, sum.keys, sum.bytes];
            expect_if_current(admin, &before, "`checksum`", found, checksum(admin, &rows));
        }
        4 => {
            let request = RawGetRequest {
                key: keys[0].as_bytes().clone(),
                ..Default::default()
            };
            let reply = call!(caller, raw.send(request).to_key(&keys[0])).await?;
            let found = (!reply.message.not_found).then_some(reply.message.value);
            expect_if_current(admin, &before, "`RawGet`", found, before.value(&keys[0]));
        }
        5 => {
            let request = raw.send(RawChecksumRequest::default()).over([range]);
            let mut replies = start!(admin.sim, request.stream());
            let (caller, mut found) = (admin.caller_of_steps(), [0; 3]);
            while let Some(reply) = call!(caller, replies.try_next()).await? {
                found[0] ^= reply.message.checksum;
                found[1] += reply.message.total_kvs;
                found[2] += reply.message.total_bytes;
            }
            let expected = checksum(admin, &rows);
            expect_if_current(admin, &before, "`RawChecksum`", found, expected);
        }
        _ => return read_ttl(admin, &raw, &before, &keys[0]).await,
    }
    Ok(())
}

/// Reads the first rows of a range and of the whole table.
async fn scan_ranges(
    admin: &Admin,
    raw: &RawClient,
    before: &Moment,
    range: KeyRange,
    limit: usize,
) -> Result<()> {
    let (caller, ranges) = (admin.caller(), [range, table(admin).range()]);
    let first_rows = |range| before.rows_in(range).into_iter().take(limit);
    let rows = |range| {
        first_rows(range)
            .map(|(key, value)| KvPair::new(key, value))
            .collect()
    };
    let found = call!(caller, raw.batch_scan(ranges.clone(), limit)).await?;
    expect_if_current(
        admin,
        before,
        "`batch_scan`",
        found,
        ranges.iter().map(rows).collect(),
    );
    let keys = |range| first_rows(range).map(|(key, _)| key).collect();
    let found = call!(caller, raw.batch_scan_keys(ranges.clone(), limit)).await?;
    expect_if_current(
        admin,
        before,
        "`batch_scan_keys`",
        found,
        ranges.iter().map(keys).collect(),
    );
    Ok(())
}

async fn read_ttl(admin: &Admin, raw: &RawClient, before: &Moment, key: &Key) -> Result<()> {
    let caller = admin.caller();
    let found = call!(caller, raw.ttl(key)).await;
    if admin.data.layout != Layout::Keyspaces {
        admin.expect_aborted("`ttl` on stores without TTLs", found);
        return Ok(());
    }
    let (found, expires) = (found?, before.rows.get(key).map(|(_, at)| *at));
    let is_right = match (found, expires) {
        (None, None) | (Some(Ttl::Never), Some(0)) => true,
        (Some(Ttl::In(left)), Some(at)) => {
            let seconds = before.second..=Moment::now(admin).second;
            seconds.contains(&at.saturating_sub(left.as_secs()))
        }
        _ => false,
    };
    admin.require(is_right || !before.is_current(admin), || {
        format!("`ttl` of {key:?} gave {found:?}, and it expires at {expires:?}")
    });
    Ok(())
}

fn expect_if_current<T>(admin: &Admin, before: &Moment, what: &str, found: T, expected: T)
where
    T: PartialEq + std::fmt::Debug,
{
    if before.is_current(admin) {
        admin.expect(what, found, expected);
    }
}

/// The CRC-64/XZ of all rows combined by XOR, their number and their size.
fn checksum(admin: &Admin, rows: &[(Key, Bytes)]) -> [u64; 3] {
    const POLYNOMIAL: u64 = 0xC96C_5795_D787_0F42;
    rows.iter().fold([0; 3], |[sum, keys, size], (key, value)| {
        let bytes = [&*admin.data.stored(KeyMode::Raw, key), &**value].concat();
        let crc = !bytes.iter().fold(!0, |crc: u64, byte| {
            let shift = |crc: u64, _| (crc >> 1) ^ ((crc & 1) * POLYNOMIAL);
            (0..8).fold(crc ^ u64::from(*byte), shift)
        });
        [sum ^ crc, keys + 1, size + bytes.len() as u64]
    })
}
