//! One resource group, as far as this client uses it: its tokens, what its requests have used, and what PD is asked
//! for. The time is passed in. (PD's client: `groupCostController`)

use std::collections::BTreeMap;
use std::time::Duration;

use tikv_proto::resource_manager::{
    Consumption, RequestUnitItem, ResourceGroup, TokenBucketRequest, TokenBucketResponse,
    token_bucket_request,
};

use super::bucket::{Bucket, Capacity, Grant, PERIOD};
use super::cost::{Costs, combine, sum, units};
use crate::base::time::Instant;

/// A group that uses all that it gets asks for somewhat more, so that it notices when PD has more.
const AMPLIFICATION: f64 = 1.1;

/// What PD says of a group.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Settings {
    pub(super) costs: Costs,
    pub(super) priority: u32,
    fill_rate: f64,
    capacity: Capacity,
    /// Requests whose source ends with one of these are work in the background, which TiKV limits by itself.
    background: Vec<String>,
}

impl Settings {
    /// Those of a group, which may have no jobs in the background of its own.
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

    /// Whether requests from this source need no units. Those that manage users and the like don't either: else
    /// nobody could help a group that has used up its own.
    pub(crate) fn is_free(&self, source: &str) -> bool {
        let job = source.rsplit('_').next().unwrap_or_default();
        source.contains("internal_others") || self.background.iter().any(|it| it == job)
    }
}

#[derive(Clone, Debug)]
pub(crate) struct GroupLimiter {
    pub(crate) settings: Settings,
    bucket: Bucket,
    /// What PD does not know yet.
    unreported: Consumption,
    /// How many tokens requests have wanted since PD was last asked.
    wanted: f64,
    /// The average in a second.
    per_second: f64,
    asked_at: Instant,
    /// `asked_at` of the last request to PD that has ended.
    completed_request_began: Instant,
    /// Whether PD's last grant could be used at once, which means that it has more.
    has_reserve: bool,
    /// What answered requests have used since the beginning, and how much of that each store knows.
    answered: Consumption,
    known_to: BTreeMap<u64, Consumption>,
}

/// There are not enough tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OutOfTokens {
    /// After what time there would be, if PD grants none.
    pub(crate) wait: Duration,
    /// Start time of the last completed request to PD. A request in flight may still bring tokens.
    pub(crate) asked_at: Instant,
    /// When PD is to be asked again.
    pub(crate) ask_from: Instant,
}

impl GroupLimiter {
    pub(crate) fn new(settings: Settings, now: Instant) -> Self {
        GroupLimiter {
            bucket: Bucket::new(settings.fill_rate, settings.capacity, now),
            settings,
            unreported: Consumption::default(),
            wanted: 0.0,
            per_second: 0.0,
            asked_at: now,
            completed_request_began: now,
            has_reserve: false,
            answered: Consumption::default(),
            known_to: BTreeMap::new(),
        }
    }

    /// Takes tokens for a request, which has to wait for the returned time.
    pub(super) fn take(
        &mut self,
        now: Instant,
        tokens: f64,
        limit: Duration,
    ) -> Result<Duration, OutOfTokens> {
        self.wanted += tokens;
        let taken = self.bucket.take(now, tokens, limit);
        taken.map_err(|wait| OutOfTokens {
            wait,
            asked_at: self.completed_request_began,
            ask_from: self.bucket.ask_from(now).unwrap_or(now),
        })
    }

    /// Takes tokens for what was done already.
    pub(super) fn charge(&mut self, now: Instant, tokens: f64) {
        self.wanted += tokens;
        self.bucket.charge(now, tokens);
    }

    /// Puts tokens back that were not used.
    pub(super) fn give_back(&mut self, tokens: f64) {
        // The time does not matter: what has come in since the last change is counted later.
        self.bucket.charge(Instant::ZERO, -tokens);
    }

    /// Notes what was used, for PD.
    pub(super) fn report(&mut self, used: &Consumption) {
        self.unreported = sum(&self.unreported, used);
    }

