//! Warnings at the start of a command, about states of a cluster that will make a copy fail later.
//!
//! If a state can't be read in time, the command goes on without its warning.

use std::time::Duration;

use humantime::{format_duration, format_rfc3339_seconds};
use tikv::error::Escaped;
use tikv::regions::StoreState;
use tikv::request::proto::pdpb::GetStoreRequest;
use tikv::{Timestamp, TransactionClient};
use tokio::time::timeout;

use super::records::{self, Record};
use super::text::quoted;
use crate::background::warn;
use crate::gc::age;

const READ_TIME: Duration = Duration::from_secs(3);
/// TiKV refuses writes when about a twentieth of its disk is left.
const FREE_PERCENT_MIN: u64 = 10;
const GC_AGE_MAX: Duration = Duration::from_secs(48 * 3600);
/// A mirror that is further behind is probably stopped.
const LAG_MAX: Duration = Duration::from_secs(60);

/// Warns of stores that are down or almost full. `label` begins each warning.
pub(crate) async fn of_stores(client: &TransactionClient, label: &str) {
    let read = async {
        let now = client.current_timestamp().await?.to_time();
        for store in client.regions().stores().await? {
            let (store_id, state) = (store.id, store.state(now));
            if matches!(state, StoreState::Disconnected | StoreState::Down) {
                warn(format_args!(
                    "{label}store {store_id} is {state:?}; `tikv regions --check` shows the effect"
                ));
            }
            let request = GetStoreRequest {
                store_id,
                ..Default::default()
            };
            let stats = client.pd().send(request).await?.stats.unwrap_or_default();
            if stats.available < stats.capacity / 100 * FREE_PERCENT_MIN {
                warn(format_args!(
                    "{label}store {store_id} has less than {FREE_PERCENT_MIN} % of its disk left, and \
                     will refuse writes when it is full"
                ));
            }
        }
        Ok::<_, tikv::Error>(())
    };
    let _ = timeout(READ_TIME, read).await;
}

/// Warns if nothing removes the old versions of a mirror's checkpoint and data.
pub(crate) async fn of_gc(target: &TransactionClient) {
    if let Ok(status) = target.with_timeout(READ_TIME).gc().status().await
        && age(status.collected, status.now) > GC_AGE_MAX
    {
        warn(
            "at the target: GC has not run, or is over two days behind; a mirror writes every \
             second, and will fill the disks unless `tikv gc` runs there regularly",
        );
    }
}

/// Warns before raw writes if the cluster is the source of a mirror.
pub(crate) async fn of_feeds(client: &TransactionClient) {
    if client.codec().keyspace_id().is_none()
        && let Ok(status) = client.with_timeout(READ_TIME).gc().status().await
        && let Some(barrier) = status
            .barriers
            .iter()
            .find(|it| it.name.starts_with("tikv mirror "))
    {
        warn(format_args!(
            "a mirror reads this cluster (barrier {}); raw writes can end it, or crash a store",
            Escaped::new(&barrier.name)
        ));
    }
}

/// Warns if the data to copy may be incomplete, or is that of a mirror that is far behind.
pub(crate) fn of_source_records(records: &[Record], now: Timestamp) {
    for record in records {
        match record {
            Record::Mirror(state) if age(state.as_of(), now) > LAG_MAX => {
                let lag = Duration::from_secs(age(state.as_of(), now).as_secs());
                warn(format_args!(
                    "{} come from a mirror that is {} behind: they are as of {}",
                    Escaped::new(&state.bounds),
                    format_duration(lag),
                    format_rfc3339_seconds(state.as_of().to_time()),
                ));
            }
            Record::Incomplete(bounds) => warn(format_args!(
                "{} may be incomplete, since a copy into them was interrupted; finish that copy, or \
                 end this warning with `tikv delete {}` and the same `--pd`, `--keyspace` and `--raw`",
                Escaped::new(bounds),
                quoted(&record.key()),
            )),
            Record::Ended(ended) if !ended.mirror.is_complete() => warn(format_args!(
                "{} may be incomplete, since a mirror was ended during its first copy",
                Escaped::new(&ended.mirror.bounds),
            )),
            Record::Unreadable(key) => warn(records::unreadable(key)),
            _ => {}
        }
    }
}
