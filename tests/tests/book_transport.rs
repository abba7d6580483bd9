//! The book's event loop on a thread, and the mistakes in it that the conformance suite must find.
//! Its transport calls the simulated cluster as a function.

use std::collections::HashSet;
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Mutex};
use std::task::{Wake, Waker};
use std::thread;

use tikv_core::driver::{Action, Instant, Reply, Stepper, StepperEvent, Ticket};
use tikv_core::{ProtocolConfig, Result, TransactionClient};
use tikv_mock::cluster::{self, ClusterState};
use tikv_mock::request::{handle_pd_request, handle_store_request, to_transport_error};
use tikv_tests::conformance;

/// The time of the cluster's clock.
const NOW_MS: u64 = 1_700_000_000_000;

// ANCHOR: loop
const ACTIONS_PER_TURN: usize = 16;

/// The messages of other threads to the loop.
enum Input {
    Reply(Ticket, Reply),
    Decline(Ticket),
    WakeUp,
    Stop,
}

struct WakeLoop(Sender<Input>);

impl Wake for WakeLoop {
    fn wake(self: Arc<Self>) {
        let _ = self.0.send(Input::WakeUp); // The loop may have stopped.
    }
}

fn run_loop(
    mut stepper: Stepper<()>,
    clock: impl Fn() -> Instant,
    inputs: Receiver<Input>,
    mut transport: Transport,
) -> Result<()> {
    loop {
        // Other threads can keep adding actions, which must not delay replies and timers.
        for _ in 0..ACTIONS_PER_TURN {
            let Some((ticket, action)) = stepper.poll_action() else {
                break;
            };
            transport.start(ticket, action);
        }
        while let Some(event) = stepper.poll_event() {
            transport.handle_event(event);
        }

        let first = match stepper.poll_timeout() {
            Some(timeout) => inputs.recv_timeout(timeout.since(clock())).ok(),
            None => inputs.recv().ok(),
        };
        stepper.handle_timeout(clock())?;
        for input in first.into_iter().chain(inputs.try_iter()) {
            match input {
                Input::Reply(ticket, reply) => stepper.handle_reply(ticket, reply)?,
                Input::Decline(ticket) => stepper.decline(ticket)?,
                Input::WakeUp => {}
                Input::Stop => return Ok(()),
            }
        }
    }
}
// ANCHOR_END: loop

#[derive(Clone, Copy, PartialEq)]
enum LoopMistake {
    NoClock,
    NoWaker,
    IgnoresEvents,
}

struct Transport {
    cluster: ClusterState,
    inputs: Sender<Input>,
    /// As with PD, a watch without changes gets no reply.
    watches: Arc<Mutex<HashSet<Ticket>>>,
    mistake: Option<LoopMistake>,
}

impl Transport {
    fn start(&mut self, ticket: Ticket, action: Action<'_>) {
        let cluster = &mut self.cluster;
        let input = match action {
            Action::Send(rpc) => {
                let result = match rpc.to.store_id() {
                    Some(store) => handle_store_request(cluster, NOW_MS, store, rpc.to_command()),
                    None => handle_pd_request(cluster, NOW_MS, 0, rpc.to_command()),
                };
                let result = result.map_err(|error| to_transport_error(rpc.to.address(), error));
                Input::Reply(ticket, Reply::response(result))
            }
            Action::Timestamp(_) => {
                let timestamp = cluster.pd_mut().next_tso(NOW_MS).into();
                Input::Reply(ticket, Reply::Timestamp(Ok(timestamp)))
            }
            Action::Open(_) => {
                self.watches.lock().unwrap().insert(ticket);
                return;
            }
            _ => Input::Decline(ticket),
        };
        self.inputs.send(input).unwrap();
    }

    fn handle_event(&mut self, event: StepperEvent) {
        if let StepperEvent::Ended(ticket) = event
            && self.mistake != Some(LoopMistake::IgnoresEvents)
        {
            self.watches.lock().unwrap().remove(&ticket);
        }
    }
}

struct StopOnDrop(Sender<Input>);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        let _ = self.0.send(Input::Stop);
    }
}

fn check_loop(mistake: Option<LoopMistake>) {
    let cluster = ClusterState::new(cluster::Config::default(), NOW_MS);
    let pd = cluster.pd().members()[0].client_urls.clone();
    let (sender, inputs) = mpsc::channel();
    let _stop = StopOnDrop(sender.clone());
    let watches = Arc::<Mutex<HashSet<Ticket>>>::default();
    let transport = Transport {
        cluster,
        inputs: sender.clone(),
        watches: watches.clone(),
        mistake,
    };

    let (connected, client) = mpsc::channel();
    thread::spawn(move || {
        let started = std::time::Instant::now();
        let clock = move || Instant::ZERO + started.elapsed();
        let stepper = match mistake {
            Some(LoopMistake::NoClock) => Stepper::new(7),
            Some(LoopMistake::NoWaker) => Stepper::with_clock(7, clock, Waker::noop().clone()),
            _ => Stepper::with_clock(7, clock, Arc::new(WakeLoop(sender)).into()),
        };
        // Inside the loop, so that a faulty loop connects too.
        let connect =
            TransactionClient::connect_on(stepper.driver(), pd, ProtocolConfig::default());
        stepper.driver().spawn(Box::pin(
            async move { connected.send(connect.await).unwrap() },
        ));
        run_loop(stepper, clock, inputs, transport).unwrap();
    });

    let client = client.recv().unwrap().unwrap();
    conformance::wake_ups(&client).unwrap();
    let open_calls = || watches.lock().unwrap().len();
    pollster::block_on(conformance::cancellation(&client, open_calls)).unwrap();
}

#[test]
fn the_loop_of_the_book_serves_other_threads_and_closes_cancelled_watches() {
    check_loop(None);
}

#[test]
#[should_panic = "the clock stops"]
fn a_loop_without_a_clock_fails_the_suite() {
    check_loop(Some(LoopMistake::NoClock));
}

#[test]
#[should_panic = "do not wake the driver"]
fn a_loop_without_a_waker_fails_the_suite() {
    check_loop(Some(LoopMistake::NoWaker));
}

#[test]
#[should_panic = "cancelled watches stay open"]
fn a_loop_that_ignores_events_fails_the_suite() {
    check_loop(Some(LoopMistake::IgnoresEvents));
}
