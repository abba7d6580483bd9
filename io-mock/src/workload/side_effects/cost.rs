//! The limits for the checks of one client, as "Sick stores" in the book has them.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use tikv_core::driver::Instant;

use crate::address_book::Node;
use crate::check::{CheckResult, Violation};
use crate::sim::state::check_traffic::CheckMessage;
use crate::sim::{ClientId, Sim};

/// The time over which a rate is measured.
const WINDOW: Duration = Duration::from_secs(5);

/// The most checks in a window, and their size together with their responses.
struct Budget {
    requests: usize,
    bytes: usize,
}

/// Two lookups a second, each of up to 128 regions, and the periodic list of the stores.
const OF_PD: Budget = Budget {
    requests: 11,
    bytes: 11 * 128 * 200,
};
/// Ten requests a second. None has a value.
const OF_STORE: Budget = Budget {
    requests: 50,
    bytes: 50 * 200,
};
/// The largest check of a store. It is far below the size of a value.
const STORE_CHECK_BYTES_MAX: usize = 1_000;

/// Checks the requests of each client to each store.
pub(super) fn check_stores(checks: &[CheckMessage]) -> CheckResult {
    let mut by_link: BTreeMap<(ClientId, Node), Vec<CheckMessage>> = BTreeMap::new();
    for check in checks.iter().filter(|it| matches!(it.node, Node::Store(_))) {
        if check.bytes > STORE_CHECK_BYTES_MAX {
            let detail = format!("{check:?}");
            return Err(Violation::new("a check fetches a value", detail));
        }
        let link = (check.client, check.node);
        by_link.entry(link).or_default().push(*check);
    }
    let mut links = by_link.values();
    links.try_for_each(|checks| check_budget(checks, &OF_STORE, "checks overload a store"))
}

/// Checks the lookups of a client during a time in which its cache is correct.
pub(super) fn check_pd(sim: &Sim, client: ClientId, time: Range<Instant>) -> CheckResult {
    check_budget(&lookups(sim, client, &time), &OF_PD, "checks overload PD")
}

/// Checks that the lookups of regions become rarer during a search that finds nothing. Up to
/// `few` lookups in the second half of the time are rare enough.
pub(super) fn check_trend(
    sim: &Sim,
    client: ClientId,
    time: Range<Instant>,
    few: usize,
) -> CheckResult {
    let mut lookups = lookups(sim, client, &time);
    lookups.retain(|it| it.is_request && it.label == "BatchScanRegions");
    let middle = time.start + time.end.since(time.start) / 2;
    let early = lookups.partition_point(|it| it.at < middle);
    let late = lookups.len() - early;
    if late > few && late * 4 > early * 3 {
        let detail = format!("{early} lookups of regions in the first half, and then {late}");
        return Err(Violation::new("a search does not become rarer", detail));
    }
    Ok(())
}

fn lookups(sim: &Sim, client: ClientId, time: &Range<Instant>) -> Vec<CheckMessage> {
    let mut all = sim.shared.lock().checks.clone().unwrap_or_default();
    all.retain(|it| it.client == client && matches!(it.node, Node::Pd(_)) && time.contains(&it.at));
    all
}

fn check_budget(checks: &[CheckMessage], budget: &Budget, rule: &'static str) -> CheckResult {
    for (index, first) in checks.iter().enumerate() {
        let later = checks[index..].iter();
        let window = later.take_while(|it| it.at < first.at + WINDOW);
        let bytes: usize = window.clone().map(|it| it.bytes).sum();
        let requests = window.filter(|it| it.is_request);
        if requests.clone().count() > budget.requests || bytes > budget.bytes {
            let mut counts = BTreeMap::<&str, usize>::new();
            requests.for_each(|it| *counts.entry(it.label).or_default() += 1);
            let detail = format!("{counts:?} with {bytes} bytes within {WINDOW:?} from {first:?}");
            return Err(Violation::new(rule, detail));
        }
    }
    Ok(())
}
