//! The ordering rules and the errors of a feed, as tables.

use std::num::NonZeroU32;
use std::task::Poll;
use std::time::Duration;

use tikv_proto::cdcpb::change_data_request::Request;
use tikv_proto::cdcpb::event::row::OpType;
use tikv_proto::cdcpb::event::{self, Entries, LogType, Row};
use tikv_proto::cdcpb::{self, ChangeDataEvent, ChangeDataRequest, ResolvedTs};

use super::{FeedMachine, FeedStep, LocateJob, SafePointJob};
use crate::base::{Error, Instant, KeyCodec, KeyMode, KeyRange, Random};
use crate::driver::Endpoint;
use crate::feed::FeedLimits;
use crate::feed::activity::StreamActivity;
use crate::feed::scope::{FeedScope, RegionLeader};
use crate::routing::RegionVerId;

const START: u64 = 10;
const STORE: u64 = 1;

/// A feed of `b..h`, and the steps that it has asked for.
struct Script {
    feed: FeedMachine,
    now: Instant,
    activity: StreamActivity,
    /// The regions that lookups find.
    regions: Vec<RegionLeader>,
    registrations: Vec<ChangeDataRequest>,
    lookups: Vec<LocateJob>,
    checks: Vec<SafePointJob>,
    output: Vec<String>,
}

fn region(id: u64, ver: u64, start: &'static str, end: &'static str) -> RegionLeader {
    RegionLeader {
        region: RegionVerId {
            id,
            conf_ver: 1,
            ver,
        },
        range: KeyRange::from(start..end),
        store: STORE,
        endpoint: Endpoint::store(STORE, "store"),
    }
}

impl Script {
    fn new(regions: Vec<RegionLeader>, max_bytes: usize) -> Self {
        let codec = KeyCodec::new(KeyMode::Txn, None);
        let mut scope = FeedScope::new(KeyRange::from("b".."h"), codec, 1).unwrap();
        scope.old_values = true;
        let now = Instant::ZERO;
        let leaders = regions.clone();
        let limits = FeedLimits {
            memory: max_bytes,
            commit: max_bytes,
            disk: None,
        };
        let mut script = Script {
            feed: FeedMachine::new(
                scope,
                START.into(),
                leaders,
                limits,
                NonZeroU32::MIN,
                Random::new(1),
                now,
            ),
            now,
            activity: StreamActivity::new(now),
            regions,
            registrations: Vec::new(),
            lookups: Vec::new(),
            checks: Vec::new(),
            output: Vec::new(),
        };
        script.drain();
        script
    }

    /// Takes all batches and steps.
    fn drain(&mut self) {
        while let Poll::Ready(Some(next)) = self.feed.poll_batch() {
            let Ok(batch) = next.inspect_err(|error| self.output.push(name_of(error))) else {
                continue;
            };
            for change in batch.changes {
                let text = |value: &[u8]| String::from_utf8_lossy(value).into_owned();
                let value = change.value.as_deref().map_or("-".into(), text);
                let old = change.old_value.map(|it| format!("<{}", text(&it)));
                let key = change.key;
                let ts = change.commit_ts;
                let old = old.unwrap_or_default();
                self.output.push(format!("{key}={value}{old}@{ts}"));
            }
            self.output.push(format!("|{}", batch.checkpoint));
        }
        for step in self.feed.take_steps() {
            match step {
                FeedStep::Send(_, _, request) => match request.request {
                    Some(Request::Register(_)) => self.registrations.push(request),
                    _ => self.output.push("deregister".into()),
                },
                FeedStep::Locate(job) => self.lookups.push(job),
                FeedStep::CheckSafePoint(job) => self.checks.push(job),
                FeedStep::Close(_) => self.output.push("close".into()),
                FeedStep::CancelAll => self.output.push("cancel".into()),
                FeedStep::ResolveLocks(_) | FeedStep::Report(_) | FeedStep::Measure(_) => {}
            }
        }
    }

    fn send(&mut self, (region_id, request_id): (u64, u64), event: event::Event) {
        let event = cdcpb::Event {
            region_id,
            request_id,
            event: Some(event),
            ..Default::default()
        };
        let message = ChangeDataEvent {
            events: vec![event],
            resolved_ts: None,
        };
        self.activity.on_message(&message, self.now);
        self.feed.on_message(STORE, message, self.now);
    }

