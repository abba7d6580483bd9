use super::*;
use crate::health::LivenessChange;

fn pd_store(id: u64, address: &str, labels: &[(&str, &str)]) -> metapb::Store {
    metapb::Store {
        id,
        address: address.into(),
        labels: labels
            .iter()
            .map(|(key, value)| metapb::StoreLabel {
                key: (*key).into(),
                value: (*value).into(),
            })
            .collect(),
        ..Default::default()
    }
}

fn tombstone(id: u64) -> metapb::Store {
    metapb::Store {
        state: metapb::StoreState::Tombstone.into(),
        ..pd_store(id, "a", &[])
    }
}

fn label(key: &str, value: &str) -> Label {
    Label {
        key: key.into(),
        value: value.into(),
    }
}

const NOW: Instant = Instant::from_millis(1_000);

fn resolved_ids(table: &StoreTable) -> Vec<u64> {
    let stores = table.stores.read();
    let is_resolved = |id: &u64| stores[id].resolve_state() == ResolveState::Resolved;
    stores.keys().copied().filter(is_resolved).collect()
}

#[test]
fn the_responses_of_pd_decide_the_state_of_a_store() {
    use ResolveState::{NeedCheck, Resolved, Tombstone, Unresolved};

    let up = pd_store(1, "a", &[]);
    let moved = pd_store(1, "b", &[("zone", "z1")]);
    let nowhere = pd_store(1, "", &[]);
    let dead = tombstone(1);
    let table: [(&[Option<&metapb::Store>], ResolveState, u32); 10] = [
        (&[Some(&up)], Resolved, 0),
        (&[Some(&nowhere)], Unresolved, 0),
        (&[None], Tombstone, 0),
        (&[Some(&dead)], Tombstone, 0),
        (&[Some(&dead), Some(&dead)], Tombstone, 0),
        (&[Some(&up), Some(&up)], Resolved, 0),
        (&[Some(&up), Some(&moved)], Resolved, 0),
        (&[Some(&up), Some(&nowhere)], Resolved, 0),
        (&[Some(&up), Some(&dead)], Tombstone, 1),
        // PD's leader reports it Up again.
        (&[Some(&up), None, Some(&up)], Resolved, 1),
    ];
    for (responses, state, fail_epoch) in table {
        let stores = StoreTable::new();
        let store = stores.get_or_add(1);
        assert_eq!((store.resolve_state(), store.address()), (Unresolved, None));
        for response in responses {
            stores.resolve(1, *response);
        }
        assert_eq!(store.resolve_state(), state, "{responses:?}");
        assert_eq!(store.fail_epoch(), fail_epoch, "{responses:?}");
        assert_eq!(
            store.address().is_some(),
            state == Resolved,
            "{responses:?}"
        );
    }

    let stores = StoreTable::new();
    assert!(!stores.get_or_add(1).mark_need_check());
    stores.resolve(1, Some(&up));
    let store = stores.get(1).unwrap();
    assert!(store.mark_need_check());
    assert!(!store.mark_need_check());
    assert_eq!(
        (store.resolve_state(), store.address()),
        (NeedCheck, Some("a".into()))
    );
    assert_eq!(stores.need_check().len(), 1);
    assert!(resolved_ids(&stores).is_empty());
    stores.resolve(1, Some(&up));
    assert_eq!(store.resolve_state(), Resolved);
}

#[test]
fn a_new_address_updates_the_existing_store_entry() {
    let stores = StoreTable::new();
    stores.resolve(1, Some(&pd_store(1, "a", &[("zone", "z1")])));
    let held = stores.get(1).unwrap();
    stores.resolve(1, Some(&pd_store(1, "b", &[("zone", "z2")])));
    assert_eq!(held.address(), Some("b".into()));
    assert!(held.has_labels(&[label("zone", "z2")]));
    assert!(Arc::ptr_eq(&held, &stores.get(1).unwrap()));
}

#[test]
fn a_store_must_have_all_wanted_labels() {
    let stores = StoreTable::new();
    let labels = [("zone", "z1"), ("disk", "ssd")];
    stores.resolve(1, Some(&pd_store(1, "a", &labels)));
    let store = stores.get(1).unwrap();
    for (wanted, matches) in [
        (vec![], true),
        (vec![label("zone", "z1")], true),
        (vec![label("disk", "ssd"), label("zone", "z1")], true),
        (vec![label("zone", "z2")], false),
        (vec![label("zone", "z1"), label("rack", "1")], false),
    ] {
        assert_eq!(store.has_labels(&wanted), matches, "{wanted:?}");
    }
}

