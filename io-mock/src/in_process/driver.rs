//! The in-process driver. Requests are function calls; timers and background work run on the
//! client's thread.

use std::fmt;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use tikv_core::driver::{Action, Driver, Instant, Reply, Responder, Task, Ticket};
use tikv_core::wire::Command;

use super::timer_thread::TimerThread;
use super::{Shared, feed_call};
use crate::cluster::lock_wait::WaiterId;
use crate::request::{self, coprocessor_stream, pd_http, spill_file, watch};

/// Drives one client of a [`Cluster`](crate::Cluster), on any runtime or none.
///
/// Clones belong to the same client. When the last one is dropped, its background work is dropped
/// and its thread ends.
#[derive(Clone)]
pub(crate) struct LocalDriver {
    client: Arc<Client>,
}

/// The client that all clones of a driver share.
struct Client {
    shared: Arc<Shared>,
    timer_thread: Arc<TimerThread>,
    thread: Option<JoinHandle<()>>,
    seed: u64,
}

impl Drop for Client {
    fn drop(&mut self) {
        self.timer_thread.stop();
        if let Some(thread) = self.thread.take()
            // Background work may drop the last clone on this very thread.
            && thread.thread().id() != thread::current().id()
        {
            // A panic of a task has ended the thread.
            let _ = thread.join();
        }
    }
}

/// The lowest bit of a ticket's first number encodes its kind.
const SLEEP: u64 = 0;
const LOCK_WAIT: u64 = 1;

impl LocalDriver {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        shared.adapt_to_caller();
        let (timer_thread, thread) = TimerThread::start(shared.clone());
        let seed = shared.next_seed();
        LocalDriver {
            client: Arc::new(Client {
                shared,
                timer_thread,
                thread,
                seed,
            }),
        }
    }
}

impl Driver for LocalDriver {
    fn start(&self, action: Action<'_>, reply: Responder) -> Ticket {
        let Client {
            shared,
            timer_thread,
            ..
        } = &*self.client;
        shared.adapt_to_caller();
        match action {
            Action::Send(rpc) => match shared.serve(rpc, reply) {
                Some(WaiterId(waiting)) => Ticket(waiting << 1 | LOCK_WAIT, 0),
                None => Ticket::default(),
            },
            Action::Timestamp(request) => {
                reply.complete(shared.timestamp(request, None));
                Ticket::default()
            }
            Action::ForwardedTimestamp { request, via } => {
                reply.complete(shared.timestamp(request, Some(via)));
                Ticket::default()
            }
            Action::Open(rpc) if rpc.to.store_id().is_none() => {
                let (shared, address) = (shared.clone(), rpc.to.address().clone());
                reply.complete(watch::open(Arc::new(self.clone()), rpc, move |watch| {
                    shared.reach(&address, |inner, _, node| {
                        let polled = watch.poll(&inner.cluster, node);
                        polled.map_err(|error| request::to_transport_error(&address, error))
                    })
                }));
                Ticket::default()
            }
            Action::Open(rpc) if matches!(rpc.command, Command::CoprocessorStream(_)) => {
                reply.complete(coprocessor_stream::open(Arc::new(self.clone()), rpc));
                Ticket::default()
            }
            Action::Duplex { rpc, more } => {
                reply.complete(Reply::Stream(feed_call::open(shared, rpc, more)));
                Ticket::default()
            }
            Action::CreateSpillFile(_) => {
                let shared = shared.clone();
                let settings =
                    move || shared.change(|it, _| it.cluster.change_data().settings.disk);
                reply.complete(spill_file::create(Arc::new(self.clone()), settings));
                Ticket::default()
            }
            Action::Http(call) => {
                let response = shared.reach(call.url, |inner, now_ms, _| {
                    Ok(pd_http::call(&mut inner.cluster, now_ms, call.request))
                });
                reply.complete(Reply::Http(response.map(Box::new)));
                Ticket::default()
            }
            Action::Sleep { until, why: _ } => {
                let number = timer_thread.sleep(until, reply);
                Ticket(number << 1 | SLEEP, until.as_nanos())
            }
            _ => Ticket::default(),
        }
    }

    fn cancel(&self, Ticket(number, until): Ticket) {
        match number & 1 {
            SLEEP => {
                let until = Instant::from_nanos(until);
                self.client.timer_thread.cancel_sleep(until, number >> 1);
            }
            _ => self.client.shared.leave(WaiterId(number >> 1)),
        }
    }

