//! Faults of PD: no leader or an unreachable one, no response, a rate limit, changed members,
//! timestamps that jump or come from the microservice, and a leader that does not know the regions
//! or their leaders yet.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use tikv_core::driver::TransportError;
use tikv_core::wire::{Command, Response};
use tikv_core::{HttpRequest, HttpResponse};
use tikv_proto::pdpb::{self, ErrorType};

use crate::address_book::Node;
use crate::cluster::pd::tso::service::TsoService;
use crate::cluster::region::RegionId;
use crate::cluster::version::Feature;
use crate::request::{self, pd_http};
use crate::sim::fault_plan::list::Fault;
use crate::sim::state::faults::effect::FaultEffect;
use crate::sim::state::faults::region::HEARTBEAT;
use crate::sim::state::faults::state::PdFaults;
use crate::sim::state::{Event, Phase, SimState};
use crate::sim::trace::coverage::CoveragePoint;

const DOWN: RangeInclusive<Duration> = Duration::from_millis(50)..=Duration::from_secs(5);
/// Often longer than a client needs to notice it.
const CUT: RangeInclusive<Duration> = Duration::from_secs(2)..=Duration::from_secs(8);
const BUSY: RangeInclusive<Duration> = Duration::from_millis(20)..=Duration::from_secs(3);
const STARTING: RangeInclusive<Duration> = Duration::from_millis(5)..=Duration::from_secs(1);
const LEADERS_UNKNOWN: RangeInclusive<Duration> =
    Duration::from_millis(50)..=Duration::from_secs(4);
const MEMBERS_MAX: usize = 5;
const JUMP: RangeInclusive<Duration> = Duration::from_millis(1)..=Duration::from_secs(30);
/// All timestamps of one millisecond.
const OVERFLOWING: u32 = (1 << 18) - 1;
/// gRPC's code for too many requests.
const RESOURCE_EXHAUSTED: u32 = 8;

impl SimState {
    pub(crate) fn inject_pd_fault(&mut self, fault: Fault) {
        if fault == Fault::EtcdFailure && self.maybe_slow_etcd() {
            return;
        }
        let now = self.now;
        let (state, rng) = (&mut self.faults.pd, self.fault_events.rng(fault));
        match fault {
            Fault::PdLeaderChange => self.remove_pd_leader(),
            Fault::PdLeaderPartition => {
                let until = now + rng.duration(CUT);
                if let Some(leader) = self.cluster.pd().leader() {
                    self.log(|| {
                        format!(
                            "no client reaches pd{leader} until {} ms",
                            until.as_millis()
                        )
                    });
                    self.network.partition_all_until(Node::Pd(leader), until);
                }
            }
            Fault::PdOutage => self.stop_pd(),
            Fault::PdRateLimit => {
                state.busy_until = now + rng.duration(BUSY);
                self.log(|| "PD limits the rate of requests".into());
            }
            Fault::EtcdFailure => {
                state.etcd_failing_until = now + rng.duration(BUSY);
                self.log(|| "PD's etcd fails".into());
            }
            Fault::PdNotBootstrapped => {
                state.starting_until = now + rng.duration(STARTING);
                self.log(|| "PD's leader has not loaded the cluster".into());
            }
            Fault::PdUnknownLeaders => {
                state.leaders_unknown_until = now + rng.duration(LEADERS_UNKNOWN);
                state.leaderless = self.cluster.regions().ids().collect();
                self.log(|| "PD does not know the leaders of regions".into());
            }
            Fault::PdMembershipChange => self.change_members(),
            Fault::TsoServiceChange => self.change_tso_service(),
            Fault::TsoJump => self.jump_timestamps(),
            _ => {}
        }
    }

    fn remove_pd_leader(&mut self) {
        let members = self.cluster.pd().members().len();
        let rng = self.fault_events.rng(Fault::PdLeaderChange);
        let (next, after) = (rng.index(members), rng.duration(DOWN));
        let now_ms = self.now_ms();
        self.log(|| "PD loses its leader".into());
        self.cluster.pd_mut().set_leader(now_ms, None);
        self.schedule(after, Event::FaultEffect(FaultEffect::ElectPdLeader(next)));
    }

