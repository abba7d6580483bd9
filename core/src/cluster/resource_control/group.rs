//! The state of one resource group in this client: its tokens, its consumption, and its requests to
//! PD. The time is passed in. (PD's client: `groupCostController`)

use std::collections::BTreeMap;
use std::time::Duration;

use tikv_proto::resource_manager::{
    Consumption, GrantedRuTokenBucket, RequestUnitItem, ResourceGroup, TokenBucketRequest,
    TokenBucketResponse, token_bucket_request,
};

use super::bucket::{Bucket, Capacity, Credit, Grant, PERIOD};
use super::cost::{Costs, combine, sum, units};
use crate::base::Instant;

/// A group requests somewhat more than it uses, so that it notices when PD has more.
const AMPLIFICATION: f64 = 1.1;
/// The time for which a response is awaited, unless PD is always slow (PD:
/// `ltb-token-rpc-max-delay`).
const RESPONSE_TIMEOUT_MIN: Duration = Duration::from_secs(1);
/// The shortest wait for PD's response before the group gets credit.
const CREDIT_DELAY_MIN: Duration = Duration::from_millis(10);

/// The settings of a group, from PD.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Settings {
    pub(super) costs: Costs,
    pub(super) priority: u32,
    fill_rate: f64,
    capacity: Capacity,
    /// Requests whose source ends with one of these are background jobs, which TiKV limits itself.
    background: Vec<String>,
}

impl Settings {
    /// Reads the settings of a group. `background` applies if the group has no background jobs of
    /// its own.
    pub(crate) fn new(group: &ResourceGroup, background: &[String], costs: Costs) -> Self {
        let bucket = group.r_u_settings.and_then(|settings| settings.r_u);
        let limits = bucket.and_then(|bucket| bucket.settings);
        Settings {
            costs,
            priority: group.priority,
            fill_rate: limits.map_or(0.0, |limits| limits.fill_rate as f64),
            capacity: limits.map_or(Capacity::Unlimited, |limits| limits.burst_limit.into()),
            background: match &group.background_settings {
                Some(settings) => settings.job_types.clone(),
                None => background.to_vec(),
            },
        }
    }

    /// Whether requests from this source are background jobs, which need no units.
    pub(crate) fn is_background_job(&self, source: &str) -> bool {
        let job = source.rsplit('_').next().unwrap_or_default();
        self.background.iter().any(|it| it == job)
    }
}

/// The rate limiter of one resource group.
#[derive(Clone, Debug)]
pub(crate) struct GroupLimiter {
    pub(crate) settings: Settings,
    bucket: Bucket,
    /// The consumption not yet reported to PD.
    unreported: Consumption,
    /// The demand for tokens since the last request to PD.
    demand: f64,
    /// The average demand per second.
    demand_per_second: f64,
    /// The start time of the last request to PD.
    requested_at: Instant,
    requests: TokenRequests,
    /// Whether PD has spread its last grant over a whole period, so that the group may be at its
    /// limit.
    is_limited: bool,
    /// The duration of the request for that grant.
    latency: Duration,
    /// Set while a request to PD is awaited.
    credit: Option<Credit>,
    /// Whether PD's last grant could be used at once, which means that PD has more tokens.
    has_reserve: bool,
    /// The total consumption of completed requests.
    completed: Consumption,
    /// The part of `completed` that each store has served or received as a penalty.
    accounted_by_store: BTreeMap<u64, Consumption>,
}

/// The numbers of a group's requests to PD. Their times would not show which of two events was
/// first, since a clock may give both the same time.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct TokenRequests {
    begun: u64,
    ended: u64,
}

impl TokenRequests {
    /// Whether a request has begun after `earlier`, and has ended.
    pub(crate) fn has_ended_new_one(self, earlier: TokenRequests) -> bool {
        self.ended > earlier.begun
    }
}

/// The refusal of a request for which the bucket has too few tokens.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct OutOfTokens {
    /// The time until enough tokens have accrued, if PD grants none.
    pub(crate) wait: Duration,
    pub(crate) requests: TokenRequests,
    /// The earliest time of the next request to PD.
    pub(crate) next_request_at: Instant,
    /// The number of tokens that the request needs.
    pub(crate) tokens: f64,
}

impl GroupLimiter {
    pub(crate) fn new(settings: Settings, now: Instant) -> Self {
        GroupLimiter {
            bucket: Bucket::new(settings.fill_rate, settings.capacity, now),
            settings,
            unreported: Consumption::default(),
            demand: 0.0,
            demand_per_second: 0.0,
            requested_at: now,
            requests: TokenRequests::default(),
            latency: Duration::ZERO,
            credit: None,
            is_limited: false,
            has_reserve: false,
            completed: Consumption::default(),
            accounted_by_store: BTreeMap::new(),
        }
    }

