//! Single requests to one region, from the choice of a replica to the last backoff, against stores
//! that fail as a test says. (client-go: the tests of `RegionRequestSender`)
//!
//! | file | contents |
//! |---|---|
//! | `script` | the stores, and the names of their failures |
//! | `access_paths` | client-go's tables of errors and attempts |
//! | `edge_cases` | tables and scenarios that client-go lacks |
//! | `stale_reads` | stale reads from two zones while stores fail |
//! | `one_store`, `three_stores` | longer scenarios |
//!
//! A line of a table is `request | errors, one per attempt | attempts | outcome`. Stores 1 to 3
//! have a voter each, store 1 leads, and the first of equal replicas is taken. A line that begins
//! with `+` keeps the client of the line before.
//!
//! | request | |
//! |---|---|
//! | `read` `follower` `mixed` `prefer` `learner` `stale` | a get |
//! | `write` `put` | a prewrite, a raw put |
//! | `T` `T5` | an attempt may take 1 s, 5 ms |
//! | `@2` | the label of store 2 is preferred |
//! | `thr10` | replicas that are busy for more than 10 ms are avoided |
//! | `budget5` `seed5` | the backoff budget in ms; equal replicas are drawn with this seed |
//! | `wait` | the backoff before the region is located again is part of the request |
//! | `dropped` `expired` | the caller gives up during, or before, the first attempt |
//! | `stats` | the caller collects statistics |
//! | `due` | the outcome ends with `due` if the region is then due for a reload |
//! | `fwd` `nextgen` | options of the client |
//! | `one` `two` `l2` `tiflash` | so many stores; store 2 leads; store 4 runs TiFlash |
//! | `slow1` `lost1` `unknown1` | store 1 is slow, unreachable, or of unknown liveness |
//! | `failed1` | store 1 has failed since the region was loaded, and is back |
//! | `unchecked1` | the same, but PD has not confirmed its address yet |
//!
//! An attempt is a store with `L` (plain), `R` (replica read) or `S` (stale read); `2>1L` is
//! forwarded by store 2. The outcome is `ok`, `failed` or `again` (the region must be located
//! again), perhaps with `:cause`, then the backoffs, then `x` if the region is invalid.
//!
//! Two intended differences from client-go have marks of their own. `s` is a stale read at the
//! leader, which is sent as a plain read. `lost` is a store that fails its health check: the
//! request moves on at once, where client-go has one `tikvRPC` backoff. Also, a request never
//! goes to a follower only because the leader was busy twice: a test read does that.

mod access_paths;
mod edge_cases;
mod one_store;
mod script;
mod stale_reads;
mod three_stores;

use futures_util::FutureExt;
use tikv_proto::kvrpcpb::{PrewriteRequest, RawPutRequest};

use self::script::{Attempt, Scripted};
use super::*;
use crate::base::Random;
use crate::call::{CallOptions, RequestSource};
use crate::dispatch::{RequestKind, SendOptions, SendOutcome, send};
use crate::replica::ReplicaChoice;
use crate::telemetry::stats::Stats;
use crate::wire::{RegionResponse, TikvRequest};

/// A client whose requests go to scripted stores.
struct Sender {
    world: World,
    stores: Arc<Scripted>,
    stats: Stats,
}

/// The record of one request.
struct Report {
    attempts: Vec<Attempt>,
    /// The first word of the outcome.
    end: &'static str,
    /// The rest of the outcome.
    effects: String,
    cause: Option<Error>,
}

