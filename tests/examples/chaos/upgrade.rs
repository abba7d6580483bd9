//! A rolling upgrade: the members of PD and then the stores restart one by one with other programs.

use std::path::Path;
use std::time::Duration;

use tikv::TransactionClient;
use tikv_proto::pdpb;
use tokio::time::sleep;

use crate::faults::Faults;
use crate::health::check_health;
use crate::servers::{Programs, Server, Servers, until_ok};
use crate::{Result, truth};

/// The time for which each mix of versions is under load, at least.
const INTERVAL: Duration = Duration::from_secs(10);

/// Upgrades all servers. Fails if the workload ends before that.
pub(crate) async fn run(faults: &Faults<'_>, servers: &mut Servers, to: &Programs) -> Result {
    for member in &mut servers.pd {
        replace(faults, member, &to.pd, "PD upgrades").await?;
    }
    for store in &mut servers.stores {
        replace(faults, store, &to.tikv, "store upgrades").await?;
    }
    wait_for_writes(faults).await?;
    match (faults.should_continue)() {
        true => Ok(()),
        false => Err("the workload has ended before the upgrade".into()),
    }
}

/// Fails unless the clients commit a write with the present mix of versions.
async fn wait_for_writes(faults: &Faults<'_>) -> Result {
    let began = until_ok(async || Ok(faults.admin.current_timestamp().await)).await?;
    sleep(INTERVAL).await;
    let has_writes = async || -> Result {
        let truth = truth::read(&faults.admin, faults.keys).await?;
        match truth::count_writes(&truth, began..) {
            0 => Err(format!("nothing was committed since {began}").into()),
            _ => Ok(()),
        }
    };
    until_ok(async || Ok(has_writes().await)).await
}

async fn replace(
    faults: &Faults<'_>,
    server: &mut Server,
    program: &Path,
    kind: &'static str,
) -> Result {
    wait_for_writes(faults).await?;
    let admin = &faults.admin;
    let old = until_ok(async || Ok(reported_version(admin, server).await)).await?;
    server.stop().await?;
    server.program = program.to_owned();
    let new = server.program_version()?;
    if new == old {
        return Err(format!("{} has the version {old} already", server.name).into());
    }
    server.restart()?;
    until_ok(async || {
        let is_listening = server.is_listening()?;
        Ok(match reported_version(admin, server).await {
            Ok(version) if is_listening && version == new => check_health(admin).await,
            other => Err(format!("{} is not up with {new}: {other:?}", server.name).into()),
        })
    })
    .await?;
    let detail = format!("{} from {old} to {new}", server.name);
    println!("Upgraded {detail}");
    faults.note(kind, &detail)
}

/// The version that PD has for a member or a store.
async fn reported_version(admin: &TransactionClient, server: &Server) -> Result<String> {
    let request = tikv::HttpRequest::new("GET", "/pd/api/v1/members");
    let response = admin.pd().http(request).await?.error_for_status()?;
    let listed: serde_json::Value = serde_json::from_slice(&response.body)?;
    let mut members = listed["members"].as_array().into_iter().flatten();
    let member = members.find(|it| it["name"] == *server.name);
    let stores = admin
        .pd()
        .send(pdpb::GetAllStoresRequest::default())
        .await?
        .stores;
    let store = stores.iter().find(|it| it.address == server.address());
    let version = member.and_then(|it| it["binary_version"].as_str());
    let version = version.or(store.map(|it| &*it.version));
    Ok(version
        .ok_or("PD lists no version")?
        .trim_start_matches('v')
        .to_owned())
}
