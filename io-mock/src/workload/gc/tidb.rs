//! A TiDB of the 8.5 line beside the client: its GC worker, and its oldest transaction.
//!
//! Its requests to PD are function calls. It gives up a round in the two cases in which TiDB's own
//! protocol is unsafe, since no client could repair those.

use std::ops::RangeInclusive;
use std::time::Duration;

use tikv_core::Timestamp;
use tikv_core::wire::{Command, Response};
use tikv_proto::{meta_storagepb, pdpb};

use crate::check::{CheckResult, Violation};
use crate::request;
use crate::sim::{CoveragePoint, Sim};
use crate::workload::calls::{Caller, call, set};
use crate::workload::recorded_client::RecordedClient;

const SAFE_POINT_KEY: &str = "/tidb/store/gcworker/saved_safe_point";
const NULL_KEYSPACE: u32 = u32::MAX;
const NODE: &str = "tidb-0";
/// How long readers have to notice a new safe point.
const NOTICE: Duration = Duration::from_secs(100);
const PAUSE: RangeInclusive<Duration> = Duration::ZERO..=Duration::from_secs(200);

/// Runs GC rounds and transactions in turn while faults happen.
pub(super) async fn run(mut client: RecordedClient, keep: Duration) -> CheckResult {
    let sim = client.sim().clone();
    while sim.faults_active() {
        let pause = client.rng.duration(PAUSE);
        match client.rng.below(3) {
            0 => stay_open(&sim, pause).await?,
            _ => {
                if round(&mut client, keep).await.is_some() {
                    sim.hit(CoveragePoint::TidbCollected);
                }
                sim.sleep(pause).await;
            }
        }
    }
    Ok(())
}

/// Publishes the start of a transaction for some time. No round may pass it.
async fn stay_open(sim: &Sim, time: Duration) -> CheckResult {
    let start_ts = sim.with_cluster(|cluster, now_ms| {
        let pd = cluster.pd_mut();
        let start_ts = pd.next_tso(now_ms);
        pd.set_min_start_ts(NULL_KEYSPACE, NODE, Some(start_ts));
        start_ts
    });
    sim.sleep(time).await;
    let safe_point = sim.with_cluster(|cluster, _| {
        cluster.pd_mut().set_min_start_ts(NULL_KEYSPACE, NODE, None);
        cluster.pd().gc().txn_safe_point
    });
    if safe_point <= start_ts {
        return Ok(());
    }
    let detail = format!("it began at {start_ts}, and the safe point is {safe_point}");
    Err(Violation::new("GC passed a transaction of TiDB", detail))
}

/// One round; `None` if it fails or is given up.
async fn round(client: &mut RecordedClient, keep: Duration) -> Option<()> {
    let sim = client.sim().clone();
    let now = sim.with_cluster(|cluster, now_ms| cluster.pd_mut().next_tso(now_ms));
    let safe_point = update_gc_worker(&sim, now - ((keep.as_millis() as u64) << 18))?;
    sim.log(|| format!("TiDB begins a round up to {safe_point}"));
    let locks = client.client().await.locks();
    let (old, caller) = (locks.resolve(..), Caller::without_timeout(&sim));
    let before = Timestamp::from_u64(safe_point);
    let old = set!(sim, old.started_before(before).roll_back_open());
    call!(caller, old.into_future()).await.ok()?;
    // A PD of `master` grants barriers below `gc_worker`, so one may be new since an upgrade.
    update_gc_worker(&sim, safe_point).filter(|lowest| *lowest == safe_point)?;
    let put = meta_storagepb::PutRequest {
        key: SAFE_POINT_KEY.into(),
        value: safe_point.to_string().into(),
        ..Default::default()
    };
    ask_pd(&sim, Command::PutMetadata(put))?;
    sim.log(|| format!("TiDB saves the safe point {safe_point}"));
    sim.sleep(NOTICE).await;
    // TiDB resolves locks before it gives notice, and relies on a long retention time.
    let truth = sim.ground_truth();
    if truth
        .locks
        .iter()
        .any(|lock| lock.start_ts.as_u64() <= safe_point)
    {
        return None;
    }
    let update = pdpb::UpdateGcSafePointRequest {
        header: header(&sim),
        safe_point,
    };
    ask_pd(&sim, Command::UpdateGcSafePoint(update)).map(drop)
}

/// Sets the service safe point of GC workers, and returns the safe point that barriers allow.
fn update_gc_worker(sim: &Sim, target: u64) -> Option<u64> {
    let request = pdpb::UpdateServiceGcSafePointRequest {
        header: header(sim),
        service_id: "gc_worker".into(),
        ttl: i64::MAX,
        safe_point: target,
    };
    match ask_pd(sim, Command::UpdateServiceGcSafePoint(request))? {
        Response::UpdateServiceGcSafePoint(lowest) => Some(lowest.min_safe_point.min(target)),
        _ => None,
    }
}

/// The leader's response. TiDB stops when the faults end.
fn ask_pd(sim: &Sim, command: Command) -> Option<Response> {
    if !sim.faults_active() {
        return None;
    }
    sim.with_cluster(|cluster, now_ms| {
        let leader = cluster.pd().leader()?;
        request::handle_pd_request(cluster, now_ms, leader, command).ok()
    })
}

fn header(sim: &Sim) -> Option<pdpb::RequestHeader> {
    Some(pdpb::RequestHeader {
        cluster_id: sim.with_cluster(|cluster, _| cluster.config().cluster_id),
        ..Default::default()
    })
}
