//! The change feed.

mod cost;
mod disk;
mod following;
mod gc;
mod hazards;
mod memory;
mod missing_locks;
mod recorded;
mod reports;
mod stalls;
mod unreached;

use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use tikv_core::driver::{Action, Event, FeedMeasure, Measure, Reply, ResponseStream};
use tikv_core::wire::{Command, Response};
use tikv_core::{Change, ChangeFeed, Error, Result, Timestamp, TransactionClient};
use tikv_mock::sim::Sim;
use tikv_proto::cdcpb::{ChangeDataEvent, ChangeDataRequest};
use tikv_tests::kit::{Record, Wrapper};

use crate::{ClientRecord, report, split_at};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);

/// Splits one region at all keys, and reports the parts to PD. `Cluster::split_at` would report
/// every region again for each key.
fn split_at_all(sim: &Sim, keys: impl Iterator<Item = String>) {
    let keys: Vec<String> = keys.collect();
    let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
    report(sim, &split_at(sim, &keys));
}

/// Commits pairs in one transaction.
async fn write(client: &TransactionClient, pairs: &[(&str, &str)]) -> Result<Timestamp> {
    let txn = client.begin().await?;
    txn.batch_put(pairs.iter().copied()).await?;
    Ok(txn.commit().await?.commit_ts.expect("it has written"))
}

/// The changes until the checkpoint has reached `last`.
async fn changes_until(feed: &mut ChangeFeed, last: Timestamp) -> Result<Vec<Change>> {
    let mut changes = Vec::new();
    while feed.checkpoint() < last {
        changes.extend(feed.try_next().await?.expect("it goes on").changes);
    }
    Ok(changes)
}

/// The same as `key=value`, separated by spaces; a deletion is only its key.
async fn until(feed: &mut ChangeFeed, last: Timestamp) -> Result<String> {
    let text = |change: &Change| match &change.value {
        Some(value) => format!("{}={}", change.key, String::from_utf8_lossy(value)),
        None => change.key.to_string(),
    };
    let changes = changes_until(feed, last).await?;
    Ok(Vec::from_iter(changes.iter().map(text)).join(" "))
}

/// The time until the checkpoint has reached a new timestamp.
async fn time_to_present(
    sim: &Sim,
    client: &TransactionClient,
    feed: &mut ChangeFeed,
) -> Result<Duration> {
    let (began, now) = (sim.now(), client.current_timestamp().await?);
    sim.within(10 * MINUTE, changes_until(feed, now))
        .await
        .expect("the feed advances")?;
    Ok(sim.now().since(began))
}

/// The next error, after empty batches only.
async fn next_error(feed: &mut ChangeFeed) -> Error {
    loop {
        match feed.try_next().await {
            Ok(batch) => assert_eq!(batch.expect("it goes on").changes, []),
            Err(error) => return error,
        }
    }
}

type Recording = Box<dyn Fn(&ChangeDataRequest) -> Option<Vec<ChangeDataEvent>> + Send + Sync>;

/// What the feeds of a client report.
struct Observer {
    record: ClientRecord,
    measures: Record<FeedMeasure>,
}

impl Observer {
    /// A `recording` serves calls instead of the cluster. If it returns `None`, the driver does not
    /// know the action.
    async fn connect(
        sim: &Sim,
        recording: Option<Recording>,
    ) -> Result<(Observer, TransactionClient)> {
        let measures = Record::default();
        let measured = measures.clone();
        let mut driver = Wrapper::new(Arc::new(sim.driver())).on_measure(move |measure| {
            if let Measure::Feed(measure) = measure {
                measured.push(*measure);
            }
        });
        if let Some(recording) = recording {
            driver = driver.on_start(move |inner, action, reply| {
                let Action::Duplex { rpc, .. } = action else {
                    return inner.start(action, reply);
                };
                if let Command::ChangeData(request) = rpc.command
                    && let Some(messages) = recording(request)
                {
                    let responses = stream::iter(messages).map(|it| Ok(Response::ChangeData(it)));
                    let responses = ResponseStream::new(responses.chain(stream::pending()));
                    reply.complete(Reply::Stream(Ok(responses)));
                }
                Wrapper::HANDLED
            });
        }
        let record = ClientRecord::new(Arc::new(driver));
        let client = record.client(sim, sim.cluster().client_config()).await?;
        Ok((Observer { record, measures }, client))
    }

    /// The causes of all registrations so far.
    fn causes(&self) -> Vec<&'static str> {
        self.measures.select(|measure| match measure {
            FeedMeasure::Registration { cause } => Some(*cause),
            _ => None,
        })
    }

    /// The causes of all [`Event::FeedBehind`] so far.
    fn reported_causes(&self) -> Vec<&'static str> {
        self.record.events.select(|event| match event {
            Event::FeedBehind { cause, .. } => Some(*cause),
            _ => None,
        })
    }

    fn most_held_bytes(&self) -> usize {
        let held = self.measures.select(|measure| match measure {
            FeedMeasure::Reading { held_bytes, .. } => Some(*held_bytes),
            _ => None,
        });
        held.into_iter().max().unwrap()
    }

    /// The number of requests to PD and the stores, with those for timestamps.
    fn requests(&self) -> usize {
        self.record.requests.count_if(|_| true) + self.record.timestamp_count()
    }

    /// The events about blocked regions.
    fn events(&self) -> Vec<Event> {
        let mut events = self.record.events.all();
        events.retain(|it| {
            matches!(
                it,
                Event::FeedBlocked { .. } | Event::FeedSplitRegion { .. }
            )
        });
        events
    }
}