    /// Takes tokens for a request, which has to wait for the returned time.
    pub(super) fn take(
        &mut self,
        now: Instant,
        tokens: f64,
        limit: Duration,
    ) -> Result<Duration, OutOfTokens> {
        self.demand += tokens;
        if self.covered_at(now, tokens) == Some(now) {
            self.bucket.charge(now, tokens);
            return Ok(Duration::ZERO);
        }
        let taken = self.bucket.take(now, tokens, limit);
        // A request that is in flight is worth waiting for, whatever an earlier grant has planned.
        let planned = match self.credit {
            Some(_) => None,
            None => self.bucket.next_request_at(now),
        };
        taken.map_err(|wait| OutOfTokens {
            wait,
            tokens,
            requests: self.requests,
            next_request_at: planned.unwrap_or(now),
        })
    }

    /// The time from which a request is served on credit, if PD has not responded by then.
    pub(super) fn covered_at(&self, now: Instant, tokens: f64) -> Option<Instant> {
        self.bucket.covered_at(now, tokens, self.credit?)
    }

    /// Takes tokens for work that is done already.
    pub(super) fn charge(&mut self, now: Instant, tokens: f64) {
        self.demand += tokens;
        self.bucket.charge(now, tokens);
    }

    /// Puts tokens back that were not used.
    pub(super) fn give_back(&mut self, tokens: f64) {
        // The time does not matter: tokens accrued since the last change are counted later.
        self.bucket.charge(Instant::ZERO, -tokens);
    }

    /// Records consumption for the next report to PD.
    pub(super) fn report(&mut self, used: &Consumption) {
        self.unreported = sum(&self.unreported, used);
    }

    /// Returns the consumption of completed requests on other stores since the last request to
    /// `store`, which uses it for scheduling. Records it as accounted for at that store.
    pub(super) fn take_penalty(&mut self, store: u64) -> Consumption {
        let previous = self.accounted_by_store.insert(store, self.completed);
        let accounted = previous.unwrap_or(self.completed);
        combine(&self.completed, &accounted, |total, part| total - part)
    }

    /// Records the total consumption of a request that `store` has completed.
    pub(super) fn on_response(&mut self, store: u64, used: &Consumption) {
        self.completed = sum(&self.completed, used);
        if let Some(accounted) = self.accounted_by_store.get_mut(&store) {
            *accounted = sum(accounted, used);
        }
    }

    /// Whether there is demand or consumption to report to PD.
    pub(crate) fn is_used(&self) -> bool {
        self.demand > 0.0 || units(&self.unreported) > 0.0
    }

    /// Whether PD is likely to grant more tokens at once.
    pub(crate) fn has_reserve(&self) -> bool {
        self.has_reserve
    }

    /// Whether a request for tokens is due.
    pub(crate) fn is_low(&self, now: Instant) -> bool {
        self.bucket
            .next_request_at(now)
            .is_some_and(|from| from <= now)
    }

    /// Begins a request to PD, if one is due. The request takes the unreported consumption.
    pub(crate) fn token_request(&mut self, now: Instant) -> Option<TokenBucketRequest> {
        let elapsed = now.since(self.requested_at);
        let is_due = self.is_used() && (self.is_low(now) || elapsed >= PERIOD);
        if !is_due {
            return None;
        }

        // After a second or more, the latest demand has half the weight in the average.
        let elapsed = elapsed.as_secs_f64().max(1.0);
        self.demand_per_second = (self.demand_per_second + self.demand / elapsed) / 2.0;
        let wanted = (self.needed() * AMPLIFICATION).max(self.demand);
        self.demand = 0.0;
        self.requested_at = now;
        self.requests.begun += 1;

        // The clients of a group that is at its limit would exceed the limit if PD's usual latency
        // gave each of them credit.
        let credit_delay = if self.is_limited {
            CREDIT_DELAY_MIN.max(2 * self.latency)
        } else {
            CREDIT_DELAY_MIN
        };
        self.credit = Some(Credit {
            since: now + credit_delay,
            fill_rate: self.settings.fill_rate,
        });

        let item = RequestUnitItem {
            value: (wanted - self.bucket.available(now)).max(0.0),
            ..Default::default()
        };
        let items = token_bucket_request::RequestRu {
            request_r_u: vec![item],
        };
        Some(TokenBucketRequest {
            request: Some(token_bucket_request::Request::RuItems(items)),
            consumption_since_last_request: Some(std::mem::take(&mut self.unreported)),
            ..Default::default()
        })
    }

    /// Applies PD's response, which omits groups that PD does not have.
    pub(crate) fn on_grant(&mut self, now: Instant, response: Option<&TokenBucketResponse>) {
        let Some(granted) = response.and_then(|it| it.granted_r_u_tokens.first()) else {
            return self.continue_without_pd(now);
        };
        self.end_request(now);
        self.add_grant(now, self.requested_at, granted);
    }

