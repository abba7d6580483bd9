//! [`Sim::process`], which runs a part of the application that can be paused and can crash.

use std::future::poll_fn;
use std::ops::RangeInclusive;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tikv_core::TransactionClient;

use super::client_id::ClientId;
use super::context::{Sim, on_this_thread};
use super::fault_plan::aims::Moment;
use super::runtime::driver::SimDriver;
use super::runtime::panics::{drop_ignoring_panics, is_unwinding};
use super::state::Shared;
use super::state::processes::{ProcessId, ProcessStage};

/// The time from a crash to the next start.
const RESTART_MS: RangeInclusive<u64> = 10..=2_000;

/// The backoff after a failure to connect.
const CONNECT_BACKOFF: Duration = Duration::from_secs(1);

impl Sim {
    /// Runs `main` as a process with a client of its own, and returns its result. `name` identifies
    /// the process in reports.
    ///
    /// While faults happen, the simulator may do this at any await of `main`:
    ///
    /// - **Pause it** ([`ClientPause`](crate::Fault::ClientPause)). None of its code runs, so its
    ///   timers expire late, while other processes and the cluster continue.
    /// - **Crash it** ([`ClientCrash`](crate::Fault::ClientCrash)). Its future is dropped, and
    ///   nothing that its destructors send reaches the cluster. Up to 2 s later, `main` is called
    ///   again with a new client.
    ///
    /// A process that returns, also with an error, is not started again. This call does not start
    /// the faults. To run several processes, call it in [`race`](Self::race) or in tasks.
    ///
    /// ```
    /// # let simulation = tikv_mock::Simulation::new("a_migration_survives_crashes").runs(5);
    /// simulation.run(async |sim| {
    ///     sim.start_faults();
    ///     let migration = sim.process("migration", async |client| {
    ///         if !client.key_exists("version/2").await? {
    ///             // In the other order, a crash would leave the migration incomplete.
    ///             client.put("currency", "EUR").await?;
    ///             client.put("version/2", "done").await?;
    ///         }
    ///         tikv_mock::Result::<()>::Ok(())
    ///     });
    ///     if migration.await.is_ok() {
    ///         assert_eq!(sim.cluster().get("currency"), Some("EUR".into()));
    ///     }
    ///     Ok(())
    /// });
    /// ```
    ///
    /// With the feature `tokio`, each process can be a task:
    ///
    /// ```
    /// # #[cfg(feature = "tokio")]
    /// # tikv_mock::Simulation::new("workers_survive_crashes").runs(2).run(async |sim| {
    /// sim.start_faults();
    /// let mut workers = tokio::task::JoinSet::new();
    /// for name in ["ann", "bob"] {
    ///     let sim = sim.clone();
    ///     workers.spawn(async move {
    ///         sim.process(name, async |client| {
    ///             sim.log(|| format!("{name} starts"));
    ///             client.put(name, "done").await
    ///         })
    ///         .await
    ///     });
    /// }
    /// workers.join_all().await;
    /// # Ok(())
    /// # });
    /// ```
    ///
    /// # State and clients
    ///
    /// Create the state of the process inside `main`. Variables that `main` captures survive a
    /// crash, as a disk or another service would, and destructors can change them.
    ///
    /// Clients that `main` connects belong to the process too, such as a
    /// [`raw_client`](Self::raw_client) or one of `tikv-client-compat`. A captured client does not.
    /// [`with_client_config`](Self::with_client_config) configures the client of `main`.
    ///
    /// # Tasks
    ///
    /// | started with | in a pause | after a crash |
    /// |---|---|---|
    /// | `join!`, `select!` | paused | dropped |
    /// | [`spawn`](Self::spawn), `client.runtime().spawn` | paused | never polled again |
    /// | tokio's `JoinSet` | runs, but gets no responses | aborted with the set |
    /// | `tokio::spawn` | runs, but gets no responses | runs, but its calls never return |
    ///
    /// tokio offers no way to stop the tasks of a process, so [`simulate`](crate::simulate) warns of
    /// them. They can't reach the cluster through its clients after a crash, but they can notice
    /// closed channels and their own timeouts. Clients that they connect themselves do not belong
    /// to the process. A task that is not dropped keeps its values, such as the guard of a mutex,
    /// until the run ends.
    ///
    /// After a crash, panics are ignored in the destructors of `main`, and in tokio tasks that have
    /// sent a request with a client of the process. In other tokio tasks they fail the run.
    ///
    /// Tasks that are left when `main` returns keep running.
    ///
    /// # Panics
    ///
    /// - The test itself keeps the client from connecting for minutes, as by stopping PD.
    /// - `main` uses a client that it has connected before a crash, as from a `static`.
    ///
    /// # Dropping the future
    ///
    /// Ends the process as a crash does, without a restart.
    pub fn process<T>(
        &self,
        name: &str,
        main: impl AsyncFnMut(TransactionClient) -> T,
    ) -> impl Future<Output = T> + Send {
        on_this_thread(self.run_process(name, main))
    }

