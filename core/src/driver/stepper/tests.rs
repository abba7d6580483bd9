//! The steps of a stepper, and its wrong uses. `tests/tests/book_driver.rs` runs whole clients.

use std::future::{pending, poll_fn};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::task::{Poll, Wake};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use super::table::CANCELLED_MAX;
use super::*;
use crate::base::{OnDrop, TransportError, Why};
use crate::driver::perform::{OVERDUE_AFTER, OpenRequest, Reroute};
use crate::driver::{Endpoint, HttpCall, Io, RequestStream, Rpc, TsoRequest};
use crate::wire::{Command, HttpRequest, Response};

type Sent = std::result::Result<Response, TransportError>;

const DEADLINE: Instant = Instant::from_millis(100);

fn start_request(stepper: &mut Stepper<Sent>, deadline: Instant) -> Ticket {
    let driver = stepper.driver();
    stepper.start(send(driver, deadline))
}

async fn send(driver: Arc<dyn Driver>, deadline: Instant) -> Sent {
    let to = Endpoint::store(1, "s1");
    let command = Command::Get(Default::default());
    let rpc = Rpc::new(&to, &command, deadline);
    Io::new(&driver, "get").send(rpc).await
}

/// A stepper whose user has polled one request, with the tickets of the call and of the action.
fn with_polled_request() -> (Stepper<Sent>, Ticket, Ticket) {
    let mut stepper = Stepper::new(7);
    let call = start_request(&mut stepper, DEADLINE);
    let (action, _) = stepper.poll_action().unwrap();
    (stepper, call, action)
}

fn response() -> Reply {
    Reply::response(Ok(Response::Get(Default::default())))
}

fn timed_out(sent: bool) -> Sent {
    let address = "s1".into();
    Err(TransportError::Deadline { address, sent })
}

#[track_caller]
fn assert_refused(result: Result<()>, cause: &str) {
    match result {
        Err(Error::InvalidArgument { message }) => assert!(message.contains(cause), "{message}"),
        other => panic!("{other:?}"),
    }
}

#[test]
fn replies_may_come_in_any_order() {
    let mut stepper = Stepper::new(7);
    let calls = [(); 2].map(|()| start_request(&mut stepper, DEADLINE));
    let actions = [(); 2].map(|()| stepper.poll_action().unwrap().0);
    assert!(stepper.poll_action().is_none() && stepper.poll_result().is_none());
    for index in [1, 0] {
        stepper.handle_reply(actions[index], response()).unwrap();
        let (call, result) = stepper.poll_result().unwrap();
        assert_eq!((call, result.is_ok()), (calls[index], true));
    }
    assert_eq!(stepper.poll_timeout(), None);
}

#[test]
fn a_request_fails_at_its_deadline_and_counts_as_sent_if_it_was_polled() {
    let (mut stepper, polled, action) = with_polled_request();
    assert_eq!(stepper.poll_timeout(), Some(DEADLINE));
    stepper.handle_timeout(Instant::from_millis(99)).unwrap();
    assert_eq!(stepper.poll_result(), None);

    let unpolled = start_request(&mut stepper, DEADLINE);
    stepper.handle_timeout(DEADLINE).unwrap();
    assert_eq!(stepper.poll_result(), Some((polled, timed_out(true))));
    assert_eq!(stepper.poll_result(), Some((unpolled, timed_out(false))));
    assert!(stepper.poll_action().is_none());
    assert_eq!(stepper.handle_reply(action, response()), Ok(()), "late");
}

#[test]
fn a_delayed_loop_keeps_the_responses_that_it_has_received() {
    let (mut stepper, _, first) = with_polled_request();
    start_request(&mut stepper, DEADLINE);
    let (second, _) = stepper.poll_action().unwrap();
    for (ms, action) in [(500, first), (501, second)] {
        stepper.handle_timeout(Instant::from_millis(ms)).unwrap();
        stepper.handle_reply(action, response()).unwrap();
    }
    for _ in 0..2 {
        assert!(stepper.poll_result().unwrap().1.is_ok());
    }
}

#[test]
fn a_second_reply_is_refused() {
    let (mut stepper, _, action) = with_polled_request();
    stepper.handle_reply(action, response()).unwrap();
    assert_refused(stepper.handle_reply(action, response()), "has one already");
    assert_refused(stepper.decline(action), "has one already");
    assert!(stepper.poll_result().unwrap().1.is_ok());
}