    /// Stops waiting for PD. Tokens accrue at the group's own rate until the next grant.
    pub(crate) fn continue_without_pd(&mut self, now: Instant) {
        self.end_request(now);
        self.has_reserve = false;
        self.bucket.refill_without_pd(now, self.settings.fill_rate);
    }

    fn end_request(&mut self, now: Instant) {
        self.requests.ended = self.requests.begun;
        if let Some(credit) = self.credit.take() {
            self.bucket.write_off(now, credit);
        }
    }

    /// The time for which PD's response is awaited.
    pub(crate) fn response_timeout(&self) -> Duration {
        RESPONSE_TIMEOUT_MIN.max(2 * self.latency)
    }

    /// Adds tokens from PD, also from a response that was no longer awaited.
    pub(crate) fn add_grant(
        &mut self,
        now: Instant,
        requested_at: Instant,
        granted: &GrantedRuTokenBucket,
    ) {
        let bucket = granted.granted_tokens.unwrap_or_default();
        let has_tokens = bucket.tokens.is_finite() && bucket.tokens > 0.0;
        let grant = Grant {
            tokens: if has_tokens { bucket.tokens } else { 0.0 },
            over: Duration::from_millis(granted.trickle_time_ms.try_into().unwrap_or(0)),
            capacity: bucket.settings.unwrap_or_default().burst_limit.into(),
        };
        self.has_reserve = has_tokens && grant.over.is_zero();
        self.is_limited = grant.over >= PERIOD;
        self.latency = now.since(requested_at);
        self.bucket.refill(now, grant, self.needed());
    }

    /// Handles a failed request to PD: the next one reports the same consumption again.
    pub(crate) fn on_request_failed(&mut self, now: Instant, request: &TokenBucketRequest) {
        self.report(&request.consumption_since_last_request.unwrap_or_default());
        self.latency = Duration::ZERO;
        self.continue_without_pd(now);
    }

    /// The expected consumption until the next request to PD.
    fn needed(&self) -> f64 {
        self.demand_per_second * PERIOD.as_secs_f64()
    }
}

#[cfg(test)]
mod tests {
    use tikv_proto::resource_manager::{
        BackgroundSettings, GroupRequestUnitSettings, TokenBucket, TokenLimitSettings,
    };

    use super::*;

    fn at(ms: u64) -> Instant {
        Instant::from_millis(ms)
    }

    fn bucket(tokens: f64, fill_rate: u64, burst_limit: i64) -> TokenBucket {
        let settings = TokenLimitSettings {
            fill_rate,
            burst_limit,
            ..Default::default()
        };
        TokenBucket {
            settings: Some(settings),
            tokens,
        }
    }

    fn wire(fill_rate: u64) -> ResourceGroup {
        ResourceGroup {
            r_u_settings: Some(GroupRequestUnitSettings {
                r_u: Some(bucket(0.0, fill_rate, fill_rate as i64)),
            }),
            ..Default::default()
        }
    }

    fn group(fill_rate: u64) -> GroupLimiter {
        let settings = Settings::new(&wire(fill_rate), &[], Costs::default());
        GroupLimiter::new(settings, at(0))
    }

    fn read(units: f64) -> Consumption {
        Consumption {
            r_r_u: units,
            ..Default::default()
        }
    }

    fn granted(tokens: f64, trickle_time_ms: i64) -> TokenBucketResponse {
        TokenBucketResponse {
            granted_r_u_tokens: vec![GrantedRuTokenBucket {
                granted_tokens: Some(bucket(tokens, 0, 100)),
                trickle_time_ms,
                ..Default::default()
            }],
            ..Default::default()
        }
    }

    /// The numbers of tokens requested and of units reported.
    fn amounts(request: &Option<TokenBucketRequest>) -> Option<(f64, f64)> {
        let request = request.as_ref()?;
        let Some(token_bucket_request::Request::RuItems(items)) = &request.request else {
            panic!("{request:?}");
        };
        let used = request.consumption_since_last_request.unwrap();
        Some((items.request_r_u[0].value, used.r_r_u))
    }

    #[test]
    fn consumption_is_reported_to_pd_every_five_seconds() {
        let mut group = group(1000);
        assert_eq!(group.token_request(at(9000)), None, "nothing was used");
        group.report(&read(10.0));
        let request = group.token_request(at(9000));
        assert_eq!(amounts(&request).unwrap().1, 10.0);
        // Consumption that PD may not have received is reported again.
        group.report(&read(5.0));
        group.on_request_failed(at(9000), &request.unwrap());
        assert_eq!(group.token_request(at(9999)), None);
        assert_eq!(amounts(&group.token_request(at(10_000))).unwrap().1, 15.0);
        group.on_grant(at(10_000), Some(&granted(1000.0, 0)));
        assert!(!group.is_used());
        group.report(&read(1.0));
        assert_eq!(group.token_request(at(14_999)), None);
        assert_eq!(amounts(&group.token_request(at(15_000))).unwrap().1, 1.0);
    }

