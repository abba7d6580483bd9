//! The sources of the safe timestamp. As in client-go's `integration_tests/pd_api_test.go`, the
//! cluster is real, but the test sets the timestamps that its servers report, and the zone.

use std::sync::{Arc, Mutex};

use tikv::driver::{Action, Reply};
use tikv::request::proto::{kvrpcpb, metapb, pdpb};
use tikv::request::{Command, Response};
use tikv::{Result, TransactionClient};
use tikv_core::HttpResponse;
use tikv_tests::kit::Wrapper;

use crate::{MINUTE, Target, eventually, eventually_within};

const ZONE: Option<&str> = Some("test-dc");

#[derive(Default)]
struct Reports {
    /// The timestamps of PD and of the stores; `None` for the real ones.
    set: Option<(u64, u64)>,
    store_requests: usize,
}

struct Sources {
    client: TransactionClient,
    reports: Arc<Mutex<Reports>>,
}

impl Sources {
    async fn new(target: &Target, pd: u64, stores: u64) -> Result<Self> {
        let list = pdpb::GetAllStoresRequest::default();
        let mut listed = target.client().await?.pd().send(list).await?;
        for store in &mut listed.stores {
            let (key, value) = ("zone".into(), ZONE.unwrap().into());
            store.labels.retain(|label| label.key != key);
            store.labels.push(metapb::StoreLabel { key, value });
        }
        let reports = Arc::<Mutex<Reports>>::default();
        let shared = reports.clone();
        let wrap = |wrapper: Wrapper| {
            wrapper.on_start(move |inner, action, reply| {
                let replaced = shared.lock().unwrap().reply_to(action, &listed);
                match replaced {
                    Some(replaced) => reply.complete(replaced),
                    None => return inner.start(action, reply),
                }
                Wrapper::HANDLED
            })
        };
        let client = target.wrapped(wrap, |it| it.oracle.safe_timestamps_from_pd = true);
        let sources = Sources {
            client: client.await?,
            reports,
        };
        sources.set(Some((pd, stores)));
        Ok(sources)
    }

    fn set(&self, timestamps: Option<(u64, u64)>) {
        self.reports.lock().unwrap().set = timestamps;
    }

    async fn safe(&self, zone: Option<&str>) -> Result<u64> {
        Ok(self.client.oracle().safe_timestamp(zone).await?.as_u64())
    }

    fn store_requests(&self) -> usize {
        self.reports.lock().unwrap().store_requests
    }
}

impl Reports {
    fn reply_to(
        &mut self,
        action: Action<'_>,
        listed: &pdpb::GetAllStoresResponse,
    ) -> Option<Reply> {
        let response = match action {
            Action::Http(call) if call.request.path.contains("min-resolved-ts") => {
                let (ts, _) = self.set?;
                let each = listed
                    .stores
                    .iter()
                    .map(|it| format!(r#""{}": {ts}"#, it.id));
                let each = Vec::from_iter(each).join(", ");
                let body = format!(
                    r#"{{"is_real_time": true, "min_resolved_ts": {ts},
                        "stores_min_resolved_ts": {{{each}}}}}"#
                );
                let response = HttpResponse::new(200, Vec::new(), body);
                return Some(Reply::Http(Ok(Box::new(response))));
            }
            Action::Send(rpc) => match rpc.command {
                Command::GetAllStores(_) => Response::GetAllStores(listed.clone()),
                Command::GetStoreSafeTs(_) => {
                    self.store_requests += 1;
                    let (_, safe_ts) = self.set?;
                    Response::GetStoreSafeTs(kvrpcpb::StoreSafeTsResponse { safe_ts })
                }
                _ => return None,
            },
            _ => return None,
        };
        Some(Reply::response(Ok(response)))
    }
}

#[tokio::test]
async fn the_timestamp_of_a_zone_comes_from_pd() -> Result<()> {
    let (target, _served) = Target::without_real_waits().await;
    let sources = Sources::new(&target, 100, 150).await?;
    assert_eq!(
        (sources.safe(ZONE).await?, sources.store_requests()),
        (100, 0)
    );

    sources.set(None);
    let now = sources.client.current_timestamp().await?.as_u64();
    let has_passed = async || {
        // Other tests end without closing their clients. Their locks hold back the resolved
        // timestamp until they have expired, and somebody resolves them.
        sources.client.locks().resolve(..).await?;
        Ok(sources.safe(ZONE).await? > now)
    };
    // PD reports the minimum of all replicas. After a leader transfer, the resolved timestamp of a
    // follower can stand still for more than a minute.
    eventually_within(5 * MINUTE, "the real timestamp advances", has_passed).await?;
    let safe = sources.safe(ZONE).await?;
    assert!(safe <= sources.client.current_timestamp().await?.as_u64());
    Ok(())
}

#[tokio::test]
async fn the_stores_of_a_zone_are_queried_if_pd_has_no_timestamp() -> Result<()> {
    let (target, _served) = Target::without_real_waits().await;
    let sources = Sources::new(&target, 100, 150).await?;
    assert_eq!(
        (sources.safe(None).await?, sources.store_requests()),
        (100, 0)
    );
    sources.set(Some((0, 150)));
    assert_eq!(sources.safe(ZONE).await?, 150);
    assert!(sources.store_requests() > 0);
    Ok(())
}

#[tokio::test]
async fn the_timestamp_advances_from_zero_by_either_source() -> Result<()> {
    let (target, _served) = Target::without_real_waits().await;
    let sources = Sources::new(&target, 0, 0).await?;
    assert_eq!(sources.safe(None).await?, 0);
    for (pd, stores, expected) in [(100, 0, 100), (0, 150, 150)] {
        sources.set(Some((pd, stores)));
        eventually("it advances", async || {
            Ok(sources.safe(None).await? == expected)
        })
        .await?;
    }
    Ok(())
}