    /// Runs inputs that are separated by `;`. `to N` sends the next ones to the Nth registration;
    /// by default they go to the latest.
    fn run(&mut self, inputs: &str) -> String {
        let mut target: Option<usize> = None;
        for input in inputs.split(';') {
            let words: Vec<&str> = input.split_whitespace().collect();
            let number = |index: usize| words[index].parse::<u64>().unwrap();
            let to = &self.registrations[target.unwrap_or(self.registrations.len() - 1)];
            let id = (to.region_id, to.request_id);
            match words[0] {
                "to" => target = Some(number(1) as usize),
                "resolved" => {
                    let resolved_ts = Some(ResolvedTs {
                        regions: vec![to.region_id],
                        ts: number(1),
                        request_id: to.request_id,
                    });
                    let events = Vec::new();
                    let message = ChangeDataEvent {
                        events,
                        resolved_ts,
                    };
                    self.activity.on_message(&message, self.now);
                    self.feed.on_message(STORE, message, self.now);
                }
                "error" => self.send(id, event::Event::Error(Default::default())),
                "located" => {
                    for job in std::mem::take(&mut self.lookups) {
                        let leaders = self.regions.clone();
                        self.feed.on_located(&job, leaders, None, self.now);
                    }
                }
                "checked" | "too-old" => {
                    for job in std::mem::take(&mut self.checks) {
                        let start_ts = job.from;
                        let safe_point = job.from.next();
                        let too_old = Error::SnapshotTooOld {
                            start_ts,
                            safe_point,
                        };
                        let result = if words[0] == "checked" {
                            Ok(())
                        } else {
                            Err(too_old)
                        };
                        self.feed.on_checked(job, result, self.now);
                    }
                }
                "wait" => {
                    self.now = self.now + Duration::from_secs(number(1));
                    self.feed.on_activity(STORE, self.activity);
                    self.feed.on_tick(START.into(), self.now);
                }
                _ => {
                    let entries = vec![row(&words)];
                    self.send(id, event::Event::Entries(Entries { entries }));
                }
            }
            self.drain();
        }
        std::mem::take(&mut self.output).join(" ")
    }
}

/// `KIND KEY[=VALUE[<OLD]] START [COMMIT]`; the value `-` is a deletion.
fn row(words: &[&str]) -> Row {
    let kind = LogType::from_str_name(&words[0].to_uppercase()).unwrap();
    let write = words.get(1).copied().unwrap_or_default();
    let (key, value) = write.split_once('=').unwrap_or((write, ""));
    let (value, old_value) = value.split_once('<').unwrap_or((value, ""));
    let number = |index: usize| words.get(index).map_or(0, |it| it.parse().unwrap());
    let op = match value {
        "-" => OpType::Delete,
        "?" => OpType::Unknown,
        _ => OpType::Put,
    };
    Row {
        r#type: kind.into(),
        op_type: op.into(),
        key: key.to_owned().into(),
        value: value.to_owned().into(),
        old_value: old_value.to_owned().into(),
        start_ts: number(2),
        commit_ts: number(3),
        ..Default::default()
    }
}

fn name_of(error: &Error) -> String {
    let name = format!("{error:?}");
    let name = name.split([' ', '(']).next();
    name.unwrap_or_default().to_owned()
}

fn check(max_bytes: usize, table: &[(&str, &str, &str)]) {
    for (rule, inputs, expected) in table {
        let inputs = inputs.replace("live", "initialized; checked");
        let output = Script::new(vec![region(7, 1, "a", "k")], max_bytes).run(&inputs);
        assert_eq!(output, *expected, "{rule}");
    }
}

