//! Records a run: digest, counts, coverage and, if requested, the event log and the timeline.
//! Recording does not influence the run.

use std::collections::BTreeSet;
use std::fmt;
use std::io::Write;

use tikv_core::Timestamp;
use tikv_core::driver::{Instant, TransportError};
use tikv_core::wire::Response;

use crate::address_book::Node;
use crate::sim::client_id::ClientId;
use crate::sim::digest::Digest;
use crate::sim::trace::coverage::{Coverage, CoveragePoint};
use crate::sim::trace::describe::{self, RequestRef};
use crate::sim::trace::html_timeline::HtmlTimeline;

/// The counters of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Requests that clients have sent.
    pub rpcs: u64,
    /// Polls of tasks.
    pub polls: u64,
}

/// The recorder of a run.
#[derive(Default)]
pub(crate) struct TraceRecorder {
    pub(crate) digest: Digest,
    pub(crate) stats: Stats,
    pub(crate) coverage: Coverage,
    /// The types and methods that a workload has called.
    pub(crate) calls: BTreeSet<(&'static str, &'static str)>,
    pub(crate) timeline: Option<HtmlTimeline>,
    /// The lines of the event log, while they are collected to describe a fault.
    pub(crate) captured: Option<Vec<String>>,
    trace: Option<Box<dyn Write + Send>>,
}

/// The kind of an event, for the digest.
enum Kind {
    Poll = 1,
    Wake,
    Serve,
    Answer,
    Timestamp,
    Frame,
    Note,
}

impl TraceRecorder {
    pub(crate) fn new(trace: Option<Box<dyn Write + Send>>) -> Self {
        TraceRecorder {
            trace,
            ..TraceRecorder::default()
        }
    }

    fn event(&mut self, kind: Kind, now: Instant, subject: u64) {
        self.digest.word(kind as u64);
        self.digest.word(now.as_nanos());
        self.digest.word(subject);
    }

    pub(crate) fn hit(&mut self, point: CoveragePoint) {
        self.coverage.hit(point);
    }

    pub(crate) fn polled(&mut self, task: u64) {
        self.stats.polls += 1;
        self.event(Kind::Poll, Instant::ZERO, task);
    }

    pub(crate) fn woke(&mut self, now: Instant, op: u64) {
        self.event(Kind::Wake, now, op);
    }

    pub(crate) fn answered(&mut self, now: Instant, op: u64) {
        self.event(Kind::Answer, now, op);
    }

    pub(crate) fn served(
        &mut self,
        now: Instant,
        client: ClientId,
        node: Node,
        asked: RequestRef<'_>,
        result: &Result<Response, TransportError>,
    ) {
        self.event(Kind::Serve, now, u64::from(client.0) << 32 | node.number());
        describe::digest(&mut self.digest, asked, result);
        describe::coverage(&mut self.coverage, asked.command, result);
        self.line(now, || {
            format!(
                "{client} {node} {asked}: {}",
                describe::ResponseDisplay(result)
            )
        });
        if let Some(timeline) = &mut self.timeline {
            let answer = describe::ResponseDisplay(result).to_string();
            timeline.on_served(now, client, node, asked, answer);
        }
    }

    pub(crate) fn timestamp(
        &mut self,
        now: Instant,
        client: ClientId,
        node: Node,
        count: u32,
        result: &Result<Timestamp, TransportError>,
    ) {
        let ts = result.as_ref().map_or(0, |ts| ts.as_u64());
        self.event(Kind::Timestamp, now, ts);
        if result.is_err() {
            self.hit(CoveragePoint::PdNotLeader);
        }
        self.line(now, || match result {
            Ok(ts) => format!("{client} {node} Tso: {ts}"),
            Err(error) => format!("{client} {node} Tso: {error}"),
        });
        if let Some(timeline) = &mut self.timeline {
            let answer = match result {
                Ok(ts) => ts.to_string(),
                Err(error) => error.to_string(),
            };
            timeline.on_timestamp(now, client, node, count, &answer);
        }
    }

    /// A frame arrives.
    pub(crate) fn frame(&mut self, now: Instant, bytes: &[u8]) {
        self.event(Kind::Frame, now, 0);
        self.digest.bytes(bytes);
    }

    /// Writes a line to the event log.
    pub(crate) fn log(&mut self, now: Instant, text: impl FnOnce() -> String) {
        self.event(Kind::Note, now, 0);
        if self.timeline.is_some() || self.trace.is_some() || self.captured.is_some() {
            self.write_note(now, text());
        }
    }

    fn line(&mut self, now: Instant, text: impl FnOnce() -> String) {
        if self.trace.is_some() {
            self.write_line(now, &text());
        }
    }

    // `log` and `line` are compiled for each caller's closure, these once.

    fn write_note(&mut self, now: Instant, text: String) {
        self.write_line(now, &text);
        if let Some(captured) = &mut self.captured {
            captured.push(text.clone());
        }
        if let Some(timeline) = &mut self.timeline {
            timeline.log(now, text);
        }
    }

    fn write_line(&mut self, now: Instant, text: &str) {
        if let Some(trace) = &mut self.trace {
            let (seconds, rest) = (now.as_millis() / 1_000, now.as_nanos() / 1_000 % 1_000_000);
            let written = writeln!(trace, "{seconds:>4}.{rest:06} s  {text}");
            // A log that can't be written does not stop the run.
            if written.is_err() {
                self.trace = None;
            }
        }
    }
}

impl fmt::Debug for TraceRecorder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Audit({}, {:?})", self.digest, self.stats)
    }
}
