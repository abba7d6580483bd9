//! Attributes the requests and waits of a call to the parts of its statistics: zones, replicas, and
//! the stages of a transaction.

use crate::call::Call;
use crate::call::source::is_exempt;
use crate::driver::Rpc;
use crate::telemetry::metrics::{EndedRequest, Measure, ReadFrom};
use crate::telemetry::stats::{
    FailedAttempt, ServerStats, SlowestRequest, StageStats, Stats, StatsReport, ZoneTraffic,
};

/// A part of a transaction that has statistics of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TxnStage {
    Locking,
    Prewrite,
    CommitPrimary,
}

impl TxnStage {
    /// The name of the stage's main request. Its other requests resolve locks, or go to PD.
    fn command(self) -> &'static str {
        match self {
            TxnStage::Locking => "PessimisticLock",
            TxnStage::Prewrite => "Prewrite",
            TxnStage::CommitPrimary => "Commit",
        }
    }

    fn stats_in(self, report: &mut StatsReport) -> &mut StageStats {
        match self {
            TxnStage::Locking => &mut report.locking.stage,
            TxnStage::Prewrite => &mut report.prewrite,
            TxnStage::CommitPrimary => &mut report.commit_primary,
        }
    }
}

/// The properties of a request to a store that decide where its bytes and units are counted.
#[derive(Clone, Copy)]
pub(super) struct Attribution {
    is_tiflash: bool,
    is_cross_zone: bool,
    is_exempt: bool,
}

impl Attribution {
    /// Adds the bytes of a request to the traffic, and its units unless it is exempt.
    fn account(
        self,
        report: &mut StatsReport,
        sent: u64,
        received: u64,
        server: Option<&ServerStats>,
    ) {
        let traffic = if self.is_tiflash {
            &mut report.traffic.mpp
        } else {
            &mut report.traffic.kv
        };
        traffic.add(&ZoneTraffic::new(sent, received, self.is_cross_zone));
        if let Some(server) = server
            && !self.is_exempt
        {
            report.request_units.counters.add(&server.units);
        }
    }

    /// Counts one response of a stream.
    pub(super) fn account_streamed(self, stats: &Stats, bytes: u64, server: &ServerStats) {
        stats.update(|report| {
            report.traffic.received += bytes;
            report.server.add(server);
            self.account(report, 0, bytes, Some(server));
        });
    }
}

impl Call<'_> {
    /// Attributes this call, with its steps and parts, to a stage of its transaction.
    pub(crate) fn in_stage(mut self, stage: TxnStage) -> Self {
        self.stage = Some(stage);
        self
    }

    /// Counts the regions to which requests of this name are about to be sent.
    pub(crate) fn count_regions(&self, command: &'static str, regions: usize) {
        if let Some(stage) = self.stage.filter(|stage| stage.command() == command) {
            self.call_options
                .update_stats(|report| stage.stats_in(report).regions += regions as u64);
        }
    }

    pub(super) fn attribution(&self, rpc: &Rpc<'_>) -> Attribution {
        let config = self.config();
        let source = self.call_options.source.as_deref();
        Attribution {
            is_tiflash: !rpc.to.accepts_batches(),
            is_cross_zone: rpc.to.is_outside(config.zone.as_deref()) == Some(true),
            is_exempt: is_exempt(source.unwrap_or_default(), rpc.command, config.next_gen),
        }
    }

    /// Adds a backoff or a lock resolution to the statistics of the call's stage, if it has one.
    pub(super) fn account_to_stage(&self, stats: &Stats, measure: &Measure<'_>) {
        match (self.stage, *measure) {
            (Some(stage), Measure::Backoff { kind, pause }) => stats.update(|report| {
                stage
                    .stats_in(report)
                    .backoffs
                    .entry(kind)
                    .or_default()
                    .add(1, pause);
            }),
            (Some(stage), Measure::ResolvedLocks { count, time }) => {
                stats.update(|report| stage.stats_in(report).resolved_locks.add(count, time));
            }
            _ => {}
        }
    }

    /// Adds a request to a store to the statistics of its zone, its stage and its replica.
    pub(super) fn account_request(&self, rpc: &Rpc<'_>, ended: &EndedRequest<'_>) {
        let Some(store) = rpc.to.store_id() else {
            return;
        };
        let request = ended.request;
        let server = ended.response.map(|it| &it.server);
        self.call_options.update_stats(|report| {
            let received = ended.response.map_or(0, |it| it.bytes);
            self.attribution(rpc)
                .account(report, request.bytes, received, server);
            if let Some(stage) = self.stage.filter(|it| it.command() == request.command) {
                let stage_stats = stage.stats_in(report);
                stage_stats.requests.add(1, ended.time);
                let candidate = SlowestRequest {
                    command: request.command,
                    region: request.region.unwrap_or_default(),
                    store,
                    time: ended.time,
                };
                stage_stats.note_request(candidate, server.copied().unwrap_or_default());
            }
            let peer = rpc.context.and_then(|context| context.attempt.peer);
            if let Some(peer) = peer
                && let Some(error) = ended.failure()
            {
                report.replicas.add(FailedAttempt {
                    peer: peer.id,
                    store,
                    is_replica_read: ended.read_from == Some(ReadFrom::Replica),
                    is_stale_read: ended.read_from == Some(ReadFrom::Stale),
                    error,
                });
            }
        });
    }
}
