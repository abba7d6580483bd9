//! Steps the core in virtual time, with the replies of a [`SharedServer`].
//!
//! Everything happens in one order, given by the input: a reply arrives after as many milliseconds
//! as the script says, and timers fire on time. An application that has not ended when nothing can
//! happen any more hangs, which is a panic here.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tikv_core::Runtime;
use tikv_core::batch_commands::frame::Answer;
use tikv_core::driver::{Action, Driver, Instant, Payload, Received, Reply, Stepper, Ticket};
use tikv_core::wire::Response;

use crate::faulty_feed;
use crate::faulty_server::SharedServer;

/// The number of actions and timers in one run. A run that ends takes a small part of it: every
/// wait of the protocol has a budget.
const STEPS_MAX: u64 = 300_000;
/// The panic names the actions of so many last steps.
const STEPS_SHOWN: u64 = 60;

/// A stepper, its servers, and the replies that are on their way.
pub struct World {
    stepper: Stepper<()>,
    server: SharedServer,
    /// By their time of arrival, and then by the step that has sent their request.
    replies: BTreeMap<(Instant, u64), (Ticket, Reply)>,
    steps: u64,
    last_actions: Vec<String>,
}

impl World {
    /// Creates a world with these servers.
    pub fn new(server: SharedServer) -> Self {
        World {
            stepper: Stepper::new(7),
            server,
            replies: BTreeMap::new(),
            steps: 0,
            last_actions: Vec::new(),
        }
    }

    /// The driver of a client in this world.
    pub fn driver(&self) -> Arc<dyn Driver> {
        self.stepper.driver()
    }

    /// Runs an application to its end.
    ///
    /// # Panics
    ///
    /// If it never ends.
    pub fn run(mut self, application: impl Future<Output = ()> + 'static) {
        self.stepper.start(application);
        while self.stepper.poll_result().is_none() {
            self.steps += 1;
            assert!(
                self.steps <= STEPS_MAX,
                "it goes on for ever, at {:?} with {}",
                self.stepper.now(),
                self.last_actions.join(", ")
            );
            if !self.perform_next_action() {
                self.advance();
            }
        }
    }

    /// Lets the servers handle an action, and sends their reply on its way. Returns `false` if
    /// there is none.
    fn perform_next_action(&mut self) -> bool {
        let (now, runtime) = (self.stepper.now(), Runtime::new(self.driver()));
        let Some((ticket, action)) = self.stepper.poll_action() else {
            return false;
        };
        if self.steps + STEPS_SHOWN > STEPS_MAX {
            self.last_actions.push(match action {
                Action::Send(rpc) => format!("{} to {}", rpc.command.label(), rpc.to),
                other => format!("{other:?}"),
            });
        }
        let reply = match action {
            Action::Send(rpc) => {
                let response = self.server.lock().respond(now, rpc);
                Reply::Response(response.map(|response| received(response, now)))
            }
            Action::Timestamp(request) => {
                Reply::Timestamp(self.server.lock().timestamp(now, request))
            }
            Action::Duplex { rpc, more } => {
                Reply::Stream(faulty_feed::open(&self.server, runtime, rpc, more))
            }
            _ => {
                self.stepper.decline(ticket).expect("it has no reply yet");
                return true;
            }
        };
        let arrival = self.server.lock().arrival(now);
        self.replies.insert((arrival, self.steps), (ticket, reply));
        true
    }

    /// Advances the time to the next timer or reply, and delivers that reply.
    fn advance(&mut self) {
        let arrival = self.replies.first_key_value().map(|(key, _)| key.0);
        let next = self.stepper.poll_timeout().into_iter().chain(arrival).min();
        let next = next.expect("the application waits, and nothing will ever happen");
        self.stepper.handle_timeout(next).expect("it is not past");
        if arrival == Some(next)
            && let Some((_, (ticket, reply))) = self.replies.pop_first()
        {
            let handled = self.stepper.handle_reply(ticket, reply);
            handled.expect("each action has one reply, of its kind");
        }
    }
}

/// Encodes what a BatchCommands stream would carry, so that the client's own decoders run.
fn received(response: Response, sent_at: Instant) -> Received {
    let Some(arm) = response.batch_arm() else {
        return response.into();
    };
    let answer = Answer {
        arm,
        body: response.encode(),
        sent_at,
        slow_score: None,
    };
    Received::new(Payload::Encoded(answer), Duration::ZERO)
}
