//! Calls that only PD serves: keyspaces, resource groups, timestamps, safe points and barriers.

use std::time::Duration;

use tikv_core::{Error, HttpRequest, KeyMode, KeyRange, ResourceGroup, Result};
use tikv_proto::pdpb::{AllocIdRequest, GlobalConfigItem, StoreGlobalConfigRequest};

use super::client::Admin;
use super::data::{Layout, OTHER, OWN, Table};
use crate::workload::calls::{call, servers, set, start};
use crate::workload::errors::Given;

const BARRIER_TTL_SECS: u64 = 60;
/// Shorter than the interval of a barrier's renewals.
const HOLD_MAX: Duration = Duration::from_secs(5);

/// Lists the keyspaces, allocates an id, or adds and deletes a resource group.
pub(super) async fn manage(admin: &mut Admin) -> Result<()> {
    // Before PD `master`, only such a client can change resource groups.
    let (pd, caller) = (admin.without_keyspace().await?.pd(), admin.caller());
    match admin.rng.below(3) {
        0 => {
            let found = call!(caller, pd.keyspaces()).await?;
            let has = |name| found.iter().any(|it| it.name == name && it.is_enabled);
            let expected = admin.data.layout == Layout::Keyspaces;
            admin.expect("`keyspaces`", [OWN, OTHER].map(has), [expected; 2]);
            http(admin).await?;
        }
        1 => {
            let id = call!(caller, pd.send(AllocIdRequest::default())).await?.id;
            let is_new = id != 0 && admin.data.state().ids.insert(id);
            admin.require(is_new, || format!("`AllocID` gave {id}"));
            watches(admin).await?;
        }
        _ => {
            let name = format!("group-{}-{}", admin.number, admin.round);
            let group = ResourceGroup::new(&name, admin.rng.log_uniform(1..=100_000));
            let find = |all: Vec<ResourceGroup>| all.into_iter().find(|it| it.name == name);
            call!(caller, pd.put_resource_group(group.clone())).await?;
            let found = find(call!(caller, pd.resource_groups()).await?);
            admin.expect("`resource_groups`", found, Some(group));
            call!(caller, pd.delete_resource_group(&name)).await?;
            let found = find(call!(caller, pd.resource_groups()).await?);
            // With faults, the request that added it may arrive once more.
            if admin.sim.is_fault_free() {
                admin.expect("`resource_groups` after a deletion", found, None);
            }
        }
    }
    Ok(())
}

/// Reads the cluster's id and its minimum resolved timestamp from PD's HTTP API.
async fn http(admin: &mut Admin) -> Result<()> {
    let (client, caller) = (admin.without_keyspace().await?, admin.caller());
    let (pd, mut request) = (client.pd(), HttpRequest::get("/pd/api/v1/cluster"));
    request = set!(
        admin.sim,
        request.with_header("X-Caller-ID", "admin").with_body("")
    );
    request.attempt_timeout = Duration::from_secs(3);
    let body = call!(caller, pd.http(request))
        .await?
        .error_for_status()?
        .body;
    let json: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
    let id = admin
        .sim
        .with_cluster(|cluster, _| cluster.config().cluster_id);
    admin.expect("the cluster id over HTTP", json["id"].as_u64(), Some(id));
    let resolved = call!(caller, pd.min_resolved_timestamp(&[]))
        .await?
        .timestamp;
    let now = call!(caller, client.current_timestamp()).await?;
    admin.require(resolved < Some(now), || {
        format!("`min_resolved_timestamp` gave {resolved:?} before {now}")
    });
    Ok(())
}