    #[test]
    fn a_token_request_covers_five_seconds_of_demand() {
        let mut group = group(100);
        for (second, expected) in [(5, 20.0), (10, 30.0), (15, 35.0)] {
            group.charge(at(second * 1000), 200.0);
            let before = group.bucket.available(at(second * 1000));
            let (value, _) = amounts(&group.token_request(at(second * 1000))).unwrap();
            assert_eq!(group.demand_per_second, expected);
            assert!((value - (expected * 5.5).max(200.0) + before).abs() < 1e-9);
            group.on_grant(at(second * 1000), Some(&granted(value, 0)));
        }
        // The tokens of a refused request are requested in full, regardless of the average.
        let refused = group.take(at(15_000), 1000.0, PERIOD).unwrap_err();
        assert_eq!(refused.wait, Duration::MAX);
        let before = group.bucket.available(at(20_000));
        let (value, _) = amounts(&group.token_request(at(20_000))).unwrap();
        assert!(value >= 1000.0 - before, "{value}");
    }

    /// A waiter fails as throttled only after a token request with its demand has ended.
    #[test]
    fn a_request_for_tokens_counts_only_if_it_is_new_and_has_ended() {
        let mut group = group(100);
        let requests = |group: &mut GroupLimiter| {
            let refused = group.take(at(10), 5000.0, PERIOD).unwrap_err();
            refused.requests
        };
        let before_first = requests(&mut group);
        group.token_request(at(10)).unwrap();
        let during_first = requests(&mut group);
        assert!(!during_first.has_ended_new_one(before_first));
        group.on_grant(at(10), Some(&granted(0.0, 0)));
        assert!(requests(&mut group).has_ended_new_one(before_first));
        let second = group.token_request(at(10)).unwrap();
        assert!(!requests(&mut group).has_ended_new_one(during_first));
        group.on_request_failed(at(10), &second);
        assert!(requests(&mut group).has_ended_new_one(during_first));
    }

    #[test]
    fn a_late_grant_does_not_hide_the_request_in_flight() {
        let mut group = group(100);
        group.charge(at(0), 200.0);
        group.token_request(at(0)).unwrap();
        group.continue_without_pd(at(1000));
        group.charge(at(2000), 200.0);
        group.token_request(at(2000)).unwrap();
        group.add_grant(at(2500), at(0), &granted(10.0, 5000).granted_r_u_tokens[0]);
        let refused = group.take(at(2500), 100.0, PERIOD).unwrap_err();
        assert_eq!(refused.next_request_at, at(2500));
        group.continue_without_pd(at(3000));
        assert_eq!(group.response_timeout(), Duration::from_secs(5));
    }

    #[test]
    fn the_penalty_is_the_consumption_on_other_stores_since_the_last_request() {
        let mut group = group(100);
        assert_eq!(group.take_penalty(1), read(0.0));
        group.on_response(1, &read(1.0));
        assert_eq!(group.take_penalty(1), read(0.0));
        assert_eq!(group.take_penalty(2), read(0.0));
        group.on_response(2, &read(5.0));
        group.on_response(2, &read(6.0));
        assert_eq!(group.take_penalty(1), read(11.0));
        assert_eq!(group.take_penalty(1), read(0.0));
    }

    #[test]
    fn a_negative_or_non_finite_grant_adds_no_tokens() {
        let mut group = group(100);
        for tokens in [f64::NAN, f64::INFINITY, -5.0] {
            for time in [0, -1, i64::MAX] {
                group.on_grant(at(0), Some(&granted(tokens, time)));
                let available = group.bucket.available(at(1));
                assert_eq!(available, 100.0, "{tokens} over {time}");
            }
        }
    }

    #[test]
    fn background_jobs_need_no_request_units() {
        let jobs = |jobs: &[&str]| jobs.iter().map(|job| job.to_string()).collect::<Vec<_>>();
        let own = |job_types| ResourceGroup {
            background_settings: Some(BackgroundSettings {
                job_types,
                ..Default::default()
            }),
            ..wire(100)
        };
        for (group, source, expected) in [
            (wire(100), "external_Select_br", true),
            (wire(100), "external_br_Select", false),
            (wire(100), "br", true),
            (wire(100), "", false),
            (own(jobs(&["ddl", "stats"])), "internal_stats", true),
            // Its own jobs replace those of the default group.
            (own(jobs(&["ddl"])), "external_br", false),
            (own(jobs(&[])), "external_br", false),
        ] {
            let settings = Settings::new(&group, &jobs(&["br"]), Costs::default());
            assert_eq!(settings.is_background_job(source), expected, "{source}");
        }
    }
}
