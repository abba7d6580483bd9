//! The token bucket of a resource group. All clients of the group share it.
//!
//! The bucket fills at a constant rate. Each client has a slot with an equal share of the rate,
//! until it has been inactive for ten minutes. A slot may have a debt: PD first lends units at
//! twice the slot's rate, then at its rate. A slot with the maximum debt still gets half of its
//! rate. Units on loan are to be used over the period that the client names.
//!
//! Deliberately absent: shares that depend on the clients' demand, and service limits.

use std::collections::BTreeMap;

use tikv_proto::resource_manager::token_bucket_request::Request;
use tikv_proto::resource_manager::{
    GrantedRuTokenBucket, RequestUnitType, TokenBucket, TokenBucketRequest, TokenBucketResponse,
    TokenLimitSettings,
};

/// The initial number of units.
const INITIAL: f64 = 100_000.0;
/// The default rate.
const DEFAULT_FILL_RATE: u64 = 10_000;
/// From this rate on, a group is unlimited.
const UNLIMITED_RATE: u64 = i32::MAX as u64;
/// Unlimited, independent of the rate.
const BURST_UNLIMITED: i64 = -1;
/// May exceed the rate by a limited amount.
const BURST_MODERATED: i64 = -2;
/// That amount.
const MODERATE_BURST: u64 = 10_000;
/// The part of the rate that a slot gets at least, whatever its debt is.
const RESERVED: f64 = 0.5;
const SLOT_EXPIRES_MS: u64 = 10 * 60 * 1000;

#[derive(Clone, Debug)]
pub(in crate::cluster::pd) struct Bucket {
    pub(in crate::cluster::pd) settings: TokenLimitSettings,
    pub(in crate::cluster::pd) slots: BTreeMap<u64, Slot>,
    /// The units for the first client, from the group's settings.
    pub(in crate::cluster::pd) given: f64,
    /// When the bucket was last filled; `None` before the first request.
    pub(in crate::cluster::pd) filled_ms: Option<u64>,
}

#[derive(Clone, Copy, Debug)]
pub(in crate::cluster::pd) struct Slot {
    pub(in crate::cluster::pd) tokens: f64,
    pub(in crate::cluster::pd) asked_ms: u64,
}

impl Bucket {
    pub(in crate::cluster::pd) fn new(settings: TokenLimitSettings, given: f64) -> Self {
        Bucket {
            settings,
            slots: BTreeMap::new(),
            given,
            filled_ms: None,
        }
    }

    /// Applies new settings and adds units. All debts are cleared.
    pub(in crate::cluster::pd) fn change(&mut self, settings: TokenLimitSettings, more: f64) {
        self.settings = settings;
        if self.filled_ms.is_none() {
            self.given += more;
        }
        let each = more / self.slots.len().max(1) as f64;
        for slot in self.slots.values_mut() {
            slot.tokens = (slot.tokens + each).max(0.0);
        }
    }

    /// The total rate and limit of all slots, depending on the burst mode.
    fn limits(&self) -> (u64, i64) {
        let TokenLimitSettings {
            fill_rate,
            burst_limit,
            ..
        } = self.settings;
        match burst_limit {
            BURST_MODERATED if fill_rate >= UNLIMITED_RATE => (fill_rate, BURST_UNLIMITED),
            BURST_MODERATED => {
                let rate = fill_rate + MODERATE_BURST;
                (rate, i64::try_from(rate).unwrap_or(i64::MAX))
            }
            other => (fill_rate, other),
        }
    }

    pub(in crate::cluster::pd) fn answer(
        &mut self,
        now_ms: u64,
        client: u64,
        period_ms: u64,
        wish: TokenBucketRequest,
    ) -> TokenBucketResponse {
        let mut response = TokenBucketResponse {
            resource_group_name: wish.resource_group_name,
            keyspace_id: wish.keyspace_id,
            ..TokenBucketResponse::default()
        };
        if let Some(Request::RuItems(items)) = wish.request {
            for item in items.request_r_u {
                let (tokens, trickle_time_ms) = self.draw(now_ms, client, period_ms, item.value);
                let granted_tokens = Some(TokenBucket {
                    settings: Some(TokenLimitSettings {
                        burst_limit: self.limits().1,
                        ..TokenLimitSettings::default()
                    }),
                    tokens,
                });
                response.granted_r_u_tokens.push(GrantedRuTokenBucket {
                    r#type: RequestUnitType::Ru.into(),
                    granted_tokens,
                    trickle_time_ms,
                });
            }
        }
        response
    }