    pub(crate) fn elect_pd_leader(&mut self, member: usize) {
        let now_ms = self.now_ms();
        if self.cluster.pd().leader().is_none() {
            self.log(|| format!("pd{member} leads"));
            self.cluster.pd_mut().set_leader(now_ms, Some(member));
            // Followers, such as the previous leader, keep serving region lookups.
            self.cluster.pd_mut().freeze_followers(true);
            let after = self.fault_events.rng(Fault::PdLeaderChange).duration(DOWN);
            self.schedule(after, Event::FaultEffect(FaultEffect::SyncPdFollowers));
        }
    }

    /// Switches the timestamp microservice on or off, or has its primary fail.
    fn change_tso_service(&mut self) {
        let servers = self.cluster.pd().members().len();
        let rng = self.fault_events.rng(Fault::TsoServiceChange);
        let (server, stays, after) = (rng.index(servers), rng.bool(), rng.duration(DOWN));
        let service = match self.cluster.pd().tso_service() {
            None => Some(TsoService {
                primary: Some(server),
            }),
            Some(_) if stays => {
                let elect = FaultEffect::ElectTsoPrimary(server);
                self.schedule(after, Event::FaultEffect(elect));
                Some(TsoService { primary: None })
            }
            Some(_) => None,
        };
        self.set_tso_service(service);
    }

    pub(crate) fn elect_tso_primary(&mut self, server: usize) {
        if self.cluster.pd().tso_service() == Some(TsoService { primary: None }) {
            let primary = Some(server);
            self.set_tso_service(Some(TsoService { primary }));
        }
    }

    fn set_tso_service(&mut self, service: Option<TsoService>) {
        let now_ms = self.now_ms();
        self.log(|| match service {
            None => "PD allocates timestamps".into(),
            Some(TsoService { primary: None }) => "the TSO service loses its primary".into(),
            Some(TsoService {
                primary: Some(server),
            }) => format!("the TSO service at pd{server} allocates timestamps"),
        });
        self.cluster.pd_mut().set_tso_service(now_ms, service);
    }

    fn stop_pd(&mut self) {
        let after = self.fault_events.rng(Fault::PdOutage).duration(DOWN);
        let down = self.draw_outage();
        self.log(|| format!("PD goes down, {down:?}"));
        for member in 0..self.cluster.pd().members().len() {
            self.take_down(Node::Pd(member), down);
        }
        self.schedule(after, Event::FaultEffect(FaultEffect::StartPd));
    }

    pub(crate) fn start_pd(&mut self) {
        for member in 0..self.cluster.pd().members().len() {
            if !self.network.is_up(Node::Pd(member)) {
                self.log(|| format!("pd{member} is back"));
                self.bring_up(Node::Pd(member));
                // The end of the faults leaves a healthy cluster.
                if !matches!(self.phase, Phase::Recovery(_)) {
                    self.begin_pd_start(member);
                }
            }
        }
    }

    /// Moves timestamps ahead, or uses up those of one millisecond.
    fn jump_timestamps(&mut self) {
        let now_ms = self.now_ms();
        let rng = self.fault_events.rng(Fault::TsoJump);
        let (overflows, far) = (rng.bool(), rng.duration(JUMP));
        let Some(leader) = self.cluster.pd().leader() else {
            return;
        };
        self.recorder.hit(CoveragePoint::TsoJumped);
        if overflows {
            self.recorder.log(self.now, || {
                "PD runs out of timestamps for this millisecond".into()
            });
            let header = pdpb::RequestHeader {
                cluster_id: self.cluster.config().cluster_id,
                ..Default::default()
            };
            let request = pdpb::TsoRequest {
                header: Some(header),
                count: OVERFLOWING,
                ..Default::default()
            };
            // Nothing uses these timestamps.
            let _ = self.cluster.pd_mut().tso(now_ms, leader, request);
        } else {
            self.recorder.log(self.now, || {
                format!("timestamps jump by {} ms", far.as_millis())
            });
            let to_ms = now_ms + far.as_millis() as u64;
            self.cluster.pd_mut().jump_tso(to_ms);
        }
    }

