//! The queues of a client's keys, and the wait for a turn. `queue` makes the decisions.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::task::{Poll, Waker};
use std::time::Duration;

use futures_util::future::select;

use super::queue::{Claim, HOLD_MIN, Position, TurnQueue};
use crate::base::{Error, Instant, Key, Mutex, Result, Why, earliest};
use crate::driver::Io;
use crate::task::{sleep, until};
use crate::txn::buffer::MemBuffer;

/// The time for which a call waits for its lock before more calls follow it into TiKV's queue.
const FOLLOW_INTERVAL: Duration = Duration::from_millis(50);

/// The queues of one client. A key has one only while a call has its turn.
#[derive(Default)]
pub(crate) struct KeyTurns(Mutex<Table>);

#[derive(Default)]
struct Table {
    last_id: u64,
    queues: BTreeMap<Key, TurnQueue>,
}

impl KeyTurns {
    /// The key whose turn a commit of this buffer needs: its only key, or the first with a queue.
    pub(crate) fn key_for(&self, buffer: &MemBuffer) -> Option<Key> {
        let mut entries = buffer.iter_with_flags(..);
        if buffer.len() <= 1 {
            return entries.next().map(|entry| entry.to_key());
        }
        let queues = &self.0.lock().queues;
        if queues.len() < buffer.len() {
            let is_touched = |key: &&Key| buffer.flags(key).is_some();
            return queues.keys().find(is_touched).cloned();
        }
        entries
            .map(|entry| entry.to_key())
            .find(|key| queues.contains_key(key))
    }

    /// Joins the queue of `key`. Also returns whether the call has the turn already.
    pub(crate) fn enter<'a>(
        &'a self,
        io: &'a Io<'a>,
        key: Key,
        claim: Claim,
    ) -> (KeyTurn<'a>, bool) {
        let (now, mut woken) = (io.now(), Vec::new());
        let mut table = self.0.lock();
        table.last_id += 1;
        let id = table.last_id;
        let queue = table.queues.entry(key.clone()).or_default();
        queue.enter(id, claim, now, &mut woken);
        let has_turn = queue.position(id, &claim, Waker::noop()) == Position::InTurn;
        drop(table);
        woken.into_iter().for_each(Waker::wake);
        let turn = KeyTurn {
            turns: self,
            io,
            key,
            id,
            claim,
            has_succeeded: false,
        };
        (turn, has_turn)
    }
}

/// A position in the queue of a key. Dropping it leaves the queue.
pub(crate) struct KeyTurn<'a> {
    turns: &'a KeyTurns,
    io: &'a Io<'a>,
    pub(crate) key: Key,
    id: u64,
    pub(crate) claim: Claim,
    /// Whether the turn has served its purpose: a commit, or the lock of a pessimistic call.
    pub(crate) has_succeeded: bool,
}

