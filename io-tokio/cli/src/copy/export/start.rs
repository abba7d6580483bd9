//! Chooses the snapshot of an export: that of an interrupted one, or a new one.

use std::time::{Duration, SystemTime};

use futures_util::TryStreamExt;
use humantime::format_rfc3339_seconds;
use tikv::error::Escaped;
use tikv::gc::GcStatus;
use tikv::{Error, Timestamp};

use crate::args::ExportArgs;
use crate::background::{note, warn};
use crate::copy::client::{Client, rows_of};
use crate::copy::file::destination::Destination;
use crate::copy::file::format::{EarlierState, FileState, Header, Kind, row_crc};
use crate::copy::text::{Bounds, Digits};
use crate::copy::{records, warnings};
use crate::failure::Failure;
use crate::lease::Lease;
use crate::snapshot::{check_time, too_old};
use crate::start::Start;

pub(super) struct Started {
    pub(super) state: FileState,
    /// `None` for raw data.
    pub(super) lease: Option<Lease>,
    /// The time of the data: the snapshot's, or the oldest checkpoint of a mirror that writes it.
    pub(super) as_of: Timestamp,
}

/// `earlier` is the state of a partial file, and its length. A refusal leaves that as it is.
pub(super) async fn start(
    client: &Client,
    earlier: Option<(FileState, u64)>,
    destination: &mut Destination,
    options: &ExportArgs,
) -> Result<Started, Failure> {
    let (header, status) = new_header(client, options).await?;
    let lease_of = |header: &Header| match client {
        Client::Transactional(client) => Some(Lease::new(
            client,
            header.barrier_name(),
            options.barrier_ttl,
        )),
        Client::Raw { .. } => None,
    };
    let mut abandoned = None;
    if let Some((state, position)) = earlier {
        if !is_same_job(&state.header, &header) {
            let name = Escaped::new(options.output.display());
            return Err(format!(
                "{name}.partial is an interrupted export of another range, cluster, keyspace or \
                 kind of data, or with another `--at` or `--base64`; delete it, or choose another \
                 `--output`"
            )
            .into());
        }
        let (at, lease) = (state.header.timestamp(), lease_of(&state.header));
        let gc = lease.as_ref().zip(status.as_ref());
        let has_barrier = gc.is_none_or(|(lease, status)| lease.live_in(status).is_some());
        // A nightly job must not finish the snapshot of the night before. But with a fixed time,
        // starting again would read the same snapshot, and renew its barrier.
        let may_be_old = options.at == Some(Start::At(at));
        let obstacle = if gc.is_some_and(|(_, status)| status.safe_point > at) {
            Some("GC has passed it")
        } else if !may_be_old
            && destination
                .partial()
                .is_some_and(|it| it.idle_time() > options.barrier_ttl)
        {
            Some("its last progress was more than `--barrier-ttl` ago")
        } else if !may_be_old && !has_barrier {
            Some("its barrier has expired or is gone")
        } else if gc.is_some_and(|(_, status)| at > status.now)
            || !has_same_rows(client, &state, has_barrier).await?
        {
            Some("the cluster no longer has those rows")
        } else {
            None
        };
        let name = format!("the export of {}", format_rfc3339_seconds(at.to_time()));
        let Some(obstacle) = obstacle else {
            let as_of = check_data(client, &state.header).await?;
            if let Some(lease) = &lease {
                lease.resume(at).await?;
            }
            note(format!("resuming {name} after row {}", state.rows));
            destination.start_at(position)?;
            return Ok(Started {
                state,
                lease,
                as_of,
            });
        };
        warn(format!(
            "starting again instead of resuming {name}: {obstacle}"
        ));
        abandoned = lease;
    }
    if let Some(status) = &status {
        check_time(header.timestamp(), status)?;
    }
    let (as_of, lease) = (check_data(client, &header).await?, lease_of(&header));
    destination.start_at(0)?;
    if let Some(lease) = &lease {
        let set = match options.at {
            // Earlier runs may have held GC at this very time.
            Some(Start::At(at)) => lease.resume(at).await,
            _ => lease.set(header.timestamp()).await,
        };
        set.map_err(|error| match error {
            Error::SnapshotTooOld {
                start_ts,
                safe_point,
            } => too_old(start_ts, safe_point),
            other => other.into(),
        })?;
    }
    if let Some(abandoned) = abandoned {
        abandoned.remove().await;
    }
    Ok(Started {
        state: FileState::new(header),
        lease,
        as_of,
    })
}