#[test]
fn committed_rows_are_delivered_in_order_once_they_are_resolved() {
    #[rustfmt::skip]
    check(1 << 20, &[
        ("keys outside the range and unknown rows are ignored",
         "live; committed a=1 11 12; committed h=1 11 12; unknown c 11 12; resolved 20", "|20"),
        ("so are the events of an earlier registration",
         "error; located; live; to 0; committed c=1 11 12; resolved 30; error; to 1; resolved 20", "|20"),
        ("a commit has the values of its prewrite",
         "live; prewrite c=1<0 11; prewrite d=-<0 11; prewrite e= 11; commit c 11 12; commit d 11 12; commit e 11 12; resolved 20",
         "c=1<0@12 d=-<0@12 e=@12 |20"),
        ("after the scan, a prewrite replaces an earlier one",
         "prewrite c=1 11; live; prewrite c= 11; commit c 11 12; resolved 20", "c=@12 |20"),
        ("during the scan, equal prewrites leave no doubt",
         "prewrite c=1 11; prewrite c=1 11; live; commit c 11 12; resolved 20", "c=1@12 |20"),
        ("different ones do, and the next pass scans the commit",
         "prewrite c=2 11; prewrite c=1 11; prewrite c=1 11; live; commit c 11 15; resolved 20; located; committed c=2 11 15; live; resolved 21",
         "|14 cancel c=2@15 |21"),
        ("a prewrite after the scan ends the doubt",
         "prewrite c=2 11; prewrite c=- 11; live; prewrite c=3 11; commit c 11 12; resolved 20", "c=3@12 |20"),
        ("a commit waits for the prewrite from the scan",
         "commit c 11 12; prewrite c=1 11; live; resolved 20", "c=1@12 |20"),
        ("so does a rollback, which does not undo a commit",
         "rollback c 11; commit d 12 13; rollback d 12; prewrite c=1 11; prewrite d=1 12; live; resolved 20", "d=1@13 |20"),
        ("a value is never guessed", "live; commit c=1 11 15; resolved 20", "|14 cancel"),
        ("a late secondary from before the start needs no prewrite", "live; commit c 5 10; resolved 20", "|20"),
        ("a rollback removes the prewrite",
         "live; rollback d 11; prewrite c=1 11; rollback c 11; commit c 11 15; resolved 20", "|14 cancel"),
        ("versions count only after the start",
         "committed c=1 9 10; committed c=2<1 10 11; live; resolved 20", "c=2<1@11 |20"),
        ("a change needs an operation", "committed c=? 11 12", "Protocol cancel"),
        ("a resolved timestamp does not count during the scan", "resolved 20; live", ""),
        ("or before the safe point is checked", "initialized; resolved 20", ""),
        ("but right after that", "initialized; resolved 20; checked", "|20"),
        ("a failed check ends the feed", "committed c=1 11 12; initialized; resolved 20; too-old", "SnapshotTooOld cancel"),
        ("the check of an earlier scan does not count", "initialized; error; located; checked; initialized; resolved 20", ""),
        ("it counts only upwards", "live; resolved 5; resolved 20; resolved 15; resolved 20", "|20"),
        ("a commit below it is an error", "live; resolved 20; committed c=1 19 20", "|20 Protocol cancel"),
        ("a new registration repeats changes",
         "live; committed c=1 11 12; resolved 12; committed c=2 13 14; error; located; committed c=2 13 14; committed c=1 11 12; live; resolved 20",
         "c=1@12 |12 c=2@14 |20"),
        ("the end of a registration drops its prewrites, and keeps its changes",
         "live; prewrite c=1 11; committed d=1 11 12; error; located; live; commit c 11 15; resolved 20", "d=1@12 |14 cancel"),
        ("changes are ordered by commit, start and key",
         "live; committed c=1 11 19; committed b=1 13 15; committed e=1 12 15; committed d=1 12 15; committed c=2 20 21; resolved 20",
         "d=1@15 e=1@15 b=1@15 c=1@19 |20"),
    ]);
}

#[test]
fn a_full_feed_drops_prewrites_and_then_its_newest_changes() {
    // Room for four changes or prewrites.
    #[rustfmt::skip]
    check(1_600, &[
        ("the largest transaction loses its prewrites first",
         "live; prewrite b=1 11; prewrite c=1 12; prewrite d=1 12; prewrite e=1 12; prewrite f=1 12; commit b 11 13; commit c 12 15; resolved 20",
         "b=1@13 |14 cancel"),
        ("a prewrite from the scan may be older than a dropped one",
         "prewrite b=1 11; prewrite c=2 11; prewrite d=1 11; prewrite e=1 11; prewrite f=1 11; prewrite c=1 11; live; commit c 11 15; resolved 20",
         "|14 cancel"),
        ("a commit that waits for the scan is not lost",
         "commit b 11 15; commit c 11 15; commit d 11 15; commit e 11 15; commit f 11 15; live; resolved 20", "|14 cancel"),
        ("the newest changes wait for the next pass",
         "committed b=1 1 15; committed c=1 1 14; committed d=1 1 13; committed e=1 1 12; committed f=1 1 11; committed g=1 1 13; live; resolved 20",
         "f=1@11 e=1@12 |12 cancel"),
        ("no prewrite is kept beside a commit that takes most of the limit",
         "live; committed b=1 1 15; committed c=1 1 15; committed d=1 1 15; committed e=1 1 15; prewrite f=1 11; prewrite g=1 12; commit g 12 14; resolved 20",
         "|13 cancel"),
        ("but again once that commit is taken",
         "live; committed b=1 1 15; committed c=1 1 15; committed d=1 1 15; committed e=1 1 15; prewrite f=1 11; resolved 20; prewrite g=1 21; commit g 21 22; resolved 30",
         "b=1@15 c=1@15 d=1@15 e=1@15 |20 g=1@22 |30"),
        ("a commit above the limit ends the feed after all earlier ones",
         "committed b=1 1 15; committed c=1 1 15; committed d=1 1 15; committed e=1 1 15; committed f=1 1 15; committed g=1 1 12; live; resolved 20",
         "g=1@12 |14 ChangesTooLarge cancel"),
    ]);
}