    async fn run_process<T>(
        &self,
        name: &str,
        mut main: impl AsyncFnMut(TransactionClient) -> T,
    ) -> T {
        let mut rng = self.rng(&format!("restarts of {name}"));
        loop {
            let id = self.shared.lock().processes.start(name);
            let driver = self.shared.in_process(id, || self.driver());
            let client_id = driver.client_id();
            self.shared.lock().client_history.add(client_id);
            let connect = Box::pin(self.connect_with_retries(driver));
            let client = poll_in_process(&self.shared, id, connect).await;
            let process = RunningProcess {
                shared: &self.shared,
                id,
                client: client_id,
                main: Some(Box::pin(async { main(client).await })),
            };
            if let Some(output) = process.await {
                return output;
            }
            self.sleep(Duration::from_millis(rng.log_uniform(RESTART_MS)))
                .await;
            self.shared
                .lock()
                .note(format!("the process {name:?} starts again"));
        }
    }

    /// Connects until that succeeds, as a service manager restarts a program that can't connect.
    async fn connect_with_retries(&self, driver: SimDriver) -> TransactionClient {
        let limit = self.config().fault_duration + self.config().call_deadline_after_faults;
        let deadline = self.now() + limit;
        loop {
            match self.client_on(&driver).await {
                Ok(client) => return client,
                Err(error) => assert!(self.now() < deadline, "a process can't connect: {error}"),
            }
            self.sleep(CONNECT_BACKOFF).await;
        }
    }
}

/// Polls a future as code of a process, but neither pauses nor crashes it.
async fn poll_in_process<F: Future>(
    shared: &Shared,
    id: ProcessId,
    mut future: Pin<Box<F>>,
) -> F::Output {
    poll_fn(|cx| shared.in_process(id, || future.as_mut().poll(cx))).await
}

/// A process whose main future has begun. Its output is `None` if it has crashed. Dropping it ends
/// the process.
struct RunningProcess<'a, F> {
    shared: &'a Shared,
    id: ProcessId,
    client: ClientId,
    /// `None` once it is dropped.
    main: Option<Pin<Box<F>>>,
}

impl<F: Future> Future for RunningProcess<'_, F> {
    type Output = Option<F::Output>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let mut state = self.shared.lock();
        state.on_moment(self.client, Moment::Await, None, b"");
        if state.processes.stage(self.id) == ProcessStage::Crashed {
            return Poll::Ready(None);
        }
        state.processes.set_main_waker(self.id, cx.waker());
        if state.is_process_paused(self.id) {
            return Poll::Pending;
        }
        drop(state);

        let RunningProcess {
            shared, id, main, ..
        } = &mut *self;
        let main = main.as_mut().expect("only the destructor takes it");
        let output = std::task::ready!(shared.in_process(*id, || main.as_mut().poll(cx)));
        let mut state = self.shared.lock();
        // One branch of a `select!` may have crashed the process before another one has returned.
        if state.processes.stage(self.id) == ProcessStage::Crashed {
            drop(state);
            return Poll::Ready(None);
        }
        state.processes.mark_returned(self.id);
        Poll::Ready(Some(output))
    }
}

impl<F> Drop for RunningProcess<'_, F> {
    fn drop(&mut self) {
        // After a failed assertion, the report shows the process as it was.
        if !is_unwinding() {
            self.shared.lock().kill_process(self.id, "is dropped");
            self.shared
                .in_process(self.id, || drop_ignoring_panics(self.main.take()));
        }
    }
}