impl Sender {
    fn new(words: &str) -> Self {
        let has = |word: &str| has_word(words, word);
        let sizes = [("one", 1), ("two", 2), ("learner", 4), ("tiflash", 4)];
        let size = sizes.into_iter().find(|(word, _)| has(word));
        let size = size.map_or(3, |(_, size)| size);
        let mut servers = Servers::new(size);
        (1..=size).for_each(|id| servers.label(id, "id", &id.to_string()));
        servers.region(1).leader = Some(number(words, "l").unwrap_or(1));
        if has("learner") {
            servers.region(1).meta.peers[3].role = metapb::PeerRole::Learner.into();
        }
        if has("tiflash") {
            servers.label(4, "engine", "tiflash");
        }
        let world = World::connect(TimedDriver::new(servers), |config| {
            config.forwarding = has("fwd");
            config.next_gen = has("nextgen");
            config.stores.max_in_flight = std::num::NonZeroU32::new(MAX_IN_FLIGHT);
        });
        world.locate("key");
        let now = world.now();
        for id in 1..=size {
            let store = world.store(id);
            let is = |state: &str| has(&format!("{state}{id}"));
            if is("slow") {
                store.health().on(crate::health::Signal::Score(100), now);
            }
            if is("lost") {
                store.on_probed(Liveness::Unreachable, now);
            }
            if is("unknown") {
                store.on_probed(Liveness::Unknown, now);
            }
            if is("failed") || is("unchecked") {
                store.fail(store.fail_epoch(), now);
            }
            if is("failed") {
                let listed = world.servers().store(id).clone();
                world.cluster.stores.table.resolve(id, Some(&listed));
            }
        }
        let stores = Scripted::new(world.driver.clone());
        Sender {
            world,
            stores,
            stats: Stats::new(),
        }
    }

    /// Sends a request to the current region.
    fn send(&self, request: &str) -> Report {
        self.send_to(&self.world.locate("key"), request)
    }

    fn send_to(&self, region: &Arc<CachedRegion>, request: &str) -> Report {
        let (end, cause) = if has_word(request, "write") {
            let message = PrewriteRequest::default();
            self.run(region, request, message, RequestKind::Write, drop)
        } else if has_word(request, "put") {
            let message = RawPutRequest::default();
            self.run(region, request, message, RequestKind::Write, drop)
        } else {
            let message = GetRequest::default();
            self.run(region, request, message, RequestKind::Get, |response| {
                assert_eq!(response.value, "value");
            })
        };
        let (attempts, mut effects) = self.stores.take_record();
        if region.invalid_reason().is_some() {
            effects += " x";
        }
        if has_word(request, "due") && region.has_flag(Flag::DelayedPending) {
            effects += " due";
        }
        Report {
            attempts,
            end,
            effects,
            cause,
        }
    }

    fn run<C: TikvRequest<Response: RegionResponse>>(
        &self,
        region: &Arc<CachedRegion>,
        request: &str,
        message: C,
        kind: RequestKind,
        check_response: impl FnOnce(C::Response),
    ) -> (&'static str, Option<Error>) {
        let driver: Arc<dyn Driver> = self.stores.clone();
        let io = Io::new(&driver, "test");
        let options = self.options(request);
        let budget = number(request, "budget").unwrap_or(40_000);
        let deadline = has_word(request, "expired").then(|| self.world.now());
        let mut call = Call::new(&io, &options, budget as u32).with_deadline(deadline);
        let cluster = &self.world.cluster;
        let how = SendOptions::new(kind);
        let sending = send(cluster, &mut call, region, message, &how);
        if has_word(request, "dropped") {
            assert!(sending.now_or_never().is_none());
            return ("dropped", None);
        }
        match self.world.driver.block_on(sending).outcome {
            Ok(SendOutcome::Response(response)) => {
                check_response(response);
                ("ok", None)
            }
            Ok(SendOutcome::Relocate(again)) if has_word(request, "wait") => {
                let waiting = again.back_off(&mut call);
                ("again", self.world.driver.block_on(waiting).err())
            }
            Ok(SendOutcome::Relocate(again)) => ("again", Some(again.into_cause())),
            Err(error) => ("failed", Some(error)),
        }
    }

