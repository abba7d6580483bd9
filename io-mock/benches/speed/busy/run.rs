//! One run of a cell: starts its callers, counts their calls, and checks the stored values.

use std::mem::take;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tikv_core::driver::{Driver, Instant};
use tikv_core::{Key, KeyRange, codec};

use super::call::{Call, Node, SEATS, number};
use super::load::{Arrival, Cell, Group, Kind, PREFIX, key};
use super::tally::{CellTally, Tally};
use crate::model::{TIMESTAMP, Timing, World};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

pub(super) fn run(cell: &Cell, time: Duration, seed: u64) -> Result<CellTally> {
    let splits = (1..cell.regions).map(|index| codec::encode(&key(index)));
    let world = World::new(&Vec::from_iter(splits), TIMING, seed);
    let tally = world.block_on(measure(cell.clone(), time, world.clone()));
    world.close();
    tally
}

async fn measure(cell: Cell, time: Duration, world: Arc<World>) -> Result<CellTally> {
    let (observer, mut nodes) = (Node::connect(&world).await?, Vec::new());
    for _ in 0..cell.clients() {
        nodes.push(Node::connect(&world).await?);
    }
    // Single calls are measured until the last one ends.
    let is_once = cell.groups.iter().all(|it| it.arrival == Arrival::Once);
    let measured = match is_once {
        true => world.now()..Instant::FAR_FUTURE,
        false => world.now() + WARM_UP..world.now() + WARM_UP + time,
    };
    let (increments, mut tallies, mut tasks) = (Arc::<Increments>::default(), vec![], vec![]);
    for group in &cell.groups {
        let tally = Arc::new(Mutex::new(Tally {
            successes: vec![0; group.callers],
            ..Tally::default()
        }));
        for (index, client) in (0..group.callers).zip(group.clients.clone().cycle()) {
            let caller = Arc::new(Caller {
                index,
                node: nodes[client].clone(),
                group: group.clone(),
                measured: measured.clone(),
                tally: tally.clone(),
                increments: increments.clone(),
            });
            tasks.push(observer.runtime.spawn(caller.run()));
        }
        tallies.push(tally);
    }

    observer.sleep_until(measured.start).await;
    world.take_requests();
    let mut requests = None;
    if !is_once {
        observer.sleep_until(measured.end).await;
        requests = Some(world.take_requests());
    }
    for task in tasks {
        task.await??;
    }
    let mut requests = requests.unwrap_or_else(|| world.take_requests());
    let tally = CellTally {
        groups: Vec::from_iter(tallies.iter().map(|it| take(&mut *it.lock().unwrap()))),
        time: measured.end.min(world.now()).since(measured.start),
        timestamps: requests.remove(TIMESTAMP).unwrap_or(0),
        requests: requests.values().sum(),
        events: world.events(),
    };
    check_sum(&cell, &increments, &observer).await?;
    Ok(tally)
}

/// The increments of a whole run, also outside of the measured time.
#[derive(Default)]
struct Increments {
    committed: AtomicU64,
    undetermined: AtomicU64,
}

/// Fails if an increment is lost or repeated, or if the flight is overbooked.
async fn check_sum(cell: &Cell, increments: &Increments, observer: &Node) -> Result<()> {
    let has = |kind| cell.groups.iter().any(|group| group.kind == kind);
    if has(Kind::Put) {
        // Puts overwrite the increments.
        return Ok(());
    }
    let mut least = increments.committed.load(Relaxed);
    let mut most = least + increments.undetermined.load(Relaxed);
    if has(Kind::Book) || has(Kind::BookKey) {
        (least, most) = (least.min(SEATS), most.min(SEATS));
    }
    let snapshot = observer.client.snapshot().await?;
    let rows = snapshot.scan(KeyRange::prefix(PREFIX)).into_vec().await?;
    let sum: u64 = rows.iter().map(|row| number(row.value())).sum();
    if !(least..=most).contains(&sum) {
        return Err(format!("the values add up to {sum}, instead of {least} to {most}").into());
    }
    Ok(())
}

struct Caller {
    /// Its position within the group.
    index: usize,
    node: Arc<Node>,
    group: Group,
    measured: Range<Instant>,
    tally: Arc<Mutex<Tally>>,
    increments: Arc<Increments>,
}

impl Caller {
    /// Begins calls until the measured time ends, and waits for all of them.
    async fn run(self: Arc<Self>) -> Result<()> {
        let (runtime, random) = (&self.node.runtime, &self.node.random);
        let mut next = runtime.now() + random.within(self.group.interval.unwrap_or(START_SPREAD));
        let mut in_flight = Vec::new();
        while next < self.measured.end {
            if next > runtime.now() {
                self.node.sleep_until(next).await;
            }
            let call = self.clone().call(self.group.draw_keys(random));
            match self.group.arrival {
                Arrival::Once => return call.await,
                Arrival::OpenLoop => in_flight.push(runtime.spawn(call)),
                Arrival::ClosedLoop => {
                    call.await?;
                    next = runtime.now();
                }
            }
            next = next + random.within(self.group.interval.unwrap_or_default() * 2);
        }
        for call in in_flight {
            call.await??;
        }
        Ok(())
    }

    /// Makes one call, and counts it. Fails only on an error that contention does not explain.
    async fn call(self: Arc<Self>, keys: Vec<Key>) -> Result<()> {
        let (node, group, began) = (&*self.node, &self.group, self.node.runtime.now());
        let written = keys.len() as u64 * u64::from(group.kind.writes());
        let call = Call {
            node,
            group,
            keys,
            began,
        };
        let result = call.run().await;

        let (mut tally, now) = (self.tally.lock().unwrap(), node.runtime.now());
        let count = u64::from(self.measured.contains(&now));
        match result {
            Ok(()) => {
                self.increments.committed.fetch_add(written, Relaxed);
                tally.successes[self.index] += count;
                if now >= self.measured.start {
                    tally.latencies.push(now.since(began));
                }
            }
            Err(error) if error.is_undetermined() => {
                self.increments.undetermined.fetch_add(written, Relaxed);
                tally.undetermined += count;
                tally.failed += count;
            }
            Err(error) if error.is_retryable() || error.is_temporary() => tally.failed += count,
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }
}

const TIMING: Timing = Timing {
    round_trip: Duration::from_millis(2),
    write: Duration::from_millis(4),
};
/// The time in which the queues fill, before the measured time.
const WARM_UP: Duration = Duration::from_millis(700);
/// Callers without an interval make their first calls within this time.
const START_SPREAD: Duration = Duration::from_millis(10);