impl KeyTurn<'_> {
    /// Waits for the turn. The call is [released](Position::Released) without it if another call's
    /// turn exceeds its limit, or blocks this one for much longer than its `lock_timeout`.
    ///
    /// # Errors
    ///
    /// The deadline has passed, or the driver was closed.
    pub(crate) async fn wait(
        &self,
        deadline: Option<Instant>,
        lock_timeout: Option<Duration>,
    ) -> Result<Position> {
        let entered = self.io.now();
        loop {
            // The waiters check the limit, since the call in turn may not be polled any more.
            let now = self.io.now();
            let current = self.with_queue(|queue, woken| {
                queue.expire(now, woken);
                queue.limit().map(|limit| (queue.began.max(entered), limit))
            });
            let (blocked_since, limit) = current.flatten().unzip();
            if blocked_since
                .zip(lock_timeout)
                .is_some_and(|(since, timeout)| now >= since + timeout + HOLD_MIN)
            {
                return Ok(Position::Released);
            }
            // The next turn may have an earlier limit.
            let check = earliest(limit.filter(|at| now < *at), Some(now + HOLD_MIN));
            // With a constant interval, the timers of a long queue would be quadratic.
            let end = earliest(check.max(Some(now + now.since(entered) / 8)), deadline);
            let ended = poll_fn(|cx| {
                match self.with_queue(|queue, _| queue.position(self.id, &self.claim, cx.waker())) {
                    Some(Position::Waiting) => Poll::Pending,
                    position => Poll::Ready(position.unwrap_or(Position::Released)),
                }
            });
            match until(self.io, end, Why::Turn, ended).await {
                Err(Error::DeadlineExceeded(_)) if end != deadline => {}
                ended => return ended,
            }
        }
    }

    /// Keeps the turn for up to `hold` from now. Returns `false` if the call does not have it.
    pub(crate) fn renew(&self, hold: Duration) -> bool {
        let limit = self.io.now() + hold;
        self.with_queue(|queue, _| queue.renew(self.id, limit)) == Some(true)
    }

    /// Keeps the turn while `locked` waits for the key's lock. The calls behind this one need that
    /// lock too, so they lose nothing by waiting.
    pub(crate) async fn keep_until<T>(&self, locked: impl Future<Output = Result<T>>) -> Result<T> {
        let keep = async {
            let began = self.io.now();
            loop {
                self.renew(self.claim.hold);
                let interval =
                    (self.io.now().since(began) / 4).clamp(FOLLOW_INTERVAL, HOLD_MIN / 2);
                sleep(self.io, interval, Why::Turn).await?;
                let now = self.io.now();
                self.with_queue(|queue, woken| queue.add_followers(self.id, now, woken));
            }
        };
        select(pin!(locked), pin!(keep)).await.factor_first().0
    }

    /// Ends the turn as if it had exceeded its limit.
    pub(crate) fn expire(self) {
        let now = self.io.now();
        self.with_queue(|queue, woken| {
            queue.renew(self.id, now);
            queue.expire(now, woken);
        });
    }

    /// Leaves the cause of this call's timeout to the others, or returns theirs if it has none.
    pub(crate) fn share_cause(&self, own: Option<Error>) -> Option<Error> {
        let shared = self.with_queue(|queue, _| {
            queue.cause = own.clone().or(queue.cause.take());
            queue.cause.clone()
        });
        own.or(shared.flatten())
    }

    /// Whether no other call of the client is writing the key.
    pub(crate) fn is_alone(&self) -> bool {
        self.with_queue(|queue, _| queue.has_one_call()) == Some(true)
    }

    /// Whether the last lock of the key has found the commit of another client.
    pub(crate) fn has_other_writers(&self) -> bool {
        self.with_queue(|queue, _| queue.has_other_writers) == Some(true)
    }

    /// Does nothing for a follower, whose lock also finds the commits of its own client.
    pub(crate) fn set_other_writers(&self, has_any: bool) {
        self.with_queue(|queue, _| {
            if queue.position(self.id, &self.claim, Waker::noop()) != Position::Following {
                queue.has_other_writers = has_any;
            }
        });
    }

    /// Uses the key's queue if it has one, and then wakes the calls whose wait has ended.
    fn with_queue<T>(
        &self,
        change: impl FnOnce(&mut TurnQueue, &mut Vec<Waker>) -> T,
    ) -> Option<T> {
        let (mut table, mut woken) = (self.turns.0.lock(), Vec::new());
        let queue = table.queues.get_mut(&self.key)?;
        let output = change(queue, &mut woken);
        if queue.is_empty() {
            table.queues.remove(&self.key);
        }
        drop(table);
        woken.into_iter().for_each(Waker::wake);
        Some(output)
    }
}

impl Drop for KeyTurn<'_> {
    fn drop(&mut self) {
        let (now, has_succeeded) = (self.io.now(), self.has_succeeded);
        self.with_queue(|queue, woken| {
            queue.leave(self.id, &self.claim, has_succeeded, now, woken)
        });
    }
}