    /// What answered requests have used on other stores since the last one to `store`, which counts that when
    /// it decides whose turn it is.
    pub(super) fn penalty(&mut self, store: u64) -> Consumption {
        let known = self.known_to.insert(store, self.answered);
        let known = known.unwrap_or(self.answered);
        combine(&self.answered, &known, |all, known| all - known)
    }

    /// A store has answered a request that has used `used` in all.
    pub(super) fn on_response(&mut self, store: u64, used: &Consumption) {
        self.answered = sum(&self.answered, used);
        if let Some(known) = self.known_to.get_mut(&store) {
            *known = sum(known, used);
        }
    }

    /// Whether there is something that PD is to learn.
    pub(crate) fn is_used(&self) -> bool {
        self.wanted > 0.0 || units(&self.unreported) > 0.0
    }

    /// Whether PD is likely to grant more tokens at once.
    pub(crate) fn has_reserve(&self) -> bool {
        self.has_reserve
    }

    /// Whether PD is to be asked for tokens now.
    pub(crate) fn is_low(&self, now: Instant) -> bool {
        self.bucket.ask_from(now).is_some_and(|from| from <= now)
    }

    /// What to ask PD for, if it is to be asked now.
    pub(crate) fn ask(&mut self, now: Instant) -> Option<TokenBucketRequest> {
        let elapsed = now.since(self.asked_at);
        if !self.is_used() || !(self.is_low(now) || elapsed >= PERIOD) {
            return None;
        }
        // After a second or more, what was wanted since the last time is half of the average.
        let elapsed = elapsed.as_secs_f64().max(1.0);
        self.per_second = (self.per_second + self.wanted / elapsed) / 2.0;
        let needed = (self.needed() * AMPLIFICATION).max(self.wanted);
        (self.wanted, self.asked_at) = (0.0, now);
        let item = RequestUnitItem {
            value: (needed - self.bucket.available(now)).max(0.0),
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

    /// PD has answered. It says nothing of groups that it does not have.
    pub(crate) fn on_answer(&mut self, now: Instant, answer: Option<&TokenBucketResponse>) {
        self.completed_request_began = self.asked_at;
        let granted = answer.and_then(|answer| answer.granted_r_u_tokens.first());
        let Some(granted) = granted else {
            self.has_reserve = false;
            self.bucket.refill_without_pd(now, self.settings.fill_rate);
            return;
        };
        let tokens = granted.granted_tokens.unwrap_or_default();
        let is_number = tokens.tokens.is_finite() && tokens.tokens > 0.0;
        let grant = Grant {
            tokens: if is_number { tokens.tokens } else { 0.0 },
            over: Duration::from_millis(granted.trickle_time_ms.try_into().unwrap_or(0)),
            capacity: tokens.settings.unwrap_or_default().burst_limit.into(),
        };
        self.has_reserve = is_number && grant.over.is_zero();
        self.bucket.refill(now, grant, self.needed());
    }

    /// PD has not answered: the next request reports the same consumption again.
    pub(crate) fn on_silence(&mut self, now: Instant, asked: &TokenBucketRequest) {
        self.completed_request_began = self.asked_at;
        self.has_reserve = false;
        self.report(&asked.consumption_since_last_request.unwrap_or_default());
        self.bucket.refill_without_pd(now, self.settings.fill_rate);
    }

    /// How many tokens are used until PD is asked the next time.
    fn needed(&self) -> f64 {
        self.per_second * PERIOD.as_secs_f64()
    }
}

#[cfg(test)]
mod tests {
    use tikv_proto::resource_manager::{
        BackgroundSettings, GrantedRuTokenBucket, GroupRequestUnitSettings, TokenBucket,
        TokenLimitSettings,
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

    /// How many tokens are asked for, and how many units are reported.
    fn asked(request: &Option<TokenBucketRequest>) -> Option<(f64, f64)> {
        let request = request.as_ref()?;
        let Some(token_bucket_request::Request::RuItems(items)) = &request.request else {
            panic!("{request:?}");
        };
        let used = request.consumption_since_last_request.unwrap();
        Some((items.request_r_u[0].value, used.r_r_u))
    }

    #[test]
    fn pd_learns_every_five_seconds_what_was_used() {
        let mut group = group(1000);
        assert_eq!(group.ask(at(9000)), None, "nothing was used");
        group.report(&read(10.0));
        let request = group.ask(at(9000));
        assert_eq!(asked(&request).unwrap().1, 10.0);
        // What PD may not have received is reported again.
        group.report(&read(5.0));
        group.on_silence(at(9000), &request.unwrap());
        assert_eq!(group.ask(at(9999)), None);
        assert_eq!(asked(&group.ask(at(10_000))).unwrap().1, 15.0);
        group.on_answer(at(10_000), Some(&granted(1000.0, 0)));
        assert!(!group.is_used());
        group.report(&read(1.0));
        assert_eq!(group.ask(at(14_999)), None);
        assert_eq!(asked(&group.ask(at(15_000))).unwrap().1, 1.0);
    }

    #[test]
    fn tokens_for_five_seconds_are_asked_for() {
        let mut group = group(100);
        for (second, expected) in [(5, 20.0), (10, 30.0), (15, 35.0)] {
            group.charge(at(second * 1000), 200.0);
            let before = group.bucket.available(at(second * 1000));
            let (value, _) = asked(&group.ask(at(second * 1000))).unwrap();
            assert_eq!(group.per_second, expected);
            assert!((value - (expected * 5.5).max(200.0) + before).abs() < 1e-9);
            group.on_answer(at(second * 1000), Some(&granted(value, 0)));
        }
        // One that is refused needs its tokens, whatever was used before.
        let refused = group.take(at(15_000), 1000.0, PERIOD).unwrap_err();
        assert_eq!(
            (refused.wait, refused.asked_at),
            (Duration::MAX, at(15_000))
        );
        let before = group.bucket.available(at(20_000));
        let (value, _) = asked(&group.ask(at(20_000))).unwrap();
        assert!(value >= 1000.0 - before, "{value}");
    }

    /// A waiter fails as throttled only after a token request has ended, not while it is in flight.
    #[test]
    fn a_request_for_tokens_counts_only_once_it_has_ended() {
        let mut group = group(100);
        let refused = |group: &mut GroupLimiter, ms| group.take(at(ms), 500.0, PERIOD).unwrap_err();
        refused(&mut group, 10);
        group.ask(at(10)).unwrap();
        assert_eq!(refused(&mut group, 20).asked_at, at(0));
        group.on_answer(at(30), Some(&granted(0.0, 0)));
        assert_eq!(refused(&mut group, 30).asked_at, at(10));
        let request = group.ask(at(30)).unwrap();
        assert_eq!(refused(&mut group, 30).asked_at, at(10));
        group.on_silence(at(40), &request);
        let refused = group.take(at(40), 5000.0, PERIOD).unwrap_err();
        assert_eq!(refused.asked_at, at(30));
    }

    #[test]
    fn a_store_learns_what_others_have_done_since() {
        let mut group = group(100);
        assert_eq!(group.penalty(1), read(0.0));
        group.on_response(1, &read(1.0));
        assert_eq!(group.penalty(1), read(0.0));
        assert_eq!(group.penalty(2), read(0.0));
        group.on_response(2, &read(5.0));
        group.on_response(2, &read(6.0));
        assert_eq!(group.penalty(1), read(11.0));
        assert_eq!(group.penalty(1), read(0.0));
    }

    #[test]
    fn numbers_that_are_none_grant_nothing() {
        let mut group = group(100);
        for tokens in [f64::NAN, f64::INFINITY, -5.0] {
            for time in [0, -1, i64::MAX] {
                group.on_answer(at(0), Some(&granted(tokens, time)));
                let available = group.bucket.available(at(1));
                assert_eq!(available, 100.0, "{tokens} over {time}");
            }
        }
    }

    #[test]
    fn work_in_the_background_is_free() {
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
            (wire(100), "internal_others", true),
        ] {
            let settings = Settings::new(&group, &jobs(&["br"]), Costs::default());
            assert_eq!(settings.is_free(source), expected, "{source}");
        }
    }
}
