//! Limits the tests that serve clusters on real sockets at the same time.
//!
//! Each takes dozens of file descriptors, and macOS allows 256 for a process by default. With one
//! test for each core, a machine with eight cores would exceed that.

use std::sync::{Condvar, Mutex};

use tikv_mock::server::{GrpcCluster, GrpcClusterBuilder};

const TESTS_MAX: usize = 3;

static RUNNING: Mutex<usize> = Mutex::new(0);
static ENDED: Condvar = Condvar::new();

/// Waits until this test may start clusters. Call it on the thread of the test.
pub(crate) fn cluster_builder() -> GrpcClusterBuilder {
    // A test has its own thread, so it takes one permit for all its clusters, until it ends.
    thread_local!(static PERMIT: Permit = Permit::acquire());
    PERMIT.with(|_| GrpcCluster::builder())
}

struct Permit;

impl Permit {
    fn acquire() -> Self {
        let running = RUNNING.lock().unwrap();
        *ENDED.wait_while(running, |it| *it == TESTS_MAX).unwrap() += 1;
        Permit
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        *RUNNING.lock().unwrap() -= 1;
        ENDED.notify_one();
    }
}
