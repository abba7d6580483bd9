//! One long round of three change feeds of a range, beside writers whose transactions often fail.
//!
//! Two feeds share a client. The third has little memory and a disk, and is away for the middle
//! third of the round. Each keeps a copy of the range, which is compared with a snapshot about once
//! a minute, and when it has reached the end of the writes.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use tikv::feed::WatchRange;
use tikv::{Config, Error, Key, KeyRange, Timestamp, TransactionClient, Value};
use tikv_mock::sim::SimRng;
use tokio::time::{sleep, timeout};

use crate::faults::Faults;
use crate::health::ADMIN_TIMEOUT;
use crate::servers::Servers;
use crate::tally::Tally;
use crate::{Args, Result};

/// As in `tests/peers/go/failing`.
const KEYS: u64 = 2_000;
/// An insert of this key fails. It sorts first, so the other keys are secondaries.
const TAKEN: &str = "a/taken";
const SMALL_MAX_BYTES: usize = 128 << 10;
const SECOND: Duration = Duration::from_secs(1);
const COMPARE_INTERVAL: Duration = Duration::from_secs(60);
/// The time in which each feed reaches the end of the writes.
const CATCH_UP_MAX: Duration = Duration::from_secs(180);

/// The state that the writers and the consumers share.
struct FeedRound {
    began: Instant,
    duration: Duration,
    start: Timestamp,
    /// A timestamp after all writes, and its time.
    end: Cell<Option<(Timestamp, Instant)>>,
    tally: RefCell<Tally>,
}

pub(crate) async fn run(
    servers: &mut Servers,
    config: &Config,
    args: &Args,
    (dir, seed): (&Path, u64),
) -> Result<Tally> {
    let pd = servers.pd_endpoints();
    let admin = config.clone().connect(pd.clone()).await?;
    let config = config.clone().with_connector(servers.links.connector());
    let connect = || config.clone().connect(pd.clone());
    let (writer, shared, away) = tokio::try_join!(connect(), connect(), connect())?;
    let writer = writer.with_timeout(30 * SECOND);
    writer.put(TAKEN, "1").await?;
    writer.regions().split_at(["b", "f/"]).await?;
    let round = FeedRound {
        began: Instant::now(),
        duration: 60 * args.minutes * SECOND,
        start: writer.current_timestamp().await?,
        end: Cell::new(None),
        tally: RefCell::default(),
    };
    let faults = Faults {
        seed,
        admin: admin.with_timeout(ADMIN_TIMEOUT),
        keys: &Vec::from_iter((1..8).map(|part| key(part * KEYS / 8))),
        should_continue: &|| round.began.elapsed() < round.duration,
        log: &File::create(dir.join("faults.log"))?,
        began: round.began,
        tally: &round.tally,
    };
    let go = async {
        match &args.go_writer {
            Some(program) => {
                round
                    .run_go_writer(Command::new(program).args(&pd), dir)
                    .await
            }
            None => Ok(()),
        }
    };
    let writes = async {
        let writers = (0..2).map(|it| round.write(&writer, SimRng::stream(seed + it, "writer")));
        tokio::try_join!(try_join_all(writers), go, faults.run(servers))?;
        // An async commit can be one above the last timestamp.
        round.end.set(Some((
            writer.current_timestamp().await?.next(),
            Instant::now(),
        )));
        Ok(())
    };
    let small = |it: WatchRange| it.max_bytes(SMALL_MAX_BYTES).spill_to(dir, 1 << 30);
    tokio::try_join!(
        writes,
        round.follow("the plain feed", &shared, false, |it| it),
        round.follow(
            "the feed with old values",
            &shared,
            false,
            WatchRange::old_values
        ),
        round.follow("the feed that is away", &away, true, small),
    )?;
    servers.are_listening()?;
    let tally = round.tally.take();
    match ["commits", "failed inserts"]
        .into_iter()
        .find(|kind| !tally.has(kind))
    {
        Some(kind) => Err(format!("no {kind}").into()),
        None => Ok(tally),
    }
}

