//! Name lookups, one for each name at a time.
//!
//! Each attempt to connect looks its name up again, so that it follows a server that has moved. But
//! a lookup can take longer than the attempt: glibc waits 5 s for a name server that is down. So
//! the result of a slow lookup is kept, and serves the attempts whose own lookup is slow too.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{io, thread};

use futures_util::FutureExt;
use futures_util::future::Shared;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::runtime::sync::lock;

/// The time from which a lookup is slow. If a fifth of the connect timeout is shorter, that applies
/// instead.
const SLOW: Duration = Duration::from_secs(1);
/// The time for which the result of a slow lookup is kept.
const KEPT_FOR: Duration = Duration::from_secs(600);

/// The blocking function that resolves a name.
type ResolveFn = fn(&str) -> io::Result<Vec<SocketAddr>>;
type Addresses = Result<Vec<SocketAddr>, String>;

/// The lookups of one driver.
#[derive(Debug)]
pub(super) struct NameLookups {
    look_up: ResolveFn,
    /// The time from which a lookup is slow.
    slow: Duration,
    names: Mutex<KnownNames>,
}

#[derive(Debug, Default)]
struct KnownNames {
    pending: BTreeMap<String, Arc<NameLookup>>,
    /// The addresses of the names whose last lookup was slow.
    kept: BTreeMap<String, KeptAddresses>,
}

/// The result of a slow lookup.
#[derive(Clone, Debug)]
struct KeptAddresses {
    addresses: Vec<SocketAddr>,
    ended_at: Instant,
}

impl KeptAddresses {
    fn is_fresh(&self) -> bool {
        self.ended_at.elapsed() < KEPT_FOR
    }
}

/// A lookup that is running.
#[derive(Debug)]
pub(super) struct NameLookup {
    pub(super) name: String,
    pub(super) began: Instant,
    result: Shared<oneshot::Receiver<Addresses>>,
}

impl NameLookups {
    pub(super) fn new(look_up: ResolveFn, connect_timeout: Duration) -> Arc<Self> {
        Arc::new(NameLookups {
            look_up,
            slow: SLOW.min(connect_timeout / 5),
            names: Mutex::default(),
        })
    }

    /// The addresses of a name. Calls `on_wait` if it has to wait for the end of a lookup, which
    /// continues if the future is dropped.
    pub(super) async fn resolve(
        self: &Arc<Self>,
        name: &str,
        on_wait: impl FnOnce(Arc<NameLookup>),
    ) -> io::Result<Vec<SocketAddr>> {
        let lookup = self.join_or_start(name)?;
        let result = lookup.result.clone();
        let received = match self.kept_addresses(name) {
            // Wait briefly: the name server may be fast again, and have a newer address.
            Some(kept) => {
                let wait = (self.slow / 10).saturating_sub(lookup.began.elapsed());
                match timeout(wait, result).await {
                    Ok(received) => received,
                    Err(_) => return Ok(kept),
                }
            }
            None => {
                on_wait(lookup);
                result.await
            }
        };
        // The channel fails only if the thread of the lookup has panicked.
        let addresses = received.map_err(io::Error::other)?;
        addresses.map_err(io::Error::other)
    }

    fn kept_addresses(&self, name: &str) -> Option<Vec<SocketAddr>> {
        let kept = lock(&self.names).kept.get(name).cloned()?;
        kept.is_fresh().then_some(kept.addresses)
    }

    /// Starts the lookup of a name unless it is running.
    fn join_or_start(self: &Arc<Self>, name: &str) -> io::Result<Arc<NameLookup>> {
        let mut names = lock(&self.names);
        if let Some(running) = names.pending.get(name) {
            return Ok(running.clone());
        }

        let (sender, result) = oneshot::channel();
        let this = self.clone();
        let began = Instant::now();
        let owned_name = name.to_owned();
        // A lookup can't be cancelled, so on one of tokio's blocking threads it would delay the
        // shutdown of the runtime.
        thread::Builder::new()
            .name("tikv-lookup".into())
            .spawn(move || {
                let found = (this.look_up)(&owned_name).map_err(|error| error.to_string());
                this.on_ended(owned_name, began.elapsed(), &found);
                // All attempts may have ended.
                let _ = sender.send(found);
            })?;

        let lookup = Arc::new(NameLookup {
            name: name.to_owned(),
            began,
            result: result.shared(),
        });
        // `names` is still locked, so the new thread can remove this entry only after this line.
        names.pending.insert(name.to_owned(), lookup.clone());
        Ok(lookup)
    }

    fn on_ended(&self, name: String, took: Duration, found: &Addresses) {
        let mut names = lock(&self.names);
        names.pending.remove(&name);
        names.kept.remove(&name);
        if let Ok(addresses) = found
            && took >= self.slow
        {
            names.kept.retain(|_, kept| kept.is_fresh());
            let kept = KeptAddresses {
                addresses: addresses.clone(),
                ended_at: Instant::now(),
            };
            names.kept.insert(name, kept);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU16, Ordering};

    use tokio::runtime::Runtime;

    use super::*;

    /// Waits for a gate, and returns the number of the lookup as the port.
    fn numbered(gate: &Mutex<()>, count: &AtomicU16) -> io::Result<Vec<SocketAddr>> {
        drop(gate.lock());
        let number = count.fetch_add(1, Ordering::SeqCst);
        Ok(vec![([127, 0, 0, 1], number).into()])
    }

    fn port(runtime: &Runtime, lookups: &Arc<NameLookups>) -> u16 {
        runtime.block_on(lookups.resolve("tikv0", drop)).unwrap()[0].port()
    }

    #[test]
    fn a_name_is_looked_up_once_at_a_time_and_a_fast_result_is_not_kept() {
        static GATE: Mutex<()> = Mutex::new(());
        static COUNT: AtomicU16 = AtomicU16::new(0);
        let mut lookups = NameLookups::new(|_| numbered(&GATE, &COUNT), Duration::MAX);
        Arc::get_mut(&mut lookups).unwrap().slow = Duration::MAX;
        let runtime = Runtime::new().unwrap();
        let closed = GATE.lock();
        let joined = Vec::from_iter((0..30).map(|_| lookups.join_or_start("tikv0").unwrap()));
        drop(closed);
        for lookup in joined {
            let found = runtime.block_on(lookup.result.clone()).unwrap();
            assert_eq!(found.unwrap()[0].port(), 0);
        }
        assert_eq!(lookups.kept_addresses("tikv0"), None);
        assert_eq!(port(&runtime, &lookups), 1);
    }

    #[test]
    fn a_slow_result_serves_later_attempts_until_the_next_lookup_has_ended() {
        static GATE: Mutex<()> = Mutex::new(());
        static COUNT: AtomicU16 = AtomicU16::new(0);
        // With this timeout, every lookup is slow.
        let lookups = NameLookups::new(|_| numbered(&GATE, &COUNT), Duration::ZERO);
        let runtime = Runtime::new().unwrap();
        let mut running = lookups.join_or_start("tikv0").unwrap();
        for number in 0..3 {
            runtime.block_on(running.result.clone()).unwrap().unwrap();
            let _closed = GATE.lock();
            assert_eq!([(); 2].map(|()| port(&runtime, &lookups)), [number; 2]);
            running = lock(&lookups.names).pending["tikv0"].clone();
        }
        lookups.on_ended("other".into(), SLOW, &Ok(Vec::new()));
        lookups.on_ended("other".into(), SLOW, &Err("unknown".into()));
        assert_eq!(lookups.kept_addresses("other"), None);
    }
}