    /// A member joins, or one that does not lead changes its address. At least one keeps its
    /// address, so that clients find PD.
    fn change_members(&mut self) {
        let members = self.cluster.pd().members().len();
        let leader = self.cluster.pd().leader();
        let rng = self.fault_events.rng(Fault::PdMembershipChange);
        let (joins, moving) = (rng.bool(), rng.index(members));
        if joins && members < MEMBERS_MAX {
            let member = self.cluster.pd_mut().add_member();
            self.log(|| format!("pd{member} joins"));
        } else if !self.faults.pd.has_moved
            && self.config.pd_members > 1
            && (moving as u64) < self.config.pd_members
            && leader != Some(moving)
        {
            self.faults.pd.has_moved = true;
            let url = format!("http://127.0.0.1:{}", 12_379 + 10 * moving);
            self.log(|| format!("pd{moving} moves to {url}"));
            self.cluster.pd_mut().set_client_urls(moving, vec![url]);
            self.reset_node(Node::Pd(moving));
        } else {
            return;
        }
        self.recorder.hit(CoveragePoint::PdMembersChanged);
        self.refresh_addresses();
    }

    /// The error with which PD refuses a request, if it does.
    pub(crate) fn pd_error_for(
        &mut self,
        node: Node,
        command: &Command,
        address: &Arc<str>,
    ) -> Option<Result<Response, TransportError>> {
        let Node::Pd(member) = node else {
            return None;
        };
        // gRPC rejects an unknown method before PD sees the request.
        self.cluster
            .pd()
            .check_method(member, command.path())
            .ok()?;
        if let Some(refusal) = self.refusal_while_starting(node, command, address) {
            return Some(refusal);
        }
        let pd = self.cluster.pd();
        if self.now < self.faults.pd.busy_until && self.fault_events.rng(Fault::PdRateLimit).bool()
        {
            self.recorder.hit(CoveragePoint::PdRateLimited);
            if !pd.member_has(member, Feature::RateLimitStatus) {
                return match pd.rate_limit_refusal(member, command.path()) {
                    Ok(refusal) => command.decode_response(refusal?).ok().map(Ok),
                    Err(error) => Some(Err(request::to_transport_error(address, error))),
                };
            }
            return Some(Err(TransportError::Status {
                address: address.clone(),
                code: RESOURCE_EXHAUSTED,
                message: "rate limit exceeded".into(),
            }));
        }
        if self.now < self.faults.pd.starting_until && self.cluster.pd().leader() == Some(member) {
            let response = not_bootstrapped(self.cluster.config().cluster_id, command)?;
            self.recorder.hit(CoveragePoint::PdNotBootstrapped);
            return Some(Ok(response));
        }
        None
    }

    /// Executes a request to the HTTP API, unless a fault makes the leader refuse it.
    pub(crate) fn serve_http(&mut self, request: &HttpRequest) -> HttpResponse {
        let with = |status, kind: &str, body: String| {
            HttpResponse::new(status, vec![("content-type".into(), kind.into())], body)
        };
        if self.cluster.pd().leader().is_some() {
            // Only version 1 of the API has a limit. (PD: `rateLimitMiddleware`)
            if request.path.starts_with("/pd/api/v1/")
                && self.fault_events.hits(self.now, Fault::PdHttpRateLimit)
            {
                self.recorder.hit(CoveragePoint::PdHttpRateLimited);
                let body = "Too Many Requests\n".to_owned();
                return with(429, "text/plain; charset=utf-8", body);
            }
            if let Some(body) = self.etcd_http_error_for(request) {
                return with(500, "application/json; charset=UTF-8", body);
            }
        }
        let now_ms = self.now_ms();
        pd_http::call(&mut self.cluster, now_ms, request)
    }

