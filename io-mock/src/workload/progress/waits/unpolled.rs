//! Calls that have begun and are not polled, and the time in which other calls must end beside
//! them.

use std::pin::Pin;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::{BoxFuture, MaybeDone, join_all, maybe_done};
use futures_util::stream::FuturesUnordered;
use tikv_core::driver::Instant;

use crate::check::{CheckResult, Violation};
use crate::sim::unpolled::draw_polls;
use crate::sim::{Sim, SimRng};
use crate::workload::progress::transaction_time;

/// "A future that is kept but not polled delays no other call by more than a second."
pub(super) const BLOCKED_MAX: Duration = Duration::from_secs(1);
/// The time of a call by itself, in short transactions.
const TRANSACTIONS_OF_CALL: u32 = 4;
/// The time in which all calls end once they are polled again.
const RESUMED_MAX: Duration = Duration::from_secs(60);

/// A call that judges its own result.
pub(super) type JudgedCall = BoxFuture<'static, CheckResult>;

pub(super) struct UnpolledCalls {
    sim: Sim,
    calls: Vec<MaybeDone<JudgedCall>>,
    /// The time of their last poll.
    pub(super) left_at: Instant,
}

impl UnpolledCalls {
    /// Polls each call until one of its awaits, or all until some have ended, as `buffered` does.
    pub(super) async fn start(sim: &Sim, rng: &mut SimRng, calls: Vec<JudgedCall>) -> Self {
        let mut calls = Vec::from_iter(calls.into_iter().map(maybe_done));
        let count = calls.len() as u64;
        let (stop_together, longest) = (rng.bool(), transaction_time(sim) * 4);
        let mut polled = FuturesUnordered::new();
        for call in &mut calls {
            let polls = if stop_together {
                u64::MAX
            } else {
                draw_polls(rng)
            };
            polled.push(sim.cancel_after(polls, call));
        }
        let ends = if stop_together {
            rng.log_uniform(1..=count.max(1))
        } else {
            count
        };
        let time = longest / rng.log_uniform(1..=64) as u32;
        sim.within(time, polled.by_ref().take(ends as usize).count())
            .await;
        drop(polled);
        sim.log(|| format!("{count} calls are no longer polled"));
        UnpolledCalls {
            sim: sim.clone(),
            calls,
            left_at: sim.now(),
        }
    }

    /// The time that their requests may take, if each call waits for all the others.
    pub(super) fn work(&self) -> Duration {
        transaction_time(&self.sim) * self.calls.len() as u32
    }

    /// The time in which a call that begins now must end.
    pub(super) fn limit(&self) -> Duration {
        let work_left = (self.left_at + self.work()).since(self.sim.now());
        BLOCKED_MAX + work_left + transaction_time(&self.sim) * TRANSACTIONS_OF_CALL
    }

    /// Awaits another call, which must end within the [limit](Self::limit).
    pub(super) fn beside<T, C: Future<Output = Result<T, Violation>>>(
        &self,
        name: String,
        call: C,
    ) -> impl Future<Output = Result<T, Violation>> + use<T, C> {
        let (sim, limit, count) = (self.sim.clone(), self.limit(), self.calls.len());
        async move {
            sim.log(|| format!("{name} begins"));
            sim.within(limit, call).await.unwrap_or_else(|| {
                let detail = format!("{name} takes more than {limit:?} beside {count} such calls");
                Err(Violation::new(
                    "delayed by a call that is not polled",
                    detail,
                ))
            })
        }
    }

    /// Polls the calls to their ends after a while, or never again.
    pub(super) async fn end(mut self, rng: &mut SimRng) -> CheckResult {
        let sim = &self.sim;
        if rng.below(3) > 0 {
            let time = Duration::from_millis(rng.log_uniform(1..=20_000));
            sim.stay_away(time).await;
            let resumed = sim.within(RESUMED_MAX, join_all(&mut self.calls));
            if resumed.await.is_none() {
                let detail = format!("calls go on {RESUMED_MAX:?} after their pause");
                return Err(Violation::new("paused call does not end", detail));
            }
        }
        for call in &mut self.calls {
            Pin::new(call).take_output().transpose()?;
        }
        sim.keep(Box::new(self.calls));
        Ok(())
    }
}