#[test]
fn a_reply_of_another_kind_is_refused_and_changes_nothing() {
    let (mut stepper, _, action) = with_polled_request();
    let cause = "needs `Reply::Response`, not `Reply::Woke`";
    assert_refused(stepper.handle_reply(action, Reply::Woke), cause);
    assert_eq!(stepper.poll_result(), None);
    stepper.handle_reply(action, response()).unwrap();
    assert!(stepper.poll_result().unwrap().1.is_ok());
}

#[test]
fn other_tickets_are_refused() {
    let (mut stepper, call, action) = with_polled_request();
    start_request(&mut stepper, DEADLINE);
    assert_eq!(stepper.poll_result(), None);
    let unpolled = Ticket(action.0, action.1 + 2);
    let mut other = Stepper::new(8);
    start_request(&mut other, DEADLINE);
    let foreign = other.poll_action().unwrap().0;
    for ticket in [call, unpolled, foreign, Ticket::default()] {
        assert_refused(stepper.handle_reply(ticket, response()), "`poll_action`");
    }
    assert_eq!(stepper.poll_action().unwrap().0, unpolled);
    assert_refused(stepper.cancel(action), "`start`");
}

#[test]
fn time_only_moves_forward() {
    let mut stepper = Stepper::<()>::new(7);
    stepper.handle_timeout(DEADLINE).unwrap();
    stepper.handle_timeout(DEADLINE).unwrap();
    assert_refused(stepper.handle_timeout(Instant::ZERO), "back by 100ms");
    assert_refused(stepper.handle_timeout(Instant::FAR_FUTURE), "never");
    assert_eq!(
        (stepper.now(), stepper.driver().now()),
        (DEADLINE, DEADLINE)
    );
}

#[test]
fn a_cancelled_call_has_no_result_and_its_reply_is_ignored() {
    let (mut stepper, call, action) = with_polled_request();
    stepper.cancel(call).unwrap();
    assert_refused(stepper.cancel(call), "unknown or finished");
    assert_eq!(stepper.poll_timeout(), None);
    assert_refused(stepper.handle_reply(action, Reply::Woke), "needs");
    stepper.handle_reply(action, response()).unwrap();
    assert_refused(stepper.handle_reply(action, response()), "has one already");
    assert_eq!(stepper.poll_result(), None);

    // Its request is not returned if it has not been polled.
    let call = start_request(&mut stepper, DEADLINE);
    assert_eq!(stepper.poll_timeout(), Some(Instant::ZERO));
    stepper.cancel(call).unwrap();
    assert!(stepper.poll_action().is_none());

    // The user can't know that a call has ended before polling its result.
    let call = stepper.start(async { timed_out(false) });
    assert_eq!(stepper.poll_timeout(), Some(Instant::ZERO));
    stepper.cancel(call).unwrap();
    assert_eq!(stepper.poll_result(), None);
}

#[test]
fn only_a_request_that_was_not_polled_can_be_withdrawn() {
    let (mut stepper, _, polled) = with_polled_request();
    start_request(&mut stepper, DEADLINE);
    assert_eq!(stepper.poll_result(), None);
    let driver = stepper.driver();
    assert!(!driver.withdraw(polled));
    assert!(driver.withdraw(Ticket(polled.0, polled.1 + 2)));
    assert!(stepper.poll_action().is_none());
}

#[test]
fn a_declined_request_may_have_been_sent() {
    let (mut stepper, _, action) = with_polled_request();
    stepper.decline(action).unwrap();
    let error = stepper.poll_result().unwrap().1.unwrap_err();
    assert!(error.may_have_been_sent());
}

