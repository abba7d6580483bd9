//! Prints the events of a change feed, which the library only logs.

use std::time::Duration;

use tikv::driver::{
    Action, Driver, Endpoint, Event, Instant, Responder, Task, Ticket, TokioDriver,
};

// Events come from the client's tasks, which must not block.
use crate::background::warn;
use crate::failure::{AT_TARGET, with_hint};

/// A driver that prints a warning when a server is lost, or a feed is behind or splits a region.
/// Its text begins each warning about a server.
pub(crate) struct WarningDriver(pub(crate) TokioDriver, pub(crate) &'static str);

impl Driver for WarningDriver {
    fn start(&self, action: Action<'_>, reply: Responder) -> Ticket {
        self.0.start(action, reply)
    }

    fn cancel(&self, ticket: Ticket) {
        self.0.cancel(ticket);
    }

    fn withdraw(&self, ticket: Ticket) -> bool {
        self.0.withdraw(ticket)
    }

    fn spawn(&self, task: Task) {
        self.0.spawn(task);
    }

    fn now(&self) -> Instant {
        self.0.now()
    }

    fn seed(&self) -> u64 {
        self.0.seed()
    }

    fn spaces_timestamps(&self) -> bool {
        self.0.spaces_timestamps()
    }

    fn reconnect(&self, store: &Endpoint) {
        self.0.reconnect(store);
    }

    fn report(&self, event: &Event) {
        match event {
            Event::FeedBlocked {
                region,
                lock,
                waited,
            } => {
                let waited = humantime::format_duration(Duration::from_secs(waited.as_secs()));
                let cause = match lock {
                    Some((key, start_ts)) => format!("transaction {start_ts} has locked {key:?}"),
                    None => format!(
                        "region {region} waits for a lock that is gone; transfer its leader"
                    ),
                };
                warn(format_args!("no progress for {waited}: {cause}"));
            }
            Event::FeedBehind {
                lag, cause, advice, ..
            } => {
                let lag = humantime::format_duration(Duration::from_secs(lag.as_secs()));
                let advice = match *cause {
                    "backlog" | "disk" => &format!("{advice} (`--spill-dir`, `--spill-max-bytes`)"),
                    "consumer" => "the output or the mirror's target takes the changes too slowly",
                    _ => advice,
                };
                warn(format_args!("{lag} behind: {advice}"));
            }
            Event::FeedSplitForLock { region } => warn(format_args!(
                "split region {region}, since its store tracked a lock that is gone (`--no-split`)"
            )),
            Event::FeedSplitRegion { region } => warn(format_args!(
                "split region {region} at `r` and `s`, since writes of keys that begin with `r` \
                 kept interrupting the feed (`--no-split`)"
            )),
            Event::StoreUnreachable { cause, .. } | Event::PdUnavailable { cause } => warn(
                format_args!("{}{}", self.1, with_hint(cause, self.1 == AT_TARGET)),
            ),
            _ => {}
        }
    }
}