    /// Allocates up to `wanted` units. Returns the number, and the milliseconds over which they are
    /// to be used.
    fn draw(&mut self, now_ms: u64, client: u64, period_ms: u64, wanted: f64) -> (f64, i64) {
        if self.limits().1 < 0 {
            return (wanted, 0);
        }
        if !wanted.is_finite() || wanted <= 0.0 {
            self.slots.remove(&client);
            return (0.0, 0);
        }
        self.fill(now_ms, client);
        let (rate, burst) = self.limits();
        let parts = self.slots.len().max(1) as f64;
        let (rate, burst) = (rate as f64 / parts, burst as f64 / parts);
        let Some(slot) = self.slots.get_mut(&client) else {
            return (0.0, 0);
        };
        if slot.tokens >= wanted {
            slot.tokens -= wanted;
            return (wanted, 0);
        }
        // If the bucket has no more than the rate supplies, there is nothing to smooth.
        let rounds = if burst > 0.0 && burst <= rate { 1 } else { 2 };
        let period_s = period_ms as f64 / 1000.0;
        let held = slot.tokens.max(0.0);
        let (granted, over_s) = slot.borrow(wanted, rate, rounds, period_s);
        let over_s = if held > 0.0 {
            over_s.min(period_s)
        } else {
            period_s
        };
        (granted, (over_s * 1000.0) as i64)
    }

    fn fill_rate(&self) -> f64 {
        self.limits().0 as f64
    }

    fn fill(&mut self, now_ms: u64, client: u64) {
        let first = self.filled_ms.is_none();
        if first && self.settings.fill_rate == 0 && self.settings.burst_limit > 0 {
            self.settings.fill_rate = DEFAULT_FILL_RATE;
        }
        let burst = self.limits().1;
        let elapsed_ms = now_ms.saturating_sub(self.filled_ms.unwrap_or(now_ms));
        self.filled_ms = Some(now_ms.max(self.filled_ms.unwrap_or(0)));
        let inflow = self.fill_rate() * elapsed_ms as f64 / 1000.0;
        let share = 1.0 / self.slots.len().max(1) as f64;
        for slot in self.slots.values_mut() {
            slot.tokens += inflow * share;
        }
        self.slots
            .retain(|_, slot| now_ms.saturating_sub(slot.asked_ms) < SLOT_EXPIRES_MS);
        if let Some(slot) = self.slots.get_mut(&client) {
            slot.asked_ms = now_ms;
        } else {
            // A new client gets an equal share of the present units.
            let all: f64 = self.slots.values().map(|slot| slot.tokens).sum();
            let given = if burst > 0 {
                self.given.max(INITIAL)
            } else {
                self.given
            };
            let all = all + if first { given } else { 0.0 };
            let slot = Slot {
                tokens: 0.0,
                asked_ms: now_ms,
            };
            self.slots.insert(client, slot);
            let even = all / self.slots.len() as f64;
            for slot in self.slots.values_mut() {
                slot.tokens = even;
            }
        }
        if burst > 0 {
            let most = burst as f64 / self.slots.len() as f64;
            for slot in self.slots.values_mut() {
                slot.tokens = slot.tokens.min(most);
            }
        }
    }
}