#[test]
fn each_kind_of_action_is_returned_unchanged_and_ends_at_its_deadline() {
    let mut stepper = Stepper::new(7);
    let driver = stepper.driver();
    let performed = std::rc::Rc::new(std::cell::RefCell::new(String::new()));
    let latest = performed.clone();
    stepper.start(async move {
        let to = Endpoint::store(1, "s1");
        let via = Endpoint::store(2, "s2");
        let command = Command::Get(Default::default());
        let context = Default::default();
        let rpc = Rpc::new(&to, &command, DEADLINE);
        let rpc = rpc.with_via(&via).with_context(&context);
        let url = &Arc::<str>::from("pd1");
        let via = &Arc::from("pd2");
        let request = &TsoRequest {
            url: url.clone(),
            cluster_id: 1,
            group: None,
            deadline: DEADLINE,
        };
        let http = HttpRequest::get("/");
        let more = &RequestStream::new().1;
        let http = HttpCall {
            url,
            request: &http,
            deadline: DEADLINE,
        };
        let io = Io::new(&driver, "all");
        let mut replies = Vec::new();
        for action in [
            Action::Send(rpc),
            Action::Open(rpc),
            Action::Duplex { rpc, more },
            Action::Timestamp(request),
            Action::ForwardedTimestamp { request, via },
            Action::Http(http),
            Action::CreateSpillFile(Path::new("folder")),
        ] {
            latest.replace(format!("{action:?}"));
            replies.push(format!("{:?}", io.perform(action).await));
        }
        replies
    });
    while let Some((ticket, action)) = stepper.poll_action() {
        assert_eq!(format!("{action:?}"), *performed.borrow());
        match action {
            Action::CreateSpillFile(_) => stepper.decline(ticket).unwrap(),
            _ => stepper.handle_timeout(DEADLINE).unwrap(),
        }
    }
    let expected = [
        ("Response", "s2"),
        ("Stream", "s2"),
        ("Stream", "s2"),
        ("Timestamp", "pd1"),
        ("Timestamp", "pd2"),
        ("Http", "pd1"),
    ];
    let expected = expected.map(|(variant, address)| {
        format!("Some({variant}(Err(Deadline {{ address: {address:?}, sent: true }})))")
    });
    let replies = stepper.poll_result().unwrap().1;
    assert_eq!(replies, [&expected[..], &["None".into()]].concat());
}

#[test]
fn sleeps_are_timers_and_background_tasks_run() {
    let mut stepper = Stepper::<()>::new(7);
    Io::new(&stepper.driver(), "parent").spawn("child", async |io| {
        io.sleep_until(DEADLINE, Why::Heartbeat).await;
        io.sleep_until(Instant::ZERO, Why::Heartbeat).await;
        io.sleep_until(Instant::FAR_FUTURE, Why::Heartbeat).await;
    });
    assert!(stepper.poll_action().is_none());
    assert_eq!(stepper.poll_timeout(), Some(DEADLINE));
    stepper.handle_timeout(DEADLINE).unwrap();
    // A timer in the past is due now.
    assert_eq!(stepper.poll_timeout(), Some(DEADLINE));
    assert_eq!(stepper.poll_timeout(), None);
}

#[test]
fn a_call_that_never_waits_does_not_hold_up_the_others() {
    let (mut stepper, _, action) = with_polled_request();
    stepper.start(poll_fn(|cx| {
        cx.waker().wake_by_ref();
        Poll::Pending
    }));
    assert_eq!(stepper.poll_timeout(), Some(Instant::ZERO));
    stepper.handle_reply(action, response()).unwrap();
    assert!(stepper.poll_result().unwrap().1.is_ok());
}

#[test]
fn dropping_the_stepper_closes_its_driver_and_drops_all_tasks() {
    let mut stepper = Stepper::<()>::new(7);
    let driver = stepper.driver();
    let mut elsewhere = Box::pin(send(driver.clone(), DEADLINE));
    assert_eq!(elsewhere.as_mut().now_or_never(), None);
    assert!(stepper.poll_action().is_some());
    let first = driver.clone();
    let second = driver.clone();
    let spawns = OnDrop(move || {
        let kept = second.clone();
        first.spawn(Box::pin(async move { drop(kept) }));
    });
    stepper.start(async move {
        let _spawns = spawns;
        pending().await
    });
    drop(stepper);

    let closed = |sent| Some(Err(TransportError::Closed { sent }));
    assert_eq!(elsewhere.now_or_never(), closed(true));
    let mut later = Box::pin(send(driver.clone(), DEADLINE));
    assert_eq!(later.as_mut().now_or_never(), None);
    assert_eq!(later.now_or_never(), closed(false));
    assert_eq!(Arc::strong_count(&driver), 1);
}

#[test]
fn each_client_has_a_seed_of_its_own() {
    let seeds = |seed| {
        let driver = Stepper::<()>::new(seed).driver();
        [driver.seed(), driver.seed()]
    };
    assert_eq!(seeds(7), seeds(7));
    let all = [seeds(7), seeds(8)].concat();
    assert_eq!(std::collections::BTreeSet::from_iter(all).len(), 4);
}

/// The clock and the waker of a loop.
#[derive(Default)]
struct TestLoop {
    now_ms: AtomicU64,
    wake_ups: AtomicU64,
}

impl Wake for TestLoop {
    fn wake(self: Arc<Self>) {
        self.wake_ups.fetch_add(1, Relaxed);
    }
}

