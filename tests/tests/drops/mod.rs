//! Each public value can be dropped anywhere. A failure is an abort, so the cases run in child
//! processes: on each kind of cluster, with and without a recorder and a subscriber.

mod calls;
mod process;
mod stage;
mod values;

use std::any::Any;
use std::cell::RefCell;
use std::{panic, thread};

use self::process::{in_children, use_libraries};
use self::stage::{Kind, Stage};

thread_local!(static SLOT: RefCell<Vec<Box<dyn Any>>> = const { RefCell::new(Vec::new()) });

/// Keeps a value until the thread ends. A thread destroys its variables in the reverse order of
/// their first use, so those that it first uses after this one are gone by then.
fn keep(value: impl Any) {
    SLOT.with_borrow_mut(|slot| slot.push(Box::new(value)));
}

/// Runs `act` on a new thread, and waits for its destructors.
fn on_thread<T: Send + 'static>(act: impl FnOnce() -> T + Send + 'static) -> T {
    thread::spawn(act).join().unwrap()
}

#[test]
fn values_drop_safely_in_a_thread_local_that_is_used_first() {
    in_children(|kind| {
        on_thread(move || {
            keep(());
            let stage = Stage::start(kind);
            keep(stage.values());
            use_libraries();
            stage
        });
    });
}

#[test]
fn values_drop_safely_in_a_thread_local_that_is_used_last() {
    in_children(|kind| {
        on_thread(move || {
            use_libraries();
            let stage = Stage::start(kind);
            keep(stage.values());
            stage
        });
    });
}

#[test]
fn values_drop_safely_in_a_thread_local_of_a_thread_that_has_never_used_them() {
    in_children(|kind| {
        let stage = Stage::start(kind);
        let values = stage.values();
        on_thread(move || {
            keep(values);
            use_libraries();
        });
    });
}

#[test]
fn values_drop_safely_in_a_thread_local_after_their_runtime_has_ended() {
    in_children(|kind| {
        let values = Stage::start(kind).values();
        on_thread(move || {
            keep(values);
            use_libraries();
        });
    });
}

/// Whether the thread would drop the mock's own connections with the runtime. Like those of any
/// other server, they call the subscriber then.
fn drops_traced_servers(kind: Kind) -> bool {
    kind == Kind::Network && tracing::enabled!(target: "h2", tracing::Level::TRACE)
}

#[test]
fn values_drop_safely_before_their_runtime_in_the_same_thread_local() {
    in_children(|kind| {
        if drops_traced_servers(kind) {
            return;
        }
        on_thread(move || {
            keep(());
            let stage = Stage::start(kind);
            keep((stage.values(), stage));
        });
    });
}

#[test]
fn values_drop_safely_after_their_runtime_in_the_same_thread_local() {
    in_children(|kind| {
        if drops_traced_servers(kind) {
            return;
        }
        on_thread(move || {
            keep(());
            let stage = Stage::start(kind);
            let values = stage.values();
            keep((stage, values));
        });
    });
}

#[test]
fn values_drop_safely_during_a_panic() {
    in_children(|kind| {
        let stage = Stage::start(kind);
        let values = stage.values();
        let task = stage.runtime.spawn(async move {
            let _values = values;
            panic::resume_unwind(Box::new(()))
        });
        assert!(stage.runtime.block_on(task).unwrap_err().is_panic());
    });
}

#[test]
fn values_drop_safely_outside_of_their_runtime() {
    in_children(|kind| {
        let stage = Stage::start(kind);
        drop(stage.values());
    });
}

#[test]
fn values_drop_safely_in_another_runtime_after_their_own_has_ended() {
    in_children(|kind| {
        let values = Stage::start(kind).values();
        let other = tokio::runtime::Builder::new_current_thread().build();
        other.unwrap().block_on(async { drop(values) });
    });
}