#[test]
fn silence_ends_a_registration_or_its_stream() {
    #[rustfmt::skip]
    check(1 << 20, &[
        ("not before 10 s", "live; wait 9; resolved 20; wait 9", "|20"),
        ("a silent stream is closed", "live; wait 10", "close"),
        ("resolved timestamps may be queued behind rows", "live; wait 9; prewrite c=1 11; wait 9", ""),
        ("one of zero does not count", &format!("live{}", "; wait 1; resolved 0".repeat(11)), "deregister"),
        ("the third scan in vain waits twice as long",
         "live; wait 10; located; live; wait 10; located; live; wait 19", "close Unavailable close"),
        ("a scan has a minute for each row", "wait 59; committed c=1 11 12; wait 59", ""),
        ("and twice as long each time", "wait 60; located; wait 119", "Unavailable close"),
    ]);
}

#[test]
fn a_stream_is_closed_if_the_store_refuses_all_registrations() {
    #[rustfmt::skip]
    check(1 << 20, &[
        ("after 5 s", "wait 5; error; located; wait 0", "close"),
        ("not before", "wait 4; error; located; wait 0", ""),
        ("not while a scan may be queued", "wait 5; error; located; wait 1", ""),
        ("not once it has served", "live; wait 5; error; located; wait 0", ""),
    ]);
}

#[test]
fn the_checkpoint_is_the_least_resolved_timestamp_across_a_merge() {
    let halves = vec![region(7, 2, "a", "d"), region(8, 2, "d", "k")];
    let mut script = Script::new(halves.clone(), 1 << 20);
    let inputs = "to 0; initialized; committed c=1 11 25; resolved 30; to 1; initialized; checked";
    assert_eq!(script.run(inputs), "");
    assert_eq!(script.run("resolved 20"), "|20");
    // The merged region replaces the half that has no error yet, and starts at the lower one.
    script.regions = vec![region(8, 3, "a", "k")];
    assert_eq!(script.run("error; located"), "deregister");
    // A lookup from before the merge changes nothing.
    script.regions = halves;
    let inputs = "located; committed c=1 11 25; initialized; checked; resolved 40";
    assert_eq!(script.run(inputs), "c=1@25 |40");
    let sent = script.registrations.iter();
    let sent = sent.map(|it| (it.region_id, it.request_id, it.checkpoint_ts));
    assert_eq!(Vec::from_iter(sent), [(7, 1, 10), (8, 1, 10), (8, 2, 20)]);
}

#[test]
fn no_region_outside_the_range_is_registered() {
    let regions = [(1, "a", "b"), (2, "b", "h"), (3, "h", "k")];
    let regions = regions.map(|(id, start, end)| region(id, 1, start, end));
    let script = Script::new(regions.into(), 1 << 20);
    let registered = script.registrations.iter().map(|it| it.region_id);
    assert_eq!(Vec::from_iter(registered), [2]);
}

#[test]
fn a_store_gets_eight_scans_at_a_time() {
    let bounds = ["b", "c", "c1", "c2", "c3", "d", "e", "f", "g", "g1", "h"];
    let regions = (1..).zip(bounds.windows(2));
    let regions = regions.map(|(id, bounds)| region(id, 1, bounds[0], bounds[1]));
    let mut script = Script::new(regions.collect(), 1 << 20);
    assert_eq!(script.registrations.len(), 8);
    script.run("initialized");
    assert_eq!(script.registrations.len(), 9);
    script.run("error");
    assert_eq!(script.registrations.len(), 10);
}

#[test]
fn each_error_has_its_backoff_or_ends_the_feed() {
    macro_rules! error {
        ($field:ident) => {
            cdcpb::Error {
                $field: Some(Default::default()),
                ..Default::default()
            }
        };
    }
    for (error, least_delay_ms, expected) in [
        (error!(not_leader), 2, ""),
        (error!(epoch_not_match), 2, ""),
        (error!(region_not_found), 2, ""),
        (cdcpb::Error::default(), 2, ""),
        (error!(server_is_busy), 1_000, ""),
        (error!(congested), 1_000, ""),
        (error!(cluster_id_mismatch), 0, "ClusterIdMismatch cancel"),
        (error!(duplicate_request), 0, "Protocol cancel"),
        (error!(compatibility), 0, "Protocol cancel"),
    ] {
        let mut script = Script::new(vec![region(7, 1, "a", "k")], 1 << 20);
        script.send((7, 1), event::Event::Error(error.clone()));
        script.drain();
        assert_eq!(script.output.join(" "), expected, "{error:?}");
        let delay = script.lookups.first().map_or(0, |it| it.delay.as_millis());
        let allowed = least_delay_ms..=2 * least_delay_ms;
        assert!(allowed.contains(&delay), "{error:?}: {delay}");
    }
}
