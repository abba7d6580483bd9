//! Lets programs make their calls in the order of a schedule.
//!
//! A call has one slot, and a second one if it is dropped or slow. Each entry of the schedule opens
//! the next slot of one program. That program then makes its call, unless it is still blocked in an
//! earlier one. A program that begins again repeats the calls of its open slots at once. So a
//! schedule means the same on both crates, although they block and fail in different calls.
//!
//! Only one call begins at a time. The next one begins when all have returned or are blocked.

use std::cell::{Cell, RefCell};
use std::fmt::Write;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use crate::program::name;

/// A paused clock jumps to the next timer while a message is in a socket. With a timer in this
/// interval, that is the latency of each message.
pub const TICK: Duration = Duration::from_millis(1);
/// The time for the background work of a call, such as the commit of secondary keys.
const AFTER_RETURN: Duration = Duration::from_millis(8);
/// A call counts as blocked after this time. TiKV wakes a second waiter after 20 ms.
const BLOCKED: Duration = Duration::from_millis(36);
/// The longest first backoff at a lock.
const FIRST_BACKOFF: Duration = Duration::from_millis(100);
/// Programs that have not ended by then hang. Locks that `tikv-client` leaves expire after 20 s.
const RUN_LIMIT: Duration = Duration::from_secs(60);

/// The way in which a call waits.
#[derive(Clone, Copy, PartialEq)]
pub enum Wait {
    /// TiKV responds as soon as the lock is released.
    InServer,
    /// The client finds that out after a backoff, which doubles.
    WithBackoff,
}

#[derive(Default)]
struct Progress {
    open_slots: Cell<usize>,
    /// The slot in which the program wants to go on.
    wanted_slot: Cell<Option<usize>>,
    may_go_on: Notify,
    /// The start of the call in flight.
    call: Cell<Option<(Instant, Wait)>>,
    /// The time until which that call may return by itself.
    blocked_at: Cell<Option<Instant>>,
    /// The number of the event at which the program first began.
    began: Cell<Option<u32>>,
    has_ended: Cell<bool>,
}

pub struct Scheduler {
    programs: Vec<Progress>,
    start: Instant,
    /// No call begins before this time.
    busy_until: Cell<Instant>,
    events: Cell<u32>,
    pub has_waited: Cell<bool>,
    pub log: RefCell<String>,
}

impl Scheduler {
    pub fn new(programs: usize) -> Self {
        Scheduler {
            programs: (0..programs).map(|_| Progress::default()).collect(),
            start: Instant::now(),
            busy_until: Instant::now().into(),
            events: Cell::default(),
            has_waited: Cell::default(),
            log: RefCell::default(),
        }
    }

    /// Returns when all programs have ended, or hang.
    pub async fn run(&self, schedule: &[usize]) {
        self.wait_for_calls().await;
        for &index in schedule {
            let progress = &self.programs[index];
            progress.open_slots.update(|slots| slots + 1);
            if progress.began.get().is_none() {
                progress.began.set(Some(self.next_event()));
            }
            self.run_open_slots().await;
        }
        let is_over = || self.programs.iter().all(|it| it.has_ended.get());
        while !is_over() && self.start.elapsed() < RUN_LIMIT {
            self.wait_for_calls().await;
            self.run_open_slots().await;
        }
    }

    /// The oldest program goes first, as TiKV gives a lock to the oldest waiter.
    async fn run_open_slots(&self) {
        while self.start.elapsed() < RUN_LIMIT {
            let is_open = |it: &&Progress| {
                let wanted = it.wanted_slot.get();
                wanted.is_some_and(|slot| slot < it.open_slots.get())
            };
            let ready = self.programs.iter().filter(is_open);
            let Some(next) = ready.min_by_key(|it| it.began.get()) else {
                return;
            };
            next.wanted_slot.set(None);
            next.may_go_on.notify_one();
            self.wait_for_calls().await;
        }
    }

    async fn wait_for_calls(&self) {
        loop {
            sleep(TICK).await;
            let blocked_at = self.programs.iter().filter_map(|it| it.blocked_at.get());
            if blocked_at.fold(self.busy_until.get(), Instant::max) <= Instant::now() {
                break;
            }
        }
        let is_blocked = self.programs.iter().any(|it| it.call.get().is_some());
        self.has_waited.update(|before| before || is_blocked);
    }

    pub fn is_open(&self, index: usize, slot: usize) -> bool {
        slot < self.programs[index].open_slots.get()
    }

    /// Waits until it is the turn of a program, in this slot or a later one.
    pub async fn turn(&self, index: usize, slot: usize) {
        let progress = &self.programs[index];
        progress.wanted_slot.set(Some(slot));
        progress.may_go_on.notified().await;
    }

    pub fn on_call(&self, index: usize, wait: Wait) {
        let (progress, now) = (&self.programs[index], Instant::now());
        progress.call.set(Some((now, wait)));
        progress.blocked_at.set(Some(now + BLOCKED));
    }

    /// Notes that a call has returned, or was dropped.
    pub fn on_return(&self, index: usize, text: std::fmt::Arguments<'_>) {
        let progress = &self.programs[index];
        progress.call.set(None);
        progress.blocked_at.set(None);
        progress.wanted_slot.set(None);
        let time = self.start.elapsed().as_millis();
        writeln!(self.log.borrow_mut(), "{time:5} ms {} {text}", name(index)).unwrap();
    }

    /// Gives the blocked calls the time to notice that locks may have been released.
    pub fn on_release(&self) {
        let now = Instant::now();
        self.pause_until(now + AFTER_RETURN);
        for progress in &self.programs {
            let backoff = match progress.call.get() {
                Some((_, Wait::InServer)) => Duration::ZERO,
                Some((began, Wait::WithBackoff)) => FIRST_BACKOFF + 2 * (now - began),
                None => continue,
            };
            progress.blocked_at.set(Some(now + backoff + BLOCKED));
        }
    }

    /// Lets no call begin until a slow request has arrived, and its call has gone on.
    pub fn wait_for_request(&self, arrival: Instant) {
        self.pause_until(arrival + BLOCKED);
    }

    fn pause_until(&self, time: Instant) {
        self.busy_until.update(|until| until.max(time));
    }

    pub fn on_end(&self, index: usize) {
        self.programs[index].has_ended.set(true);
    }

    /// Returns a number that is above all earlier ones.
    pub fn next_event(&self) -> u32 {
        self.events.replace(self.events.get() + 1)
    }
}
