//! Calls while one of a store's four connections is stalled, slow or busy.

use futures_util::future::join_all;
use tikv_mock::network::Link;

use super::*;
use crate::common::simulated::ROUND_TRIP;

/// The time during which a run starts calls.
const RUN: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug)]
enum Fault {
    /// One connection loses all packets, until the client replaces it after 3 s.
    Stalled,
    /// One connection has a round trip of this many milliseconds, instead of 2.
    Slow(u64),
    /// The round trip takes 30 ms, and on one connection 120 ms.
    DistantAndSlow,
    /// The same, but the store has responded quickly before.
    LoadedAndSlow,
    /// One connection carries 100 kB a second.
    Narrow,
    /// Each connection carries 1 MB a second.
    AllNarrow,
    /// Each connection carries 10 MB a second, and another caller reads this many bytes again and
    /// again.
    LargeReads(usize),
    /// The same with writes.
    LargeWrites(usize),
}

#[derive(Clone, Copy, Debug)]
enum Load {
    /// Each caller starts a call when its last one has ended.
    Callers(u32),
    /// The same, but the callers begin 1 ms apart, so that they do not share one frame.
    Staggered(u32),
    /// A call starts each time that this many milliseconds have passed.
    Every(u32),
}

/// Returns the latencies of gets of a value with `bytes`. A fault of one connection hits the one
/// with the index `bad`.
async fn latencies(fault: Fault, bad: usize, load: Load, bytes: usize) -> Vec<Duration> {
    let with_round_trip = |ms| Link::default().latency(Duration::from_millis(ms) / 2);
    let setup = Setup::new().await;
    if matches!(fault, Fault::DistantAndSlow) {
        setup.network.set_link(&setup.store, with_round_trip(30));
    }
    let raw = setup.raw(setup.config()).await;
    let connections = setup.store_connections();
    assert_eq!(connections.len(), 4);
    raw.put("k", vec![7; bytes]).await.unwrap();
    let limit_all = |rate| {
        let link = Link::default().bytes_per_second(rate);
        setup.network.set_link(&setup.store, link);
    };
    match fault {
        Fault::Stalled => connections[bad].lose_packets(),
        Fault::Slow(ms) => connections[bad].set_link(with_round_trip(ms)),
        Fault::DistantAndSlow => connections[bad].set_link(with_round_trip(120)),
        Fault::LoadedAndSlow => {
            setup.network.set_link(&setup.store, with_round_trip(30));
            connections[bad].set_link(with_round_trip(120));
        }
        Fault::Narrow => connections[bad].set_link(Link::default().bytes_per_second(100_000)),
        Fault::AllNarrow => limit_all(1_000_000),
        Fault::LargeReads(large) | Fault::LargeWrites(large) => {
            raw.put("large", vec![7; large]).await.unwrap();
            limit_all(10_000_000);
        }
    }

    let began = Instant::now();
    let timed_get = async || {
        let began = Instant::now();
        assert_eq!(raw.get("k").await.unwrap().unwrap().len(), bytes);
        began.elapsed()
    };
    let caller = async |start| {
        tokio::time::sleep_until(began + start).await;
        let mut latencies = Vec::new();
        while began.elapsed() < RUN {
            latencies.push(timed_get().await);
        }
        latencies
    };
    let gets = async {
        match load {
            Load::Callers(count) | Load::Staggered(count) => {
                let step = Duration::from_millis(matches!(load, Load::Staggered(_)).into());
                join_all((0..count).map(|index| caller(step * index)))
                    .await
                    .concat()
            }
            Load::Every(ms) => {
                let starts = (0..).map(|index| Duration::from_millis(1) * ms * index);
                let get_at = async |start| {
                    sleep(start).await;
                    timed_get().await
                };
                join_all(starts.take_while(|start| *start < RUN).map(get_at)).await
            }
        }
    };
    let large_calls = async {
        while began.elapsed() < RUN {
            match fault {
                Fault::LargeReads(_) => _ = raw.get("large").await.unwrap(),
                Fault::LargeWrites(large) => raw.put("large", vec![7; large]).await.unwrap(),
                _ => break,
            }
        }
    };
    tokio::join!(gets, large_calls).0
}

/// The mean latency in milliseconds. A fault of one connection hits each of them in one run.
async fn mean_ms(fault: Fault, load: Load, bytes: usize) -> f64 {
    let runs = match fault {
        Fault::AllNarrow | Fault::LargeReads(_) | Fault::LargeWrites(_) => 1,
        _ => 4,
    };
    let mut all = Vec::new();
    for bad in 0..runs {
        all.extend(latencies(fault, bad, load, bytes).await);
    }
    all.iter().sum::<Duration>().as_secs_f64() * 1e3 / all.len() as f64
}

/// The limits are the results of 0.1.3, which sent each frame on the next connection.
#[tokio::test(start_paused = true)]
async fn calls_are_no_slower_than_with_round_robin() {
    for (fault, load, bytes, round_robin_ms) in [
        (Fault::Stalled, Load::Every(10), 100, 208.3),
        (Fault::Stalled, Load::Callers(1), 100, 1234.1),
        (Fault::Stalled, Load::Callers(16), 100, 1230.7),
        (Fault::Slow(4), Load::Every(10), 100, 2.5),
        (Fault::Slow(4), Load::Callers(1), 100, 2.5),
        (Fault::Slow(10), Load::Every(10), 100, 4.0),
        (Fault::Slow(40), Load::Every(10), 100, 11.5),
        (Fault::Narrow, Load::Every(10), 1_000, 5.0),
        (Fault::Narrow, Load::Callers(16), 1_000, 46.8),
        (Fault::Narrow, Load::Every(10), 16_000, 403.2),
        (Fault::DistantAndSlow, Load::Staggered(16), 100, 52.5),
        (Fault::LoadedAndSlow, Load::Staggered(16), 100, 52.5),
        (Fault::AllNarrow, Load::Every(1), 3_000, 7.0),
        (Fault::LargeReads(60_000), Load::Every(1), 100, 4.2),
        (Fault::LargeWrites(60_000), Load::Every(1), 100, 4.2),
        (Fault::AllNarrow, Load::Every(10), 16_000, 20.0),
        (Fault::LargeReads(1_000_000), Load::Every(10), 100, 5.0),
        (Fault::LargeReads(1_000_000), Load::Every(1), 100, 15.9),
        (Fault::LargeWrites(1_000_000), Load::Every(10), 100, 5.0),
        (Fault::LargeWrites(1_000_000), Load::Every(1), 100, 15.9),
    ] {
        let mean = mean_ms(fault, load, bytes).await;
        // The backoff after a stall has jitter.
        let is_stalled = matches!(fault, Fault::Stalled);
        let limit = round_robin_ms * if is_stalled { 1.03 } else { 1.005 };
        assert!(mean <= limit, "{fault:?}, {load:?}, {bytes} bytes: {mean}");
    }
}

/// With round robin, the bad connection would get a quarter of the calls.
#[tokio::test(start_paused = true)]
async fn under_load_a_bad_connection_delays_few_calls() {
    for (fault, load) in [
        (Fault::Stalled, Load::Every(1)),
        (Fault::Slow(10), Load::Every(1)),
        (Fault::Slow(40), Load::Callers(1)),
        (Fault::Narrow, Load::Every(1)),
    ] {
        for bad in 0..4 {
            let all = latencies(fault, bad, load, 100).await;
            let delayed = all.iter().filter(|it| **it > ROUND_TRIP).count();
            let calls = all.len();
            assert!(
                delayed * 25 <= calls,
                "{fault:?}, {load:?}: {delayed} of {calls}"
            );
        }
    }
}