impl Slot {
    /// Takes units from the slot, then lends more within the limits. Returns the number, and the
    /// seconds over which they may be used.
    fn borrow(&mut self, wanted: f64, rate: f64, rounds: u32, period_s: f64) -> (f64, f64) {
        let mut granted = self.tokens.max(0.0);
        self.tokens = self.tokens.min(0.0);
        let (mut over_s, mut limit) = (0.0, 0.0);
        // Each step lends at a lower rate, up to a higher debt.
        for pace in (1..=rounds).rev().map(|round| rate * f64::from(round)) {
            limit += pace * period_s;
            let (room, missing) = (limit + self.tokens, wanted - granted);
            if missing <= 0.0 || over_s >= period_s {
                break;
            }
            if room <= 0.0 {
                continue;
            }
            let lent = if room > missing {
                over_s += (granted + missing) / pace;
                missing
            } else if over_s + room / pace >= period_s {
                let rest = (period_s - over_s) * pace;
                over_s = period_s;
                rest
            } else {
                over_s += room / pace;
                room
            };
            self.tokens -= lent;
            granted += lent;
        }
        let reserved = (RESERVED * rate * period_s).min(wanted);
        if granted < reserved {
            self.tokens -= reserved - granted;
            granted = reserved;
        }
        (granted, over_s)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bucket(fill_rate: u64, burst_limit: i64) -> Bucket {
        let settings = TokenLimitSettings {
            fill_rate,
            burst_limit,
            ..TokenLimitSettings::default()
        };
        Bucket::new(settings, 0.0)
    }

    #[test]
    fn without_a_limit_everything_is_granted_at_once() {
        for (rate, burst) in [(1, -1), (UNLIMITED_RATE, -1), (UNLIMITED_RATE, -2)] {
            assert_eq!(bucket(rate, burst).draw(0, 7, 5_000, 1e9), (1e9, 0));
        }
    }

    // pd: TestGroupTokenBucketRequest
    #[test]
    fn test_group_token_bucket_request() {
        let mut bucket = bucket(2_000, 20_000_000);
        bucket.given = 200_000.0;
        for (now_ms, wanted, granted, over_ms) in [
            (0, 190_000.0, 190_000.0, 0),
            // 10,000 units are left. The others are lent at twice the rate.
            (0, 11_000.0, 11_000.0, 2_750),
            (0, 35_000.0, 35_000.0, 10_000),
            (0, 60_000.0, 22_000.0, 10_000),
            (0, 3_000.0, 3_000.0, 10_000),
            // Half of the rate, whatever the debt is.
            (0, 12_000.0, 10_000.0, 10_000),
            (20_000, 20_000.0, 20_000.0, 10_000),
        ] {
            let drawn = bucket.draw(now_ms, 0, 10_000, wanted);
            assert_eq!(drawn, (granted, over_ms), "{wanted} at {now_ms}");
        }
    }

    // pd: TestGroupTokenBucketRequestLoop
    #[test]
    fn test_group_token_bucket_request_loop() {
        let mut bucket = bucket(2_000, 200_000);
        // The test starts with 50,000 units.
        bucket.draw(0, 0, 5_000, 50_000.0);
        let mut wanted = 50_000.0;
        let expected = [
            50_000.0, 30_000.0, 15_000.0, 12_500.0, 11_250.0, 10_625.0, 10_312.5,
        ];
        for (round, expected) in expected.into_iter().enumerate() {
            let (granted, over_ms) = bucket.draw(round as u64 * 5_000, 0, 5_000, wanted);
            assert_eq!(granted, expected, "round {round}");
            assert_eq!(over_ms, if round == 0 { 0 } else { 5_000 });
            wanted = if round == 0 { 50_000.0 } else { granted };
        }
        // Close to what the rate supplies in a period.
        for round in 7..30 {
            (wanted, _) = bucket.draw(round * 5_000, 0, 5_000, wanted);
        }
        assert!((wanted - 10_000.0).abs() < 0.01, "{wanted}");
    }

    // pd: TestGroupTokenBucketRequestBurstLimit
    #[test]
    fn test_group_token_bucket_request_burst_limit() {
        let moderate = 2_000 + MODERATE_BURST;
        for (rate, burst, expected) in [
            (2_000, 2_000, (2_000, 2_000)),
            (2_000, 0, (2_000, 0)),
            (2_000, -1, (2_000, -1)),
            (2_000, -2, (moderate, moderate as i64)),
            (UNLIMITED_RATE, 2_000, (UNLIMITED_RATE, 2_000)),
            (UNLIMITED_RATE, 0, (UNLIMITED_RATE, 0)),
            (UNLIMITED_RATE, -1, (UNLIMITED_RATE, -1)),
        ] {
            let mut bucket = bucket(rate, burst);
            bucket.draw(0, 0, 10_000, 190_000.0);
            assert_eq!(bucket.limits(), expected);
            assert_eq!(
                bucket.settings.burst_limit, burst,
                "the group stays as it is"
            );
        }
    }

    #[test]
    fn active_clients_share_the_rate() {
        let mut bucket = bucket(1_000, 0);
        bucket.draw(0, 1, 1_000, 1.0);
        let (second, _) = bucket.draw(0, 2, 1_000, 1e6);
        assert!(second <= 1_000.0, "half of twice the rate: {second}");
        assert_eq!(bucket.slots.len(), 2);
        bucket.draw(SLOT_EXPIRES_MS, 2, 1_000, 1.0);
        assert_eq!(bucket.slots.len(), 1);
        bucket.draw(SLOT_EXPIRES_MS, 2, 1_000, 0.0);
        assert!(bucket.slots.is_empty());
    }

    #[test]
    fn a_bucket_with_a_rate_of_zero_grants_no_tokens() {
        let mut bucket = bucket(0, 0);
        for now_ms in [0, 5_000] {
            assert_eq!(bucket.draw(now_ms, 7, 5_000, 10.0), (0.0, 5_000));
        }
    }

    #[test]
    fn a_change_of_settings_clears_token_debt_and_can_add_tokens() {
        let mut bucket = bucket(1_000, 1_000_000);
        bucket.draw(0, 7, 1_000, 101_000.0);
        let settings = bucket.settings;
        bucket.change(settings, 0.0);
        assert_eq!(bucket.slots[&7].tokens, 0.0);
        bucket.change(settings, 500.0);
        assert_eq!(bucket.draw(0, 7, 1_000, 500.0), (500.0, 0));
    }
}