    /// Removes from a response of PD the leaders that it does not know.
    pub(crate) fn strip_leaders(&mut self, node: Node, response: &mut Response) {
        let state = &self.faults.pd;
        if self.now >= state.leaders_unknown_until || matches!(node, Node::Store(_)) {
            return;
        }
        let unknown =
            |region: Option<u64>| region.is_some_and(|region| state.leaderless.contains(&region));
        let mut removed = false;
        match response {
            Response::QueryRegion(reply) => {
                for (id, found) in &mut reply.regions_by_id {
                    if unknown(Some(*id)) {
                        removed |= found.leader.take().is_some();
                    }
                }
            }
            Response::BatchScanRegions(reply) => {
                for found in &mut reply.regions {
                    if unknown(found.region.as_ref().map(|region| region.id)) {
                        removed |= found.leader.take().is_some();
                    }
                }
            }
            Response::GetRegion(found)
            | Response::GetPrevRegion(found)
            | Response::GetRegionById(found)
                if unknown(found.region.as_ref().map(|region| region.id)) =>
            {
                removed = found.leader.take().is_some();
            }
            _ => {}
        }
        if removed {
            self.recorder.hit(CoveragePoint::PdUnknownLeader);
        }
    }

    /// After a split, has PD learn of one part at once and of the others later. Returns whether it
    /// did.
    pub(crate) fn delay_part_of_split(&mut self, regions: &[RegionId]) -> bool {
        if regions.len() < 2 {
            return false;
        }
        let drawn = self
            .fault_events
            .draw(self.now, Fault::PdPartialSplit, |rng| {
                rng.index(regions.len())
            });
        let Some(first) = drawn else {
            return false;
        };
        self.recorder.hit(CoveragePoint::PdPartialSplit);
        for (index, &region) in regions.iter().enumerate() {
            if index == first {
                self.heartbeat(region);
            } else {
                let after = self.rng.duration(HEARTBEAT);
                self.schedule(after, Event::FaultEffect(FaultEffect::Heartbeat(region)));
            }
        }
        true
    }

    pub(crate) fn repair_pd(&mut self) {
        let has_moved = self.faults.pd.has_moved;
        self.faults.pd = PdFaults {
            has_moved,
            ..PdFaults::default()
        };
    }
}

/// The response of a leader that has not loaded the cluster, to requests about regions, stores and
/// the GC safe point.
fn not_bootstrapped(cluster_id: u64, command: &Command) -> Option<Response> {
    let header = Some(pdpb::ResponseHeader {
        cluster_id,
        error: Some(pdpb::Error {
            r#type: ErrorType::NotBootstrapped.into(),
            message: "cluster is not bootstrapped".to_owned(),
        }),
    });
    let no_region = |header| pdpb::GetRegionResponse {
        header,
        ..Default::default()
    };
    Some(match command {
        Command::GetRegion(_) => Response::GetRegion(no_region(header)),
        Command::GetPrevRegion(_) => Response::GetPrevRegion(no_region(header)),
        Command::GetRegionById(_) => Response::GetRegionById(no_region(header)),
        Command::GetGcSafePoint(_) => Response::GetGcSafePoint(pdpb::GetGcSafePointResponse {
            header,
            safe_point: 0,
        }),
        Command::QueryRegion(_) => Response::QueryRegion(pdpb::QueryRegionResponse {
            header,
            ..Default::default()
        }),
        Command::BatchScanRegions(_) => {
            Response::BatchScanRegions(pdpb::BatchScanRegionsResponse {
                header,
                ..Default::default()
            })
        }
        Command::GetStore(_) => Response::GetStore(pdpb::GetStoreResponse {
            header,
            ..Default::default()
        }),
        Command::GetAllStores(_) => Response::GetAllStores(pdpb::GetAllStoresResponse {
            header,
            ..Default::default()
        }),
        _ => return None,
    })
}
