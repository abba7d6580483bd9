//! Runs the steps of a script on both clients.

use std::pin::Pin;
use std::rc::Rc;
use std::sync::Mutex;
use std::thread;
use std::time::Duration;

use tokio::task::{JoinHandle, LocalSet, spawn_local};
use tokio::time::{Instant, timeout};

use crate::servers::Servers;
use crate::words::time;

/// No call of a script takes this long.
const CALL_LIMIT: Duration = Duration::from_secs(40);

/// The outcome of a step with a wrong word, or on a client or transaction that does not exist.
const INVALID: &str = "invalid step";

/// Returns the outcome. That of an error has the text of the error after a newline.
pub type Call = Pin<Box<dyn Future<Output = String>>>;

/// The clients, transactions and snapshots of one crate.
pub trait Program {
    fn call(self: Rc<Self>, step: String) -> Call;
}

/// The outcomes of one step.
pub struct Outcomes {
    pub original: String,
    pub layer: String,
}

/// Runs a script, whose first step is `cluster`.
pub fn on_both(steps: &[&str]) -> Vec<Outcomes> {
    thread::scope(|scope| {
        let original = scope.spawn(|| on_one(steps, crate::original::calls::program));
        let layer = on_one(steps, crate::layer::calls::program);
        let both = original.join().unwrap().into_iter().zip(layer);
        both.map(|(original, layer)| Outcomes::new(&original, &layer))
            .collect()
    })
}

fn on_one(steps: &[&str], program: fn(Rc<Servers>) -> Rc<dyn Program>) -> Vec<String> {
    // One thread for the client and its servers: a busy machine then delays both alike.
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().build().unwrap();
    LocalSet::new().block_on(&runtime, async {
        let first: Vec<_> = steps[0].split(' ').collect();
        assert_eq!(first[0], "cluster");
        let servers = Rc::new(Servers::start(&first).await);
        let program = program(servers.clone());
        let spawn = |words: &[&str]| {
            servers.reset_request_counts();
            spawn_local(program.clone().call(words.join(" ")))
        };
        let (mut outcomes, mut started) = (vec!["ok".to_owned()], Vec::new());
        for step in &steps[1..] {
            let words: Vec<_> = step.split(' ').collect();
            outcomes.push(match words[..] {
                ["start", ref call @ ..] => {
                    started.push(spawn(call));
                    "ok".into()
                }
                ["finish"] => outcome(started.pop().unwrap()).await,
                ["cancel"] => {
                    let call = started.pop().unwrap();
                    call.abort();
                    outcome(call).await
                }
                ["within", limit, ref call @ ..] => {
                    let deadline = Instant::now() + time(limit);
                    let outcome = outcome(spawn(call)).await;
                    match Instant::now() < deadline {
                        true => outcome,
                        false => format!("late {outcome}"),
                    }
                }
                _ => match servers.step(&words).await {
                    Some(outcome) => outcome,
                    None => outcome(spawn(&words)).await,
                },
            });
        }
        outcomes
    })
}

async fn outcome(mut call: JoinHandle<String>) -> String {
    match timeout(CALL_LIMIT, &mut call).await {
        Ok(Ok(outcome)) => outcome,
        Ok(Err(error)) if error.is_cancelled() => "cancelled".into(),
        Ok(Err(error)) if error.to_string().contains("unknown word") => INVALID.into(),
        Ok(Err(_)) => "panic".into(),
        Err(_) => {
            call.abort();
            "hangs".into()
        }
    }
}

/// Checks many scripts at once, since they mostly wait, and panics with the failures.
///
/// The clients have timeouts in real time, which a stalled machine can exceed. So a script that
/// fails runs once more when the others have ended, and that result counts.
pub fn check_all<S: Sync>(scripts: &[S], at_once: usize, check: impl Fn(&S) -> Check + Sync) {
    let failures = |scripts: Vec<_>| {
        let (queue, failed) = (Mutex::new(scripts.into_iter()), Mutex::new(Vec::new()));
        let next = || queue.lock().unwrap().next();
        thread::scope(|scope| {
            for _ in 0..at_once {
                scope.spawn(|| {
                    while let Some(script) = next() {
                        if let Err(report) = check(script) {
                            failed.lock().unwrap().push((script, report));
                        }
                    }
                });
            }
        });
        failed.into_inner().unwrap()
    };
    let first = failures(scripts.iter().collect());
    let second = failures(first.iter().map(|(script, _)| *script).collect());
    for (script, report) in &first {
        if !second.iter().any(|(it, _)| std::ptr::eq(*it, *script)) {
            println!("failed only once: {report}");
        }
    }
    let reports: Vec<_> = second.into_iter().map(|(_, report)| report).collect();
    let (failed, all) = (reports.len(), scripts.len());
    assert!(
        failed == 0,
        "{}\n{failed} of {all} failed",
        reports.concat()
    );
}

/// The error is a report.
pub type Check = Result<(), String>;

impl Outcomes {
    /// Errors of the same form differ if the layer's text lacks words that programs search for.
    fn new(original: &str, layer: &str) -> Self {
        let (original, original_text) = original.split_once('\n').unwrap_or((original, ""));
        let (layer, layer_text) = layer.split_once('\n').unwrap_or((layer, ""));
        let is_missing =
            |words: &&str| original_text.contains(words) && !layer_text.contains(words);
        let missing = Vec::from_iter(include_str!("error_words.txt").lines().filter(is_missing));
        let mut layer = layer.to_owned();
        if layer == original && !missing.is_empty() {
            layer += &format!(" without {missing:?} in {layer_text:?}");
        }
        let original = original.to_owned();
        Outcomes { original, layer }
    }

    /// Formats both as a case expects them.
    pub fn describe(&self) -> String {
        match self.original == self.layer && self.layer != INVALID {
            true => self.original.clone(),
            false => format!("{} != {}", self.original, self.layer),
        }
    }
}