/// Whether the snapshot has the rows of a partial file, which it may lack after a restore of the
/// cluster's disks. Then PD usually lacks the barrier, too; otherwise only the last row is read.
async fn has_same_rows(
    client: &Client,
    state: &FileState,
    has_barrier: bool,
) -> tikv::Result<bool> {
    let Client::Transactional(client) = client else {
        return Ok(true);
    };
    let (range, expected) = state.digest(has_barrier);
    let rows = rows_of(client.snapshot_at(state.header.timestamp()), range);
    let sum = rows.try_fold(0, async |sum, row| Ok(row_crc(&row).wrapping_add(sum)));
    Ok(sum.await? == expected)
}

/// The header of an export that begins now, and the state of GC unless the data is raw.
async fn new_header(
    client: &Client,
    options: &ExportArgs,
) -> Result<(Header, Option<GcStatus>), Failure> {
    let (kind, cluster_id, at, status) = match client {
        Client::Transactional(client) => {
            let at = options
                .at
                .unwrap_or(Start::Ago(Duration::ZERO))
                .timestamp(client)
                .await?;
            (
                Kind::Transactional,
                client.cluster_id(),
                at,
                Some(client.gc().status().await?),
            )
        }
        Client::Raw { client, .. } => (
            Kind::Raw,
            client.cluster_id(),
            Timestamp::from_time(SystemTime::now()),
            None,
        ),
    };
    let earlier_state = |(start, status): (Start, &GcStatus)| EarlierState {
        started: Digits(status.now.as_u64()),
        ms_ago: match start {
            Start::Ago(age) => Some(age.as_millis() as u64),
            Start::At(_) => None,
        },
    };
    let header = Header {
        kind,
        bounds: Bounds::of(&options.range.nonempty_range()?),
        timestamp: Digits(at.as_u64()),
        cluster_id: Digits(cluster_id),
        keyspace_id: client.codec().keyspace_id(),
        at: options.at.zip(status.as_ref()).map(earlier_state),
        has_base64: options.base64,
    };
    Ok((header, status))
}

/// Whether two headers are those of the same command, at different times.
fn is_same_job(earlier: &Header, new: &Header) -> bool {
    let is_same_time = match (earlier.at.map(|at| at.ms_ago), new.at.map(|at| at.ms_ago)) {
        (_, Some(None)) => earlier.timestamp == new.timestamp,
        (earlier, new) => earlier == new,
    };
    let (timestamp, at) = (earlier.timestamp, earlier.at);
    is_same_time
        && *earlier
            == Header {
                timestamp,
                at,
                ..new.clone()
            }
}

/// Refuses the unfinished first copy of a mirror. Returns the time of the data.
async fn check_data(client: &Client, header: &Header) -> Result<Timestamp, Failure> {
    let (range, at) = (header.bounds.range(), header.timestamp());
    let records = client.available_records(&range, Some(at)).await?;
    match records::check_complete(&records) {
        // Nothing can complete an earlier state, and GC will soon remove it.
        Err(_) if header.at.is_some() => warn(
            "the first copy of a mirror was incomplete at that time, so the export may lack rows",
        ),
        checked => checked?,
    }
    warnings::of_source_records(&records, at);
    Ok(records::mirrors(&records)
        .map(|state| state.as_of())
        .fold(at, Ord::min))
}