    fn spawn(&self, task: Task) {
        self.client.shared.adapt_to_caller();
        self.client.timer_thread.spawn(task);
    }

    fn now(&self) -> Instant {
        self.client.shared.now()
    }

    fn seed(&self) -> u64 {
        self.client.seed
    }
}

impl fmt::Debug for LocalDriver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LocalDriver")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Cluster;
    use std::sync::atomic::{AtomicU64, Ordering};
    use std::sync::mpsc;
    use std::time::Duration;
    use tikv_core::driver::{Endpoint, Io, Rpc, TransportError, TsoRequest, Why};
    use tikv_core::wire::Response;

    fn driver() -> Arc<dyn Driver> {
        Cluster::start().driver()
    }

    #[test]
    fn concurrent_sleeps_do_not_end_early() {
        let driver = driver();
        let io = Io::new(&driver, "nap");
        let nap = async |millis| {
            let from = io.now();
            let until = from + Duration::from_millis(millis);
            io.sleep_until(until, Why::Readiness).await;
            io.now().since(from).as_millis() as u64 >= millis
        };
        let naps = futures_util::future::join_all([30, 10, 20].map(nap));
        assert_eq!(pollster::block_on(naps), [true; 3]);
    }

    #[test]
    fn requests_complete_without_a_runtime() {
        let cluster = Cluster::builder().stores(1).start();
        let url: Arc<str> = cluster.pd_endpoints()[0].as_str().into();
        let driver = cluster.driver();
        let io = Io::new(&driver, "ask");
        let deadline = Instant::FAR_FUTURE;
        let command = Command::GetMembers(Default::default());
        pollster::block_on(async {
            let pd = Endpoint::pd(url.clone());
            let members = io.send(Rpc::new(&pd, &command, deadline)).await;
            assert!(matches!(members, Ok(Response::GetMembers(_))));
            let nowhere = Endpoint::store(9, "nowhere:1");
            let lost = io.send(Rpc::new(&nowhere, &command, deadline)).await;
            assert!(matches!(lost, Err(TransportError::Connect { .. })));
            let request = TsoRequest {
                url,
                cluster_id: 1,
                group: None,
                deadline,
            };
            assert!(io.timestamp(&request).await.is_ok());
        });
    }

    #[test]
    fn background_work_ends_with_the_last_client() {
        struct Told(mpsc::Sender<()>);
        impl Drop for Told {
            fn drop(&mut self) {
                self.0.send(()).expect("the test is waiting");
            }
        }
        let (told, ended) = mpsc::channel();
        let ticks = Arc::new(AtomicU64::new(0));
        let driver = driver();
        let (told, counted) = (Told(told), ticks.clone());
        Io::new(&driver, "parent").spawn("ticks", |io| async move {
            let _told = told;
            for _ in 0..3 {
                let until = io.now() + Duration::from_millis(1);
                io.sleep_until(until, Why::Heartbeat).await;
                counted.fetch_add(1, Ordering::Release);
            }
            // During a call of the driver, the task could be the one that holds the last clone.
            std::future::pending::<()>().await;
        });
        let clone = driver.clone();
        drop(driver);
        while ticks.load(Ordering::Acquire) < 3 {
            thread::sleep(Duration::from_millis(1));
        }
        assert!(ended.try_recv().is_err(), "the task has ended too early");
        drop(clone);
        assert_eq!(ended.try_recv(), Ok(()), "the thread has been waited for");
    }

    #[test]
    fn background_work_may_hold_the_last_clone() {
        let (told, ended) = mpsc::channel();
        let driver = driver();
        let own = driver.clone();
        Io::new(&driver, "parent").spawn("last", |io| async move {
            let until = io.now() + Duration::from_millis(20);
            io.sleep_until(until, Why::Heartbeat).await;
            drop(own);
            told.send(()).expect("the test is waiting");
        });
        drop(driver);
        assert!(ended.recv_timeout(Duration::from_secs(20)).is_ok());
    }

    #[test]
    fn clients_have_seeds_of_their_own() {
        let cluster = Cluster::builder().seed(7).start();
        let (first, second) = (cluster.driver().seed(), cluster.driver().seed());
        assert_ne!(first, second);
        let again = Cluster::builder().seed(7).start();
        assert_eq!(again.driver().seed(), first);
    }
}
