//! Checks how clients treat the cluster.
//!
//! A client that ignores a newer region epoch does not damage data, but it would retry for ever. A
//! call that sends requests without pause overloads the cluster. Both are found by counting.
//!
//! Requests that were in flight when the newer epoch arrived do not count. Neither does an old
//! epoch that the client has got from PD since: PD may lag behind the stores.

use std::collections::BTreeMap;

use tikv_core::driver::{Instant, Rpc};
use tikv_core::wire::Response;
use tikv_proto::kvrpcpb::Context;
use tikv_proto::metapb::Region;

use crate::check::{CheckResult, Violation};
use crate::request::region_error;
use crate::sim::client_id::ClientId;
use crate::sim::operations::RequestCount;

/// The region and version that a request names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RegionVersion {
    region: u64,
    version: u64,
}

impl RegionVersion {
    /// The region that a request's context names.
    pub(crate) fn by(context: Option<&Context>) -> Option<RegionVersion> {
        let context = context?;
        Some(RegionVersion {
            region: context.region_id,
            version: context.region_epoch?.version,
        })
    }
}

/// The record of a request, kept until its response arrives.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SentRequest {
    /// The number of the call that sent it.
    pub(crate) op: u64,
    pub(crate) sent: Instant,
    pub(crate) named: Option<RegionVersion>,
}

/// The newest epochs that clients have received, and how often they ignored them.
#[derive(Debug, Default)]
pub(crate) struct ProtocolChecks {
    /// The requests that a call may send beyond [`REQUESTS_MAX`], if its work is that large.
    pub(crate) further_requests: u32,
    /// By client, region and call: two calls of one client may learn of an epoch at different
    /// times.
    known_epochs: BTreeMap<(ClientId, u64, u64), KnownEpoch>,
    violation: Option<Violation>,
}

#[derive(Debug, Default)]
struct KnownEpoch {
    version: u64,
    since: Instant,
    /// How many rejected requests with an older version were sent since.
    ignored: u32,
    /// How many requests got `RegionNotFound` since. Each may go to the leader once more, with the
    /// old version.
    not_found: u32,
}

/// A call may have prepared so many requests before it learned of the new epoch.
const TOLERATED: u32 = 24;

/// More requests than any call of the workloads needs.
const REQUESTS_MAX: u32 = 4_000;

/// More requests than any call of the workloads needs within a second.
const REQUESTS_PER_SECOND_MAX: u32 = 500;

/// The same for commits, flushes and rollbacks: 40 batches of one key, each sent to 4
/// followers that name an unreachable leader, in the 9 rounds that the backoff allows.
const COMMIT_REQUESTS_PER_SECOND_MAX: u32 = 1_500;

impl ProtocolChecks {
    /// Checks how many requests a call has sent so far.
    pub(crate) fn count_request(
        &mut self,
        client: ClientId,
        requests: RequestCount,
        label: &'static str,
    ) {
        let RequestCount { total, this_second } = requests;
        let per_second = match label.contains("commit") || matches!(label, "flush" | "roll_back") {
            true => COMMIT_REQUESTS_PER_SECOND_MAX,
            false => REQUESTS_PER_SECOND_MAX,
        };
        let is_storm = total > REQUESTS_MAX + self.further_requests || this_second > per_second;
        if is_storm && self.violation.is_none() {
            let detail = format!(
                "{label} of {client} has sent {total} requests, {this_second} of them in one second"
            );
            self.violation = Some(Violation::new("request storm", detail));
        }
    }

    /// Checks that a request may not be executed after its caller has given up: a write could undo
    /// a later one then.
    pub(crate) fn check_execution_limit(&mut self, now: Instant, rpc: &Rpc<'_>) {
        let limit = rpc.context.map(|it| it.attempt.max_execution_duration_ms);
        // No limit is below a millisecond.
        let left = rpc.deadline.since(now).as_millis().max(1);
        if limit.is_some_and(|limit| u128::from(limit) > left) && self.violation.is_none() {
            let label = rpc.command.label();
            let detail =
                format!("{label} may run for {limit:?} ms, and its caller waits {left} ms");
            self.violation = Some(Violation::new("execution outlives its caller", detail));
        }
    }

