//! Tests of the kit.

use std::sync::Arc;
use std::time::Duration;

use tikv_core::driver::{
    Action, Driver, Endpoint, Event, FeedMeasure, Instant, Io, Measure, Reply, Responder, Span,
    Task, Ticket, TraceCategories, Why,
};
use tikv_mock::sim::Simulation;
use tikv_mock::{Cluster, Failure};

use super::*;

#[test]
fn records_and_rules_combine() {
    Simulation::seed(1).start_without_faults().run(async |sim| {
        let (raw, delay) = (sim.raw_client().await?, Duration::from_secs(5));
        let first = Requests::record(&sim);
        fail_once(&sim, "RawPut", Failure::NotLeader);
        fail_once(&sim, "RawPut", Failure::StaleCommand);
        fail(&sim, "RawGet", Failure::Delay(delay));
        let second = Requests::record(sim.cluster());
        let began = sim.now();
        raw.put("k", "v").await?;
        assert!(sim.now() - began < delay);
        raw.get("k").await?;
        assert!(sim.now() - began > delay);

        clear_rules(&sim);
        let began = sim.now();
        raw.get("k").await?;
        assert!(sim.now() - began < delay);
        assert_eq!((first.count("RawPut"), first.count("RawGet")), (3, 2));
        assert_eq!(first.all(), second.all());
        Ok(())
    });
}

#[test]
#[should_panic(expected = "\"Prewite\" is not the name of a unary command")]
fn an_unknown_name_is_not_counted_as_zero() {
    let cluster = Cluster::start();
    Requests::record(&cluster).count("Prewite");
}

#[test]
#[should_panic(expected = "\"ChangeData\" is not the name of a unary command")]
fn a_rule_for_a_stream_is_refused() {
    fail(&Cluster::start(), "ChangeData", Failure::LoseReply);
}

#[test]
#[should_panic(expected = "the record has ended")]
fn a_record_whose_hook_was_replaced_is_not_counted_as_zero() {
    let cluster = Cluster::start();
    let requests = Requests::record(&cluster);
    cluster.on_request(|_| None);
    requests.count("Get");
}

/// Records the names of its methods that are called.
struct Called(Record<&'static str>);

#[deny(clippy::missing_trait_methods)]
impl Driver for Called {
    fn start(&self, _: Action<'_>, reply: Responder) -> Ticket {
        self.0.push("start");
        reply.complete(Reply::Woke);
        Ticket(1, 2)
    }

    fn cancel(&self, _: Ticket) {
        self.0.push("cancel");
    }

    fn withdraw(&self, _: Ticket) -> bool {
        true
    }

    fn spawn(&self, _: Task) {
        self.0.push("spawn");
    }

    fn now(&self) -> Instant {
        Instant::ZERO + Duration::from_secs(1)
    }

    fn seed(&self) -> u64 {
        7
    }

    fn spaces_timestamps(&self) -> bool {
        true
    }

    fn reconnect(&self, _: &Endpoint) {
        self.0.push("reconnect");
    }

    fn report(&self, _: &Event) {
        self.0.push("report");
    }

    fn span(&self, call: &'static str) -> Option<Arc<dyn Span>> {
        self.0.push(call);
        None
    }

    fn traces(&self) -> TraceCategories {
        TraceCategories::COMMIT
    }

    fn measures(&self) -> bool {
        true
    }

    fn measure(&self, _: &Measure<'_>) {
        self.0.push("measure");
    }
}

#[test]
fn a_wrapper_forwards_every_method() {
    let calls = Record::default();
    let inner = Arc::new(Called(calls.clone()));
    let driver: Arc<dyn Driver> = Arc::new(Wrapper::new(inner.clone()));
    assert_eq!((driver.now(), driver.seed()), (inner.now(), 7));
    assert_eq!(driver.traces(), TraceCategories::COMMIT);
    assert!(driver.withdraw(Ticket(1, 2)) && driver.spaces_timestamps() && driver.measures());
    driver.cancel(Ticket(1, 2));
    driver.spawn(Box::pin(async {}));
    driver.reconnect(&Endpoint::store(1, "store"));
    driver.report(&Event::KeyspaceAvailable);
    driver.span("span");
    driver.measure(&Measure::Feed(FeedMeasure::Pass));
    let expected = ["cancel", "spawn", "reconnect", "report", "span", "measure"];
    assert_eq!(calls.take(), expected);

    // The inner driver does not know these tickets.
    driver.cancel(Wrapper::HANDLED);
    assert!(!driver.withdraw(Wrapper::HANDLED));
    assert_eq!(calls.take(), [""; 0]);

    let io = Io::new(&driver, "test");
    let until = io.now() + Duration::from_secs(1);
    pollster::block_on(io.sleep_until(until, Why::CallerDeadline));
    assert!(calls.take().contains(&"start"));
}
