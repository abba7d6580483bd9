//! Searches: checks that need hundreds of simulated runs, and so an optimized build.
//!
//! `sim --search all` runs each in full. The tests at the end of each file run a short sample of
//! the same code. A search fails by panicking.
//!
//! The public modules also have helpers for the tests of the same subject in `tests/client`.

mod applications;
mod budgets;
pub mod calm;
pub mod contention;
mod every_call;
mod faults;
pub mod lock_waits;
mod mistakes;
mod model;
mod modes;
pub mod outages;
mod random_calls;
mod registers;
mod replicas_agree;
mod shrinking;
mod stop_faults;
mod workloads;

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

use tikv_mock::sim::{Coverage, Report};

/// A search with its name.
#[derive(Clone, Copy, Debug)]
pub struct Search {
    /// The name on a command line.
    pub name: &'static str,
    /// Runs the search in full, and panics if it fails.
    pub run: fn(),
}

macro_rules! searches {
    ($( $module:ident::$name:ident, )*) => {
        &[$( Search { name: stringify!($name), run: $module::$name }, )*]
    };
}

/// All searches.
pub const ALL: &[Search] = searches![
    applications::application_bugs_are_found,
    applications::correct_applications_pass,
    budgets::raw_calls_end_when_nothing_ever_answers,
    budgets::transactional_calls_end_when_nothing_ever_answers,
    contention::a_long_closure_commits_in_its_third_run,
    contention::an_overloaded_key_keeps_its_commit_rate_and_excess_calls_fail_definitely,
    contention::no_kind_of_write_is_starved_by_another_kind,
    contention::own_puts_do_not_starve_a_transact_that_has_lost_against_another_client,
    every_call::a_call_tries_until_its_timeout_and_names_the_cause,
    faults::every_fault_alone_is_survived_and_covered,
    lock_waits::every_lock_wait_ends_under_random_faults,
    mistakes::every_mistake_is_found_by_the_run_that_the_table_names,
    model::calls_of_the_buffer_agree_with_the_reference,
    model::group_commits_agree_with_the_reference,
    model::overlapping_calls_end_although_some_are_not_polled,
    model::range_deletions_under_locks_agree_with_the_reference,
    model::the_client_agrees_with_the_reference,
    model::the_planted_bugs_of_the_buffer_are_found,
    modes::a_pipelined_load_is_all_or_nothing,
    modes::no_update_is_lost_in_any_mode,
    random_calls::calls_that_run_together_hold_exactly_their_locks,
    random_calls::calls_that_run_together_keep_their_locks_although_requests_are_late,
    registers::one_seed_is_one_run_of_registers,
    registers::registers_hold_under_every_fault,
    replicas_agree::all_reads_of_a_version_agree_on_all_replicas_under_faults,
    shrinking::a_failing_run_is_made_smaller,
    stop_faults::calls_with_a_production_timeout_succeed_after_stop_faults,
    workloads::every_state_is_reached_under_every_fault,
    workloads::every_workload_survives_every_fault,
    workloads::one_seed_is_one_run,
    workloads::write_skew_is_seen_where_it_is_allowed,
];

/// Runs every seed, on all cores, until one fails.
///
/// # Errors
///
/// The error of a run that failed.
pub fn run_each<E: Send>(
    seeds: Range<u64>,
    run: impl Fn(u64) -> Result<Report, E> + Sync,
) -> Result<Coverage, E> {
    let next = AtomicU64::new(seeds.start);
    let threads = thread::available_parallelism().map_or(1, usize::from);
    thread::scope(|scope| {
        let worker = || {
            let mut coverage = Coverage::default();
            loop {
                let seed = next.fetch_add(1, Ordering::Relaxed);
                if seed >= seeds.end {
                    return Ok(coverage);
                }
                match run(seed) {
                    Ok(report) => coverage = coverage.union(report.coverage),
                    Err(failure) => {
                        next.store(seeds.end, Ordering::Relaxed);
                        return Err(failure);
                    }
                }
            }
        };
        let workers: Vec<_> = (0..threads).map(|_| scope.spawn(worker)).collect();
        workers
            .into_iter()
            .map(|worker| worker.join().expect("a run catches its own panics"))
            .try_fold(
                Coverage::default(),
                |all, coverage| Ok(all.union(coverage?)),
            )
    })
}

#[cfg(test)]
mod tests {
    /// For tools that observe tests only, such as `cargo mutants` and `cargo llvm-cov`.
    #[test]
    #[ignore = "takes many minutes without optimization; `just search` runs the same"]
    fn every_search_passes_in_full() {
        super::ALL.iter().for_each(|search| (search.run)());
    }
}