    /// A call has taken longer than its timeout.
    #[cfg(any(test, feature = "workloads"))]
    pub(crate) fn on_late_call(
        &mut self,
        method: &str,
        began: Instant,
        timeout: std::time::Duration,
        took: std::time::Duration,
    ) {
        let detail = format!(
            "`{method}` with a timeout of {timeout:?} took {took:?}, from {} ms on",
            began.as_millis()
        );
        let late = Violation::new("call outlived its timeout", detail);
        self.violation.get_or_insert(late);
    }

    /// Checks the response to a request.
    pub(crate) fn on_response(
        &mut self,
        now: Instant,
        client: ClientId,
        asked: SentRequest,
        response: &Response,
    ) {
        self.on_pd_response(client, response);
        let SentRequest { op, sent, named } = asked;
        let (Some(named), Some(error)) = (named, region_error(response)) else {
            return;
        };
        if error.region_not_found.is_some()
            && let Some(known) = self.known_epochs.get_mut(&(client, named.region, op))
        {
            known.not_found += 1;
        }
        let Some(stale) = &error.epoch_not_match else {
            return;
        };
        let newest = stale
            .current_regions
            .iter()
            .filter(|region| region.id == named.region)
            .filter_map(|region| Some(region.region_epoch?.version))
            .max();
        let Some(version) = newest.filter(|version| *version > named.version) else {
            return;
        };
        let known = self
            .known_epochs
            .entry((client, named.region, op))
            .or_default();
        if named.version < known.version && sent > known.since {
            known.ignored += 1;
            if known.ignored > TOLERATED + known.not_found && self.violation.is_none() {
                let detail = format!(
                    "a call of {client} has sent {} requests to region {} with version {}, although it \
                     received version {} at {} ms",
                    known.ignored,
                    named.region,
                    named.version,
                    known.version,
                    known.since.as_millis()
                );
                self.violation = Some(Violation::new("stale region epoch reused", detail));
            }
        }
        if version > known.version {
            *known = KnownEpoch {
                version,
                since: now,
                ignored: 0,
                not_found: 0,
            };
        }
    }

    /// Region information from PD, which may lag behind, replaces what a store has returned.
    fn on_pd_response(&mut self, client: ClientId, response: &Response) {
        let mut check_region = |region: Option<&Region>| {
            let Some(region) = region else { return };
            let version = region.region_epoch.map_or(0, |epoch| epoch.version);
            let known_epochs = (client, region.id, 0)..=(client, region.id, u64::MAX);
            let newer = self
                .known_epochs
                .range_mut(known_epochs)
                .filter(|(_, known)| version < known.version);
            newer.for_each(|(_, known)| *known = KnownEpoch::default());
        };
        match response {
            Response::QueryRegion(reply) => {
                let regions = reply.regions_by_id.values();
                regions.for_each(|found| check_region(found.region.as_deref()));
            }
            Response::GetRegion(found)
            | Response::GetPrevRegion(found)
            | Response::GetRegionById(found) => check_region(found.region.as_deref()),
            Response::BatchScanRegions(reply) => {
                let regions = reply.regions.iter();
                regions.for_each(|found| check_region(found.region.as_deref()));
            }
            _ => {}
        }
    }

    /// Records a violation that was found elsewhere.
    pub(crate) fn report(&mut self, violation: Violation) {
        self.violation.get_or_insert(violation);
    }

    /// The first violation.
    pub(crate) fn result(&self) -> CheckResult {
        match &self.violation {
            None => Ok(()),
            Some(violation) => Err(violation.clone()),
        }
    }
}

#[cfg(test)]
mod tests {
    use tikv_proto::pdpb;

