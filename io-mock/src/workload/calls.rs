//! Makes calls of the client for the workloads: records which methods a run has called, and checks
//! that each call ends within its timeout.
//!
//! The macros take the recorded name from the call itself, so the two can't differ.

use std::time::Duration;

use crate::sim::{ClientId, Sim, SimDriver};

/// Awaits `receiver.method(..)`, which returns a `Result`, for a [`Caller`]. Options of a builder
/// may follow.
macro_rules! call {
    ($caller:expr, $receiver:ident.$method:ident($($argument:tt)*) $($options:tt)*) => {
        $caller.call(
            (std::any::type_name_of_val(&$receiver), stringify!($method)),
            $receiver.$method($($argument)*) $($options)*,
        )
    };
    ($caller:expr, $receiver:ident::$method:ident($($argument:tt)*)) => {
        $caller.call(
            (std::any::type_name::<$receiver>(), stringify!($method)),
            $receiver::$method($($argument)*),
        )
    };
}

/// Records and evaluates `receiver.method(..)` if that is no future of a `Result`: a scan, for
/// example.
macro_rules! start {
    ($sim:expr, $receiver:ident.$method:ident($($argument:tt)*) $($options:tt)*) => {{
        $sim.note_call((std::any::type_name_of_val(&$receiver), stringify!($method)));
        $receiver.$method($($argument)*) $($options)*
    }};
}

pub(super) use {call, start};

/// The caller of a client's methods, with the timeout that it has set on the client.
#[derive(Clone)]
pub(super) struct Caller {
    sim: Sim,
    timeout: Option<(ClientId, Duration)>,
}

impl Caller {
    pub(super) fn new(sim: &Sim, driver: &SimDriver, timeout: Option<Duration>) -> Self {
        Caller {
            sim: sim.clone(),
            timeout: timeout.map(|timeout| (driver.client_id(), timeout)),
        }
    }

    pub(super) fn without_timeout(sim: &Sim) -> Self {
        Caller {
            sim: sim.clone(),
            timeout: None,
        }
    }

    pub(super) fn timeout(&self) -> Option<Duration> {
        self.timeout.map(|(_, timeout)| timeout)
    }

    /// Use [`call!`]. Only a call that succeeds is recorded.
    pub(super) fn call<T, E, C: IntoFuture<Output = Result<T, E>>>(
        &self,
        method: (&'static str, &'static str),
        call: C,
    ) -> impl Future<Output = Result<T, E>> {
        // Boxed, so that the futures of the workloads stay small.
        let call = Box::pin(call.into_future());
        async move {
            let began = self.sim.now();
            let result = call.await;
            if let Some((client, timeout)) = self.timeout {
                self.sim.check_timeout(client, method.1, began, timeout);
            }
            if result.is_ok() {
                self.sim.note_call(method);
            }
            result
        }
    }
}