/// Stores an item of the global configuration, and finds it and the keyspaces by watches.
async fn watches(admin: &mut Admin) -> Result<()> {
    let (pd, caller) = (admin.without_keyspace().await?.pd(), admin.caller());
    // The timeout does not apply to the wait for a change.
    let waiter = admin.caller_of_steps();
    let path = format!("/global/config/{}.{}/", admin.number, admin.round);
    let range = KeyRange::prefix(path.clone());
    // A `Caller` accepts a refusal only where it is documented.
    let refusable = admin.caller().given(Given::MetadataWatch);
    let of_metadata = match call!(refusable, pd.watch_metadata(range, None)).await {
        Err(Error::Unsupported(_)) => None,
        watch => Some((watch?, Given::MetadataWatch)),
    };
    let of_config = call!(caller, pd.watch_global_config(&path, None)).await?;
    let item = GlobalConfigItem {
        name: "item".into(),
        payload: "1".into(),
        ..Default::default()
    };
    let request = StoreGlobalConfigRequest {
        changes: vec![item],
        config_path: path.clone(),
    };
    call!(caller, pd.send(request)).await?;
    for (mut watch, given) in of_metadata.into_iter().chain([(of_config, Given::Nothing)]) {
        let waiter = admin.caller_of_steps().given(given);
        let changes = match call!(waiter, watch.try_next()).await {
            // PD was upgraded meanwhile.
            Err(Error::Unsupported(_)) if given == Given::MetadataWatch => continue,
            // `None` if the client was closed.
            changes => changes?.ok_or(Error::Closed)?,
        };
        let first = changes
            .into_iter()
            .next()
            .map(|it| (it.key, it.previous, it.value));
        let expected = (format!("{path}item").into(), None, Some("1".into()));
        admin.expect("the first change of a watch", first, Some(expected));
    }
    let mut watch = start!(admin.sim, pd.watch_keyspaces());
    let found = call!(waiter, watch.try_next())
        .await?
        .ok_or(Error::Closed)?;
    let has_own = found.iter().any(|it| it.name == OWN);
    admin.expect(
        "`watch_keyspaces`",
        has_own,
        admin.data.layout == Layout::Keyspaces,
    );
    // Only `master` is simulated as it is: PD 8.5 has this watch.
    if !servers(&admin.sim).is_pd_master {
        return Ok(());
    }
    let waiter = waiter.given(Given::SafePointWatch);
    let caller = caller.given(Given::SafePointWatch);
    let mut watch = match call!(caller, pd.watch_gc_safe_points(None)).await {
        Err(Error::Unsupported(_)) => return Ok(()),
        watch => watch?,
    };
    match call!(waiter, watch.try_next()).await {
        Err(Error::Unsupported(_)) => {}
        ended => admin.expect("`watch_gc_safe_points`", ended?, None),
    }
    Ok(())
}

/// Gets a timestamp of the oracle or a safe point, between two new timestamps.
pub(super) async fn timestamps(admin: &mut Admin) -> Result<()> {
    let (client, caller) = (admin.transactions().await?, admin.caller());
    let (oracle, gc) = (client.oracle(), client.gc());
    let before = call!(caller, client.current_timestamp()).await?;
    let (what, found, least) = match admin.rng.below(5) {
        0 => {
            let found = call!(caller, oracle.low_resolution()).await?;
            ("`low_resolution`", found, before)
        }
        1 => {
            let found = call!(caller, oracle.min_of_keyspace_groups()).await?;
            ("`min_of_keyspace_groups`", found, before)
        }
        2 => {
            match call!(caller, oracle.set_external(before)).await {
                // Another client has set a later one.
                Ok(()) | Err(Error::Pd { .. }) => {}
                Err(error) => return Err(error),
            }
            (
                "`external`",
                call!(caller, oracle.external()).await?,
                before,
            )
        }
        3 => {
            admin.sim.with_cluster(|cluster, now_ms| {
                let regions: Vec<_> = cluster.regions().ids().collect();
                for region in regions {
                    cluster.advance_safe_ts(now_ms, region);
                }
            });
            let found = call!(caller, oracle.safe_timestamp(None)).await?;
            // The locks of failed tasks hold these regions back.
            let keys = Table("job", admin.number).keys();
            let bounds = keys.map(|key| admin.data.bound(KeyMode::Txn, &key));
            let behind = admin.sim.with_cluster(|cluster, _| {
                let mut regions = bounds.filter_map(|bound| cluster.regions().find(&bound));
                let behind = regions.find(|region| (1..found.as_u64()).contains(&region.safe_ts));
                behind.map(|region| region.meta.id)
            });
            // With faults, a region may have no replica on the stores that PD has listed.
            if admin.sim.is_fault_free() {
                admin.expect("the region behind `safe_timestamp`", behind, None);
            }
            ("`safe_timestamp`", found, Default::default())
        }
        _ => {
            let found = call!(caller, gc.safe_point()).await?;
            admin.expect("`safe_point`", found, admin.data.safe_point);
            let found = call!(caller, gc.collected_safe_point()).await?;
            admin.expect("`collected_safe_point`", found, admin.data.safe_point);
            return Ok(());
        }
    };
    let after = call!(caller, client.current_timestamp()).await?;
    admin.require((least..after).contains(&found), || {
        format!("{what} gave {found}, which is not in {least}..{after}")
    });
    Ok(())
}