    use super::*;
    use tikv_proto::{errorpb, kvrpcpb, metapb};

    const CLIENT: ClientId = ClientId(1);

    fn ms(millis: u64) -> Instant {
        Instant::from_millis(millis)
    }

    fn named(version: u64) -> Option<RegionVersion> {
        Some(RegionVersion { region: 7, version })
    }

    fn region(version: u64) -> Region {
        Region {
            id: 7,
            region_epoch: Some(metapb::RegionEpoch {
                conf_ver: 1,
                version,
            }),
            ..Default::default()
        }
    }

    fn refusal(version: u64) -> Response {
        let error = errorpb::Error {
            epoch_not_match: Some(errorpb::EpochNotMatch {
                current_regions: vec![region(version)],
            }),
            ..Default::default()
        };
        Response::Get(kvrpcpb::GetResponse {
            region_error: Some(error.into()),
            ..Default::default()
        })
    }

    /// Reports version 6 to a client, then rejects requests with `version` that were sent at
    /// `sent_ms`.
    fn refused(client: ClientId, version: u64, sent_ms: u64) -> CheckResult {
        let mut protocol_checks = ProtocolChecks::default();
        let first = SentRequest {
            op: 3,
            sent: ms(1),
            named: named(4),
        };
        protocol_checks.on_response(ms(5), CLIENT, first, &refusal(6));
        for _ in 0..=TOLERATED {
            assert_eq!(protocol_checks.result(), Ok(()));
            let again = SentRequest {
                op: 3,
                sent: ms(sent_ms),
                named: named(version),
            };
            protocol_checks.on_response(ms(sent_ms + 1), client, again, &refusal(6));
        }
        protocol_checks.result()
    }

    #[test]
    fn reusing_stale_epoch_is_reported() {
        assert!(refused(CLIENT, 4, 9).is_err());
        assert!(refused(CLIENT, 5, 9).is_err());
    }

    #[test]
    fn request_storm_is_reported() {
        for (total, this_second, is_storm) in [
            (REQUESTS_MAX, REQUESTS_PER_SECOND_MAX, false),
            (REQUESTS_MAX + 1, 1, true),
            (REQUESTS_MAX, REQUESTS_PER_SECOND_MAX + 1, true),
        ] {
            let mut protocol_checks = ProtocolChecks::default();
            let requests = RequestCount { total, this_second };
            protocol_checks.count_request(CLIENT, requests, "prewrite");
            let rule = protocol_checks.result().err().map(|it| it.rule);
            assert_eq!(rule, is_storm.then_some("request storm"), "{requests:?}");
        }
    }

    #[test]
    fn requests_sent_before_the_new_epoch_do_not_count() {
        assert_eq!(refused(CLIENT, 4, 4), Ok(()));
        assert_eq!(refused(CLIENT, 6, 9), Ok(()));
        assert_eq!(refused(ClientId(2), 4, 4), Ok(()));
    }

    #[test]
    fn stale_pd_resets_known_epoch() {
        for (version, excused) in [(4, true), (6, false)] {
            let mut protocol_checks = ProtocolChecks::default();
            let asking = |sent, version| SentRequest {
                op: 3,
                sent: ms(sent),
                named: version,
            };
            protocol_checks.on_response(ms(5), CLIENT, asking(1, named(4)), &refusal(6));
            for _ in 0..=TOLERATED {
                let found = pdpb::RegionResponse {
                    region: Some(Box::new(region(version))),
                    ..Default::default()
                };
                let known_epochs = Response::QueryRegion(pdpb::QueryRegionResponse {
                    regions_by_id: [(7, found)].into(),
                    ..Default::default()
                });
                protocol_checks.on_response(ms(7), CLIENT, asking(6, None), &known_epochs);
                protocol_checks.on_response(ms(9), CLIENT, asking(8, named(4)), &refusal(6));
            }
            assert_eq!(protocol_checks.result().is_ok(), excused);
        }
    }
}