    fn options(&self, request: &str) -> CallOptions {
        let config = ProtocolConfig::clone(&self.world.cluster.call_options.config);
        let seed = number(request, "seed").unwrap_or(Random::ZEROS);
        let mut options = CallOptions::new(config, seed);
        options.set_source(&RequestSource::from("test"));
        if has_word(request, "stats") {
            options.set_observers(|observers| observers.set_stats(&self.stats));
        }
        let reads = &mut options.reads;
        for word in request.split_whitespace() {
            match word {
                "follower" => reads.replicas = ReplicaChoice::Fixed(ReplicaRead::Follower),
                "mixed" => reads.replicas = ReplicaChoice::Fixed(ReplicaRead::Mixed),
                "prefer" => reads.replicas = ReplicaChoice::Fixed(ReplicaRead::PreferLeader),
                "learner" => reads.replicas = ReplicaChoice::Fixed(ReplicaRead::Learner),
                "stale" => reads.stale_read = true,
                _ => {}
            }
        }
        let timeout = number(request, "T").or(has_word(request, "T").then_some(1_000));
        reads.attempt_timeout = timeout.map(Duration::from_millis);
        reads.busy_threshold = Duration::from_millis(number(request, "thr").unwrap_or(0));
        reads.set_labels(number(request, "@").map(|id| ("id", id.to_string())));
        options
    }

    /// Sends a request, and checks its attempts and its outcome.
    #[track_caller]
    fn expect(&self, request: &str, attempts: &str, outcome: &str) -> Report {
        let report = self.send(request);
        assert_eq!(report.mismatch(attempts, outcome), None, "{request}");
        report
    }

    /// Checks that the statistics since the last call have so many gets, and no other request.
    #[track_caller]
    fn assert_counted_gets(&self, count: u64) {
        let commands = self.stats.take().commands;
        let counts = commands.iter().map(|(name, tally)| (*name, tally.count));
        assert_eq!(Vec::from_iter(counts), [("Get", count)]);
    }

    /// Drops the region from the cache, and loads it with this leader.
    fn reload(&self, leader: u64) -> Arc<CachedRegion> {
        self.world.servers().region(1).leader = Some(leader);
        self.world.invalidate(&self.world.locate("key"));
        self.world.locate("key")
    }

    /// Starts the stopped stores, and waits for their next health check.
    fn restart(&self) {
        let stopped = std::mem::take(&mut self.world.servers().stopped);
        self.world.sleep(3_000);
        for store in stopped {
            assert_eq!(self.world.store(store).liveness(), Liveness::Reachable);
        }
    }
}

impl Report {
    /// The attempts and the outcome, if they are not the expected ones.
    fn mismatch(&self, attempts: &str, outcome: &str) -> Option<String> {
        let path = self.each(Attempt::to_string).join(" ");
        let cause = match &self.cause {
            _ if !outcome.contains(':') => String::new(),
            Some(Error::Region(refusal)) => format!(":{}", refusal.error),
            other => format!(":{other:?}"),
        };
        let got = format!("{path} | {}{cause}{}", self.end, self.effects);
        (got != format!("{} | {outcome}", attempts.replace('s', "L"))).then_some(got)
    }

    fn each<T>(&self, part: impl Fn(&Attempt) -> T) -> Vec<T> {
        self.attempts.iter().map(part).collect()
    }
}

const MAX_IN_FLIGHT: u32 = 500;

fn has_word(words: &str, word: &str) -> bool {
    words.split_whitespace().any(|other| other == word)
}

/// The number in the word that begins with `prefix`.
fn number(words: &str, prefix: &str) -> Option<u64> {
    let mut words = words.split_whitespace();
    words.find_map(|word| word.strip_prefix(prefix)?.parse().ok())
}

/// Runs the lines of a table.
#[track_caller]
fn check(table: &str) {
    let mut last = None;
    let mut wrong = Vec::new();
    for line in table.lines().map(str::trim).filter(|line| !line.is_empty()) {
        let columns: Vec<&str> = line.split('|').map(str::trim).collect();
        let [request, errors, attempts, outcome] = columns[..] else {
            panic!("not a line: {line}");
        };
        let sender = if request.starts_with('+') {
            last.as_ref().unwrap()
        } else {
            &*last.insert(Sender::new(request))
        };
        sender.stores.fail_with(errors);
        let report = sender.send(request.trim_start_matches('+'));
        let got = report.mismatch(attempts, outcome);
        wrong.extend(got.map(|got| format!("{line}\n    got: {got}")));
    }
    assert!(wrong.is_empty(), "\n{}", wrong.join("\n"));
}