fn with_loop() -> (Stepper<Sent>, Arc<TestLoop>) {
    let test_loop = Arc::new(TestLoop::default());
    let shared = test_loop.clone();
    let clock = move || Instant::from_millis(shared.now_ms.load(Relaxed));
    (
        Stepper::with_clock(7, clock, test_loop.clone().into()),
        test_loop,
    )
}

#[test]
fn each_kind_of_work_wakes_a_waiting_loop_once() {
    let (mut stepper, test_loop) = with_loop();
    let driver = stepper.driver();
    let (sender, mut messages) = RequestStream::new();
    stepper.start(async move {
        futures_util::StreamExt::next(&mut messages).await;
        pending().await
    });
    let mut wake_ups_by = |work: &mut dyn FnMut()| {
        while stepper.poll_action().is_some() || stepper.poll_event().is_some() {}
        assert_ne!(stepper.poll_timeout(), Some(Instant::ZERO));
        test_loop.wake_ups.store(0, Relaxed);
        work();
        test_loop.wake_ups.load(Relaxed)
    };

    let mut requests = Vec::from([(); 2].map(|()| Box::pin(send(driver.clone(), DEADLINE))));
    let mut start_requests = || {
        for request in &mut requests {
            assert_eq!(request.now_or_never(), None);
        }
    };
    assert_eq!(wake_ups_by(&mut start_requests), 1);
    assert_eq!(wake_ups_by(&mut || requests.clear()), 1);
    assert_eq!(wake_ups_by(&mut || driver.spawn(Box::pin(async {}))), 1);
    assert_eq!(
        wake_ups_by(&mut || driver.reconnect(&Endpoint::pd("pd"))),
        1
    );
    let message = || Command::Get(Default::default());
    assert_eq!(wake_ups_by(&mut || sender.send(message())), 1);
    assert_eq!(wake_ups_by(&mut || _ = driver.now()), 0);
}

#[test]
fn a_call_that_starts_before_the_wait_wakes_the_loop() {
    let (mut stepper, test_loop) = with_loop();
    assert_eq!(stepper.poll_timeout(), None);
    test_loop.wake_ups.store(0, Relaxed);
    start_request(&mut stepper, DEADLINE);
    assert_eq!(test_loop.wake_ups.load(Relaxed), 1);
}

#[test]
fn clients_read_the_clock_while_timers_wait_for_the_loop() {
    let (mut stepper, test_loop) = with_loop();
    let call = start_request(&mut stepper, DEADLINE);
    test_loop.now_ms.store(DEADLINE.as_millis(), Relaxed);
    assert_eq!(stepper.driver().now(), DEADLINE);
    assert_eq!(stepper.poll_result(), None);
    stepper.handle_timeout(DEADLINE).unwrap();
    assert_eq!(stepper.poll_result(), Some((call, timed_out(false))));
}

#[test]
fn only_polled_actions_that_end_without_a_reply_are_reported() {
    let (mut stepper, _) = with_loop();
    let [cancelled_call, ..] = [(); 4].map(|()| start_request(&mut stepper, DEADLINE));
    let [cancelled, replied, expired] = [(); 3].map(|()| stepper.poll_action().unwrap().0);
    stepper.cancel(cancelled_call).unwrap();
    stepper.handle_reply(replied, response()).unwrap();
    stepper.handle_timeout(DEADLINE).unwrap();
    while stepper.poll_result().is_some() {}

    assert_eq!(stepper.poll_timeout(), Some(DEADLINE));
    assert_eq!(stepper.poll_event(), Some(StepperEvent::Ended(cancelled)));
    assert_eq!(stepper.poll_event(), Some(StepperEvent::Ended(expired)));
    assert_eq!(stepper.poll_event(), None);
    assert_eq!(stepper.poll_timeout(), None);
}

#[test]
fn a_stepper_without_a_clock_records_events_from_their_first_poll() {
    let mut stepper = Stepper::<()>::new(7);
    stepper.driver().reconnect(&Endpoint::store(1, "s1"));
    assert_eq!(stepper.poll_timeout(), None);
    assert_eq!(stepper.poll_event(), None);
    stepper.driver().reconnect(&Endpoint::store(2, "s2"));
    assert_eq!(
        stepper.poll_event(),
        Some(StepperEvent::Reconnect("s2".into()))
    );
}

