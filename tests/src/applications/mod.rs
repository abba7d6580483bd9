//! Small applications with a typical bug, each with its correct twin. They measure how well
//! `simulate` tests its user's code.
//!
//! One function is both twins: `has_bug` selects between them. Memory outside of a process, such as
//! a `Cell`, stands for another system, such as a mail server.

mod feeds;
mod ids;
mod locks;
mod migrations;
mod outboxes;
mod outcomes;
mod queues;
mod reads;
mod support;

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use futures_util::future::LocalBoxFuture;
use tikv_mock::check::CheckResult;
use tikv_mock::{Sim, Simulation};

/// An application with and without its bug.
pub(crate) struct Application {
    pub(crate) name: &'static str,
    run: fn(&Sim, bool) -> LocalBoxFuture<'_, CheckResult>,
}

impl Application {
    /// Returns the percentage of the runs in which the bug breaks the application's invariant.
    ///
    /// # Panics
    ///
    /// A run fails for another reason.
    pub(crate) fn percent_found(&self, runs: u64) -> f64 {
        // `TIKV_SIM_RUNS` may replace `runs`.
        let all = AtomicU64::new(0);
        let found = AtomicU64::new(0);
        let simulation = Simulation::new(self.name).runs(runs);
        simulation.run_with_error(async |sim| {
            all.fetch_add(1, Relaxed);
            match (self.run)(&sim, true).await {
                Err(violation) if violation.rule == support::BROKEN_INVARIANT => {
                    found.fetch_add(1, Relaxed);
                    Ok(())
                }
                other => other,
            }
        });
        100.0 * found.into_inner() as f64 / all.into_inner() as f64
    }

    /// Runs the correct twin, and panics if a run fails.
    pub(crate) fn assert_twin_passes(&self, runs: u64) {
        let simulation = Simulation::new(self.name).runs(runs);
        simulation.run_with_error(async |sim| (self.run)(&sim, false).await);
    }
}

macro_rules! applications {
    ($( $module:ident::$name:ident, )*) => {
        &[$( Application {
            name: stringify!($name),
            run: |sim, has_bug| Box::pin($module::$name(sim, has_bug)),
        }, )*]
    };
}

/// The catalogue.
pub(crate) const ALL: &[Application] = applications![
    reads::write_skew,
    reads::check_then_act,
    reads::pages_from_several_snapshots,
    reads::stale_read_before_a_write,
    reads::long_read_without_a_barrier,
    outcomes::blind_retry,
    outcomes::cancelled_commit_assumed_absent,
    outcomes::undetermined_assumed_committed,
    outcomes::read_instead_of_settle,
    outcomes::raw_batch_assumed_atomic,
    outboxes::side_effect_in_transact,
    outboxes::event_published_without_an_outbox,
    outboxes::crash_between_two_commits,
    queues::job_removed_before_it_is_done,
    queues::job_done_and_removed_separately,
    queues::cursor_by_start_timestamp,
    feeds::checkpoint_saved_early,
    feeds::checkpoint_saved_late,
    feeds::cache_loaded_before_the_feed,
    locks::lease_without_fencing,
    locks::lock_released_by_a_former_owner,
    locks::pessimistic_lock_assumed_held,
    ids::block_used_before_it_is_reserved,
    ids::swap_confirmed_by_its_value,
    migrations::version_saved_first,
    migrations::progress_kept_in_memory,
    migrations::backfill_overwrites_a_write,
];
