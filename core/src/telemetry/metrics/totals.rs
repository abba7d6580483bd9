//! Adds metric events to the statistics of a caller.

use super::{EndedRequest, Measure, PD_STORE_ID, ReadFrom};
use crate::telemetry::stats::{SlowestRequest, Stats, StatsReport};

impl Stats {
    pub(crate) fn add(&self, measure: &Measure<'_>) {
        self.0.lock().add(measure);
    }
}

impl StatsReport {
    pub(in crate::telemetry) fn add(&mut self, measure: &Measure<'_>) {
        let commit = &mut self.commit;
        match *measure {
            Measure::Request(ended) => self.add_request(ended),
            Measure::Timestamp(time) => self.commands.entry("Tso").or_default().add(1, time),
            Measure::Backoff { kind, pause } => {
                self.backoffs.entry(kind).or_default().add(1, pause);
            }
            Measure::ResolvedLocks { count, time } => self.resolved_locks.add(count, time),
            Measure::LocalLatch(time) => commit.local_latch += time,
            Measure::Prewrite { keys, bytes, time } => {
                commit.keys += keys;
                commit.bytes += bytes;
                commit.prewrite += time;
            }
            Measure::CommitTimestamp(time) => commit.get_commit_ts += time,
            Measure::CommitTimestampLag(time) => commit.commit_ts_lag += time,
            Measure::CommitPrimary(time) => commit.commit += time,
            Measure::RequestUnitsWait(time) => self.request_units.waited += time,
            Measure::RequestUnits { read, write } => {
                self.request_units.read += read;
                self.request_units.write += write;
            }
            // The caller knows these already, or their requests are counted.
            Measure::Call { .. }
            | Measure::CallEnded(_)
            | Measure::Cluster(_)
            | Measure::Liveness { .. }
            | Measure::Txn(_)
            | Measure::Routing(_)
            | Measure::Admin(_)
            | Measure::Overload { .. }
            | Measure::RawWrite { .. }
            | Measure::RegionLoad { .. }
            | Measure::Flush { .. }
            | Measure::WriteThrottle(_)
            | Measure::Feed(_)
            | Measure::Commit { .. } => {}
        }
    }

    fn add_request(&mut self, ended: &EndedRequest<'_>) {
        let request = ended.request;
        let time = ended.time;
        self.commands
            .entry(request.command)
            .or_default()
            .add(1, time);
        self.traffic.sent += request.bytes;
        if let Some(response) = ended.response {
            self.traffic.received += response.bytes;
            self.server.add(&response.server);
        }
        if let Some(error) = ended.failure() {
            *self.errors.entry(error).or_default() += 1;
        }
        // In a tie, the first request stays.
        let is_slowest = self.slowest.is_none_or(|slowest| time > slowest.time);
        if request.store != PD_STORE_ID && is_slowest {
            self.slowest = Some(SlowestRequest {
                command: request.command,
                region: request.region.unwrap_or_default(),
                store: request.store,
                time,
            });
        }
        match ended.read_from {
            Some(ReadFrom::Leader) => self.reads.leader += 1,
            Some(ReadFrom::Replica) => self.reads.replica += 1,
            Some(ReadFrom::Stale) => self.reads.stale += 1,
            None => {}
        }
    }
}
