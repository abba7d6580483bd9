//! Destructors of thread-locals that make calls, or that have a check to pass.

use std::time::Duration;

use tikv::blocking::{Wait, block_on, connect};
use tikv_client::{CheckLevel, SyncTransactionClient, TransactionOptions};
use tikv_mock::sim::{Sim, Simulation};

use super::process::{allow_caught_panics, in_child, use_libraries};
use super::stage::{Kind, Stage};
use super::{keep, on_thread};

struct Guard<F: FnOnce()>(Option<F>);

impl<F: FnOnce()> Drop for Guard<F> {
    fn drop(&mut self) {
        self.0.take().unwrap()();
    }
}

/// Returns the constructor of a guard that rolls back, closes, connects again and writes `last`.
fn guard(stage: &Stage) -> impl FnOnce() -> Box<dyn Send> + use<> {
    let pd = stage.endpoints();
    move || {
        let client = connect(pd.clone()).unwrap();
        let txn = client.begin_pessimistic().wait().unwrap();
        txn.put("locked", "v").wait().unwrap();
        Box::new(Guard(Some(move || {
            txn.rollback().wait().unwrap();
            block_on(client.close(Duration::from_secs(20))).unwrap();
            let client = connect(pd).unwrap();
            client.put("last", "v").wait().unwrap();
        })))
    }
}

fn assert_guard_has_run(stage: &Stage) {
    assert_eq!(stage.cluster.get("last").unwrap(), "v");
    stage.cluster.assert_no_locks();
}

#[test]
fn a_guard_makes_blocking_calls() {
    in_child(|| {
        let stage = Stage::start(Kind::Sockets);
        let guard = guard(&stage);
        on_thread(move || {
            keep(());
            keep(guard());
            use_libraries();
        });
        assert_guard_has_run(&stage);
    });
}

/// The client cannot know that this thread is ending, so it calls the recorder and the subscriber.
#[test]
fn a_guard_makes_the_first_calls_of_its_thread() {
    in_child(|| {
        allow_caught_panics();
        let stage = Stage::start(Kind::Sockets);
        let guard = guard(&stage)();
        on_thread(move || {
            keep(guard);
            metrics::histogram!("application_seconds").record(1.0);
            tracing::info_span!("application").in_scope(|| tracing::info!("running"));
        });
        assert_guard_has_run(&stage);
    });
}

#[test]
fn the_layer_does_not_check_an_open_transaction() {
    in_child(|| {
        let stage = Stage::start(Kind::Sockets);
        let client = SyncTransactionClient::new(stage.endpoints()).unwrap();
        let begin = move |level| {
            let options = TransactionOptions::new_optimistic().drop_check(level);
            client.begin_with_options(options).unwrap()
        };
        for level in [CheckLevel::Panic, CheckLevel::Warn] {
            let begin = begin.clone();
            on_thread(move || {
                keep(());
                keep(begin(level));
                use_libraries();
            });
        }
        let move_to_thread = |txn| {
            on_thread(move || {
                keep(txn);
                use_libraries();
            })
        };
        move_to_thread(begin(CheckLevel::Panic));
        allow_caught_panics();
        move_to_thread(begin(CheckLevel::Warn));
    });
}

#[test]
fn the_values_of_a_simulation_outlive_it() {
    in_child(|| {
        on_thread(|| {
            keep(Guard(Some(|| assert!(Sim::current().is_none()))));
            Simulation::seed(1).run(async |sim| {
                let client = sim.client().await.unwrap();
                let txn = client.begin_pessimistic().await.unwrap();
                txn.put("locked", "v").await.unwrap();
                let feed = client.watch("a".."b").await.unwrap();
                keep((txn, feed, client, sim.cluster().stop_pd(), sim));
                Ok(())
            });
        });
    });
}