/// Sets a barrier, and leaves or drops it after some time. Another client may have taken its name
/// over by then.
pub(super) async fn barrier(admin: &mut Admin) -> Result<()> {
    let (client, caller, sim) = (
        admin.transactions().await?,
        admin.caller(),
        admin.sim.clone(),
    );
    let (gc, name) = (
        client.gc(),
        format!("admin {}.{}", admin.number, admin.round),
    );
    let ttl = Duration::from_secs(BARRIER_TTL_SECS);
    let at = call!(caller, client.current_timestamp()).await?;
    let barrier = call!(caller, gc.barrier(&name, at, ttl)).await?;
    sim.sleep(admin.rng.duration(Duration::ZERO..=HOLD_MAX))
        .await;
    let leaves = admin.rng.bool();
    let ended_secs = sim.with_cluster(|_, now_ms| now_ms / 1_000);
    // In a keyspace, the two clients would store different names.
    let is_taken_over = leaves && admin.data.layout != Layout::Keyspaces && admin.rng.bool();
    let (_successor, ttl_secs) = match is_taken_over {
        true => {
            let gc = admin.without_keyspace().await?.gc();
            let successor = call!(caller, gc.barrier(&name, at, ttl * 2)).await?;
            (Some(successor), BARRIER_TTL_SECS * 2)
        }
        false => (None, BARRIER_TTL_SECS),
    };
    match leaves {
        true => start!(sim, barrier.leave()),
        false => drop(barrier),
    }
    sim.sleep(sim.config().latency.max * 8).await;
    let (stored, now_secs) = sim.with_cluster(|cluster, now_ms| {
        let pd = cluster.pd();
        let mut stored = pd.service_safe_points().into_iter();
        // In a keyspace, its id follows the name.
        let is_named = |id: &str| id.split('@').next() == Some(&name);
        let stored = stored.find(|(id, ts, _)| is_named(id) && *ts <= at.as_u64());
        let expires = stored.map(|(_, _, expires)| expires as u64);
        (expires, (pd.tso_upper_bound(now_ms) >> 18) / 1_000)
    });
    // With faults, a request that renews or removes it may fail, so only the first time to live is
    // certain.
    let is_right = match (leaves, sim.is_fault_free()) {
        (true, true) => stored >= Some(ended_secs + ttl_secs),
        (true, false) => {
            stored.is_some() || now_secs >= at.physical_ms() / 1_000 + BARRIER_TTL_SECS
        }
        (false, true) => stored.is_none(),
        (false, false) => true,
    };
    admin.require(is_right, || {
        let what = if leaves { "left" } else { "dropped" };
        format!("{name:?} was {what} in second {ended_secs}, and expires at {stored:?}")
    });
    Ok(())
}