#[test]
fn the_engine_label_determines_the_engine_of_a_store() {
    for (labels, kind) in [
        (vec![], Engine::Tikv),
        (vec![("zone", "tiflash")], Engine::Tikv),
        (vec![("engine", "tiflash")], Engine::Tiflash),
        (
            vec![("zone", "z"), ("engine", "tiflash_compute")],
            Engine::TiflashCompute,
        ),
        (vec![("engine", "tikv")], Engine::Tikv),
    ] {
        let stores = StoreTable::new();
        stores.resolve(1, Some(&pd_store(1, "a", &labels)));
        assert_eq!(stores.get(1).unwrap().engine(), kind, "{labels:?}");
    }
}

#[test]
fn a_store_list_updates_the_table_and_returns_the_unlisted_stores() {
    let stores = StoreTable::new();
    stores.update(&[pd_store(1, "a", &[]), pd_store(2, "b", &[]), tombstone(9)]);
    assert!(stores.get(9).is_none());
    stores.resolve(2, None);
    stores.get(1).unwrap().mark_need_check();
    let missing = stores.update(&[pd_store(2, "b", &[]), pd_store(3, "c", &[])]);
    assert_eq!(missing, [1]);
    assert_eq!(
        stores.get(2).unwrap().resolve_state(),
        ResolveState::Resolved
    );
    assert_eq!(
        stores.get(1).unwrap().resolve_state(),
        ResolveState::NeedCheck
    );
    let ids = resolved_ids(&stores);
    assert_eq!(ids, [2, 3]);
}

#[test]
fn failures_at_the_same_fail_epoch_count_once() {
    let stores = StoreTable::new();
    stores.resolve(1, Some(&pd_store(1, "a", &[])));
    let store = stores.get(1).unwrap();
    assert!(store.fail(0, NOW));
    assert!(!store.fail(0, NOW));
    assert_eq!(store.fail_epoch(), 1);
    assert_eq!(store.resolve_state(), ResolveState::NeedCheck);
    assert!(store.health().is_slow(NOW));
}

#[test]
fn probes_report_the_start_and_the_end_of_an_outage_once() {
    let store = StoreEntry::new(1);
    let probe = |found| store.on_probed(found, NOW);
    let lost = || LivenessChange::Lost(store.timeout_error());
    assert_eq!(probe(Liveness::Reachable), LivenessChange::Unchanged);
    assert_eq!(probe(Liveness::Unknown), lost());
    assert_eq!(probe(Liveness::Unreachable), LivenessChange::Unchanged);
    assert_eq!(store.liveness(), Liveness::Unreachable);
    assert!(store.outage_cause().is_some() && store.watched_since() == Some(NOW));

    let later = NOW + Duration::from_secs(3);
    let back = store.on_probed(Liveness::Reachable, later);
    assert_eq!(back, LivenessChange::Back(Duration::from_secs(3)));
    assert_eq!(store.outage_cause(), None);
    assert_eq!(store.watched_since(), None);
    assert_eq!(store.on_probed(Liveness::Unreachable, later), lost());
}

#[test]
fn an_unreachable_store_is_probed_once_per_interval() {
    let store = StoreEntry::new(1);
    let gap = Duration::from_secs(1);
    let claim = |at| store.claim_probe(at, gap);
    assert_eq!(claim(NOW + gap), None);
    store.on_probed(Liveness::Unreachable, NOW);
    let claims = [NOW, NOW + gap, NOW + gap, NOW + 2 * gap].map(claim);
    assert_eq!(claims, [None, Some(gap), None, Some(gap)]);
}

#[test]
fn an_estimated_wait_decreases_to_zero_over_time() {
    let store = StoreEntry::new(1);
    assert_eq!(store.estimated_wait(NOW), Duration::ZERO);
    store.set_estimated_wait(Duration::from_millis(30), NOW);
    let later = NOW + Duration::from_millis(20);
    assert_eq!(store.estimated_wait(later), Duration::from_millis(10));
    assert_eq!(
        store.estimated_wait(later + Duration::from_secs(1)),
        Duration::ZERO
    );
}

#[test]
fn a_store_that_returns_from_tombstone_is_reachable() {
    let stores = StoreTable::new();
    let up = pd_store(1, "a", &[]);
    stores.resolve(1, Some(&up));
    let store = stores.get_or_add(1);
    store.on_probed(Liveness::Unreachable, NOW);
    stores.resolve(1, None);
    assert_eq!(store.watched_since(), None);
    stores.resolve(1, Some(&up));
    assert_eq!(
        (store.liveness(), store.outage_cause()),
        (Liveness::Reachable, None)
    );
}
