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

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tikv_core::driver::{
    Action, Driver, Event, FeedMeasure, Instant, Measure, Reply, Responder, ResponseStream, Task,
    Ticket,
};
use tikv_core::wire::{Command, Response};
use tikv_core::{Change, ChangeFeed, Error, Result, Timestamp, TransactionClient};
use tikv_mock::sim::Sim;
use tikv_proto::cdcpb::{ChangeDataEvent, ChangeDataRequest};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);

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

/// A driver that keeps what its feeds report.
struct Observer {
    inner: Arc<dyn Driver>,
    /// Serves calls instead of the cluster. For `None`, the driver does not know the action.
    recording: Option<Recording>,
    events: Mutex<Vec<Event>>,
    measures: Mutex<Vec<FeedMeasure>>,
    tasks: Mutex<usize>,
    requests: Mutex<usize>,
    behind: Mutex<Vec<&'static str>>,
}

impl Observer {
    async fn connect(
        sim: &Sim,
        recording: Option<Recording>,
    ) -> Result<(Arc<Observer>, TransactionClient)> {
        let observer = Arc::new(Observer {
            inner: Arc::new(sim.driver()),
            recording,
            events: Mutex::default(),
            measures: Mutex::default(),
            tasks: Mutex::default(),
            requests: Mutex::default(),
            behind: Mutex::default(),
        });
        let config = sim.cluster().client_config();
        let client = TransactionClient::connect_on(observer.clone(), sim.pd_endpoints(), config);
        Ok((observer, client.await?))
    }

    /// The causes of all registrations so far.
    fn causes(&self) -> Vec<&'static str> {
        let cause = |measure: &FeedMeasure| match measure {
            FeedMeasure::Registration { cause } => Some(*cause),
            _ => None,
        };
        Vec::from_iter(self.measures.lock().unwrap().iter().filter_map(cause))
    }

    /// The causes of all [`Event::FeedBehind`] so far.
    fn reported_causes(&self) -> Vec<&'static str> {
        self.behind.lock().unwrap().clone()
    }

    fn most_held_bytes(&self) -> usize {
        let held = |measure: &FeedMeasure| match measure {
            FeedMeasure::Reading { held_bytes, .. } => *held_bytes,
            _ => 0,
        };
        self.measures
            .lock()
            .unwrap()
            .iter()
            .map(held)
            .max()
            .unwrap()
    }

    /// The number of requests to PD and the stores, with those for timestamps.
    fn requests(&self) -> usize {
        *self.requests.lock().unwrap()
    }

    fn events(&self) -> Vec<Event> {
        self.events.lock().unwrap().clone()
    }
}

impl Driver for Observer {
    fn start(&self, action: Action<'_>, reply: Responder) -> Ticket {
        use futures_util::{StreamExt, stream};

        let is_request = matches!(action, Action::Send(_) | Action::Timestamp(_));
        *self.requests.lock().unwrap() += usize::from(is_request);
        let (Action::Duplex { rpc, .. }, Some(recording)) = (action, &self.recording) else {
            return self.inner.start(action, reply);
        };
        if let Command::ChangeData(request) = rpc.command
            && let Some(messages) = recording(request)
        {
            let responses = stream::iter(messages).map(|it| Ok(Response::ChangeData(it)));
            let responses = ResponseStream::new(responses.chain(stream::pending()));
            reply.complete(Reply::Stream(Ok(responses)));
        }
        Ticket::default()
    }

    fn cancel(&self, ticket: Ticket) {
        self.inner.cancel(ticket);
    }

    fn spawn(&self, task: Task) {
        *self.tasks.lock().unwrap() += 1;
        self.inner.spawn(task);
    }

    fn now(&self) -> Instant {
        self.inner.now()
    }

    fn seed(&self) -> u64 {
        self.inner.seed()
    }

    fn report(&self, event: &Event) {
        if let Event::FeedBehind { cause, .. } = event {
            self.behind.lock().unwrap().push(cause);
        }
        if matches!(
            event,
            Event::FeedBlocked { .. } | Event::FeedSplitRegion { .. }
        ) {
            self.events.lock().unwrap().push(event.clone());
        }
    }

    fn measure(&self, measure: &Measure<'_>) {
        if let Measure::Feed(measure) = measure {
            self.measures.lock().unwrap().push(*measure);
        }
    }
}
