//! Runs small concurrent programs in every interleaving, on `tikv-client` 0.4 and on the
//! compatibility layer, in virtual time.
//!
//! **The rule.** For the same schedule, what the programs return, confirm, do outside of TiKV and
//! store on the layer is what they do on 0.4, or what some serial order gives. Each error is one
//! that 0.4 can return from that call. The layer's table of differences excuses nothing here.
//! `rule::Verdict` has two exceptions for programs that have a race on 0.4 too, which are counted.
//!
//! | module | holds |
//! |---|---|
//! | `program` | the text of programs and cases |
//! | `families` | the programs that are tried, which are the bounds of this test |
//! | `schedule` | the order in which the programs make their calls |
//! | `runner` | the execution of a program, on either crate |
//! | `servers` | the clusters, and their slow requests |
//! | `rule` | the serial model, and the verdict |
//!
//! | variable | effect |
//! |---|---|
//! | `TIKV_PROGRAMS=all` | runs all cases, and not a sample |
//! | `TIKV_PROGRAMS=7` | runs the sample of this seed |
//! | `TIKV_PROGRAMS_FAMILY=text` | runs only the families whose names contain the text |
//! | `TIKV_PROGRAMS_CASE=text` | runs one case, as a failure names it, and prints its calls |

mod families;
mod program;
mod rule;
mod schedule;
mod servers;

#[path = "."]
mod original {
    use tikv_client as api;
    pub mod runner;
}

#[path = "."]
#[allow(clippy::duplicate_mod, reason = "the same source on another crate")]
mod layer {
    use compat as api;
    pub mod runner;
}

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::{env, thread};

use tokio::runtime::{Builder, Runtime};
use tokio::task::LocalSet;

use crate::program::Case;
use crate::rule::{Run, Verdict};
use crate::servers::Servers;

/// The size of the sample of each family.
const SAMPLE_CASES: usize = 120;
/// The cases that share a cluster of `tikv-client`. A new one for each would use up the ports.
const BATCH_CASES: usize = 200;
const REPORTS_PER_REASON: usize = 8;

fn paused_runtime() -> Runtime {
    let mut builder = Builder::new_current_thread();
    builder.enable_all().start_paused(true).build().unwrap()
}

fn on_original(cases: &[Case]) -> Vec<Run> {
    LocalSet::new().block_on(&paused_runtime(), async {
        let (servers, client) = Servers::for_original().await;
        let mut runs = Vec::new();
        for case in cases {
            runs.push(original::runner::run(case, &servers, &client).await);
        }
        runs
    })
}

fn on_layer(case: &Case) -> Run {
    LocalSet::new().block_on(&paused_runtime(), async {
        let (servers, client) = Servers::for_layer(case.has_latches).await;
        layer::runner::run(case, &servers, &client).await
    })
}

fn judge(case: &Case, original: &Run, layer: &Run) -> Verdict {
    let other_schedules = || on_original(&families::all_schedules_of(case));
    match rule::judge(case, original, layer, other_schedules) {
        // The sockets of `tikv-client` are real. On a busy machine, the kernel can deliver a
        // message late, which changes the schedule. So the run on a new cluster counts.
        Verdict::Wrong(_) => {
            let original = on_original(std::slice::from_ref(case)).remove(0);
            rule::judge(case, &original, layer, other_schedules)
        }
        verdict => verdict,
    }
}

#[derive(Default)]
struct Tally {
    verdicts: BTreeMap<Verdict, usize>,
    /// The cases in which a call on the layer has waited.
    with_wait: usize,
    /// Reports of the first wrong cases for each reason.
    failures: Vec<String>,
}

impl Tally {
    fn add(&mut self, case: &Case, original: &Run, layer: &Run, verdict: Verdict) {
        self.with_wait += usize::from(layer.has_waited);
        let count = self.verdicts.entry(verdict.clone()).or_default();
        *count += 1;
        if let Verdict::Wrong(reason) = verdict
            && *count <= REPORTS_PER_REASON
        {
            let report = format!("{reason}:\n{case}\n  0.4:   {original}\n  layer: {layer}\n");
            self.failures.push(report);
        }
    }
}

fn check(cases: impl Iterator<Item = Case> + Send) -> Tally {
    let (queue, tally) = (Mutex::new(cases), Mutex::new(Tally::default()));
    let work = || {
        loop {
            let batch = Vec::from_iter(queue.lock().unwrap().by_ref().take(BATCH_CASES));
            if batch.is_empty() {
                return;
            }
            for (case, original) in batch.iter().zip(on_original(&batch)) {
                let layer = on_layer(case);
                let verdict = judge(case, &original, &layer);
                tally.lock().unwrap().add(case, &original, &layer, verdict);
            }
        }
    };
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().unwrap().get() {
            scope.spawn(work);
        }
    });
    tally.into_inner().unwrap()
}

fn print_case(case: &Case) {
    let original = on_original(std::slice::from_ref(case)).remove(0);
    let layer = on_layer(case);
    println!("0.4:\n{}{original}\n", original.log);
    println!("layer:\n{}{layer}\n", layer.log);
    let verdict = judge(case, &original, &layer);
    println!("{verdict:?}");
    assert!(!matches!(verdict, Verdict::Wrong(_)));
}

#[test]
fn cases_that_have_failed_are_enumerated_and_pass() {
    let (cases, families) = (families::KNOWN.map(Case::parse), families::all());
    for case in &cases {
        assert!(families.iter().any(|it| it.contains(case)), "{case}");
    }
    let failures = check(cases.into_iter()).failures;
    assert!(failures.is_empty(), "{}", failures.concat());
}

#[test]
fn the_layer_has_no_wrong_outcome_that_the_original_lacks() {
    if let Ok(text) = env::var("TIKV_PROGRAMS_CASE") {
        return print_case(&Case::parse(&text));
    }
    let seed: Option<u64> = match env::var("TIKV_PROGRAMS").as_deref() {
        Ok("all") => None,
        Ok(seed) => Some(seed.parse().expect("TIKV_PROGRAMS is `all` or a seed")),
        Err(_) => Some(0),
    };
    let filter = env::var("TIKV_PROGRAMS_FAMILY").unwrap_or_default();
    let mut families = families::all();
    families.retain(|family| family.name.contains(&filter));
    assert!(!families.is_empty(), "no family matches {filter:?}");

    let (mut failures, mut with_wait) = (Vec::new(), 0);
    for family in &families {
        let tally = match seed {
            Some(seed) => check(family.sample(seed).take(SAMPLE_CASES)),
            None => check(family.cases()),
        };
        println!(
            "{}: {} of {} cases, {} with a wait; {:?}",
            family.name,
            tally.verdicts.values().sum::<usize>(),
            family.case_count(),
            tally.with_wait,
            tally.verdicts,
        );
        with_wait += tally.with_wait;
        failures.extend(tally.failures);
    }
    let hint = "run one with TIKV_PROGRAMS_CASE";
    assert!(failures.is_empty(), "\n{}{hint}", failures.concat());
    assert!(with_wait > 0, "no program has met another");
}