impl FeedRound {
    /// Each transaction that fails begins right after a commit of one of its keys.
    async fn write(&self, client: &TransactionClient, mut rng: SimRng) -> Result {
        while self.began.elapsed() < self.duration {
            let keys = [(); 3].map(|()| key(rng.below(KEYS)));
            let value = format!("{:?}", self.began.elapsed()).repeat(rng.range(1..=40) as usize);
            for must_fail in [false, true] {
                let commit = async {
                    let txn = client.begin().await?;
                    txn.batch_put(keys[1..].iter().map(|key| (key, &value)))
                        .await?;
                    match must_fail {
                        true => txn.insert(TAKEN, "2").await?,
                        false => txn.delete(&keys[0]).await?,
                    }
                    txn.commit().await
                };
                let kind = match commit.await {
                    Ok(_) if must_fail => return Err("an insert has replaced a value".into()),
                    Ok(_) => "commits",
                    Err(Error::KeyExists { .. }) if must_fail => "failed inserts",
                    Err(it) if it.is_retryable() || it.is_temporary() || it.is_undetermined() => {
                        "other failures"
                    }
                    Err(error) => return Err(error.into()),
                };
                self.tally.borrow_mut().add(kind, 1);
            }
            sleep(SECOND / 5).await;
        }
        Ok(())
    }

    /// Starts it again whenever it has ended: client-go exits if it meets a PD that is starting.
    async fn run_go_writer(&self, command: &mut Command, dir: &Path) -> Result {
        let log = dir.join("client-go.log");
        command.stdin(Stdio::piped()).stdout(File::create(&log)?);
        while self.began.elapsed() < self.duration {
            let mut writer = command.spawn()?;
            self.tally.borrow_mut().add("starts of client-go", 1);
            while self.began.elapsed() < self.duration && writer.try_wait()?.is_none() {
                sleep(SECOND).await;
            }
            // This closes its standard input, with which it ends.
            writer.wait()?;
        }
        let count = fs::read_to_string(log)?
            .matches("unrecorded rollback")
            .count();
        self.tally.borrow_mut().add("unrecorded rollbacks", count);
        match count {
            0 => Err("client-go has left no missing lock".into()),
            _ => Ok(()),
        }
    }

    async fn follow(
        &self,
        name: &str,
        client: &TransactionClient,
        mut goes_away: bool,
        options: impl Fn(WatchRange) -> WatchRange,
    ) -> Result {
        let (mut copy, mut checkpoint, mut feed) = (BTreeMap::new(), self.start, None);
        let (mut compared_at, mut changes) = (Instant::now(), 0);
        loop {
            let end = self.end.get();
            let is_done = end.is_some_and(|(end, _)| checkpoint >= end);
            if is_done || compared_at.elapsed() >= COMPARE_INTERVAL {
                let lag = checkpoint.to_time().elapsed().unwrap_or_default();
                match snapshot(client, checkpoint).await {
                    Ok(rows) if rows == copy => self.tally.borrow_mut().add("equal copies", 1),
                    Ok(_) => return Err(format!("{name} differs from {checkpoint}").into()),
                    Err(error) if error.is_temporary() && !is_done => {}
                    Err(error) => return Err(error.into()),
                }
                let time = self.began.elapsed().as_secs();
                println!("{time:4} s, {name}: {changes} changes, {lag:.0?} behind");
                compared_at = Instant::now();
            }
            if is_done {
                return Ok(());
            } else if end.is_some_and(|(_, at)| at.elapsed() > CATCH_UP_MAX) {
                return Err(format!("{name} stays at {checkpoint}").into());
            } else if goes_away && self.began.elapsed() >= self.duration / 3 {
                (feed, goes_away) = (None, false);
                sleep(self.duration / 3).await;
            }
            let Some(open) = &mut feed else {
                match options(client.watch(range())).after(checkpoint).await {
                    Err(error) if error.is_temporary() => sleep(SECOND).await,
                    started => feed = Some(started?),
                }
                continue;
            };
            let batch = match timeout(SECOND, open.try_next()).await {
                Ok(Err(error)) if error.is_temporary() => continue,
                Ok(next) => next?.ok_or("a feed has ended")?,
                Err(_) => continue,
            };
            (checkpoint, changes) = (batch.checkpoint, changes + batch.changes.len());
            for change in batch.changes {
                match change.value {
                    Some(value) => copy.insert(change.key, value),
                    None => copy.remove(&change.key),
                };
            }
        }
    }
}

async fn snapshot(client: &TransactionClient, at: Timestamp) -> tikv::Result<BTreeMap<Key, Value>> {
    let rows = client.snapshot_at(at).scan(range()).into_vec().await?;
    let rows = rows.into_iter().map(|row| row.into_parts());
    Ok(rows.map(|(key, value)| (key, value.into())).collect())
}

fn key(number: u64) -> Key {
    format!("f/{number:04}").into()
}

fn range() -> KeyRange {
    KeyRange::prefix("f/")
}