#[test]
fn cancelled_actions_without_a_deadline_take_bounded_memory_and_accept_a_reply() {
    let (mut stepper, _, running) = with_polled_request();
    let mut cancel_many = || {
        [(); 4 * CANCELLED_MAX].map(|()| {
            let call = start_request(&mut stepper, Instant::FAR_FUTURE);
            let (action, _) = stepper.poll_action().unwrap();
            stepper.cancel(call).unwrap();
            action
        })
    };
    let cancelled = cancel_many();
    let growth = allocation_counter::measure(|| _ = cancel_many()).bytes_current;
    assert!(growth < 2_000, "{growth}");

    for action in cancelled {
        stepper.handle_reply(action, response()).unwrap();
    }
    stepper.handle_reply(running, response()).unwrap();
    assert!(stepper.poll_result().unwrap().1.is_ok());
}

#[test]
fn a_request_that_waits_for_its_connection_counts_as_unsent() {
    let (mut stepper, _) = with_loop();
    let driver = stepper.driver();
    let [_, waiting_call, sent_call] = [(); 3].map(|()| start_request(&mut stepper, DEADLINE));
    let [withdrawn, waiting, sent] = [(); 3].map(|()| stepper.poll_action().unwrap().0);
    for action in [withdrawn, waiting, sent] {
        stepper.handle_connecting(action);
    }

    assert!(driver.withdraw(withdrawn));
    assert!(!stepper.handle_connected(withdrawn));
    assert_eq!(stepper.poll_event(), Some(StepperEvent::Ended(withdrawn)));
    stepper.poll_result().unwrap().1.unwrap_err();

    assert!(stepper.handle_connected(sent));
    assert!(!driver.withdraw(sent));

    stepper.handle_timeout(DEADLINE).unwrap();
    assert_eq!(
        stepper.poll_result(),
        Some((waiting_call, timed_out(false)))
    );
    assert_eq!(stepper.poll_result(), Some((sent_call, timed_out(true))));
    assert!(!stepper.handle_connected(waiting));
}

#[test]
fn a_request_that_may_be_sent_never_counts_as_unsent_again() {
    let (mut stepper, call, action) = with_polled_request();
    stepper.handle_connecting(action);
    assert!(stepper.handle_connected(action));

    stepper.handle_connecting(action);
    assert!(!stepper.driver().withdraw(action));
    stepper.handle_timeout(DEADLINE).unwrap();
    assert_eq!(stepper.poll_result(), Some((call, timed_out(true))));
}

#[test]
fn the_driver_claims_spaced_timestamps_only_after_they_are_declared() {
    let mut stepper = Stepper::<()>::new(7);
    assert!(!stepper.driver().spaces_timestamps());
    stepper.set_spaces_timestamps(true);
    assert!(stepper.driver().spaces_timestamps());
}

/// A sender that finds a better route as soon as it searches.
struct BetterRoute;

impl Reroute for BetterRoute {
    fn overdue_at(&self) -> Instant {
        Instant::ZERO + OVERDUE_AFTER
    }

    fn search<'a>(
        &'a self,
        _: &'a Io<'_>,
        _: OpenRequest,
        _: Option<&Command>,
    ) -> BoxFuture<'a, Arc<str>> {
        async { "s1".into() }.boxed()
    }

    fn keep_open(&self, _: OpenRequest) -> bool {
        true
    }
}

#[test]
fn a_request_leaves_a_silent_address_at_once_and_a_hanging_store_when_it_is_overdue() {
    for (is_connecting, expected) in [(true, Instant::ZERO), (false, BetterRoute.overdue_at())] {
        let mut stepper = Stepper::with_clock(7, || Instant::ZERO, Waker::noop().clone());
        let driver = stepper.driver();
        stepper.start(async move {
            let to = Endpoint::store(1, "s1");
            let command = Command::Get(Default::default());
            let action = Action::Send(Rpc::new(&to, &command, Instant::FAR_FUTURE));
            let io = Io::new(&driver, "get");
            io.perform(action).rerouted_by(Some(&BetterRoute)).await
        });
        let (action, _) = stepper.poll_action().unwrap();
        if is_connecting {
            stepper.handle_connecting(action);
        }

        let error = loop {
            if let Some((_, Some(Reply::Response(result)))) = stepper.poll_result() {
                break result.unwrap_err();
            }
            let timeout = stepper.poll_timeout().unwrap();
            stepper.handle_timeout(timeout).unwrap();
        };
        assert_eq!(stepper.now(), expected);
        assert_eq!(error.may_have_been_sent(), !is_connecting);
    }
}
