//! Chooses the snapshot of an export: that of an interrupted one, or a new one.

use std::time::{Duration, SystemTime};

use humantime::format_rfc3339_seconds;
use tikv::error::Escaped;
use tikv::gc::GcStatus;
use tikv::{Error, Timestamp};

use crate::args::ExportArgs;
use crate::background::{note, warn};
use crate::copy::client::Client;
use crate::copy::file::destination::Destination;
use crate::copy::file::format::{EarlierState, FileState, Header, Kind};
use crate::copy::text::{Bounds, Digits};
use crate::copy::{records, warnings};
use crate::failure::Failure;
use crate::lease::Lease;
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
        let obstacle = if gc.is_some_and(|(_, status)| status.safe_point > at) {
            Some("GC has passed it")
        } else if options.at == Some(Start::At(at)) {
            // Starting again would read the same snapshot, and renew its barrier.
            None
        } else if destination
            .partial()
            .is_some_and(|it| it.idle_time() > options.barrier_ttl)
        {
            // Otherwise a nightly job would finish the snapshot of the night before.
            Some("its last progress was more than `--barrier-ttl` ago")
        } else if gc.is_some_and(|(lease, status)| lease.live_in(status).is_none()) {
            // A cluster that was restored lacks the barrier, and may lack the snapshot.
            Some("its barrier has expired or is gone")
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
        lease
            .set(header.timestamp())
            .await
            .map_err(|error| match error {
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

fn check_time(at: Timestamp, status: &GcStatus) -> Result<(), Failure> {
    if at > status.now {
        let now = format_rfc3339_seconds(status.now.to_time());
        return Err(format!("`--at` is in the future: the cluster's time is {now}").into());
    } else if at < status.safe_point {
        return Err(too_old(at, status.safe_point));
    }
    Ok(())
}

fn too_old(at: Timestamp, safe_point: Timestamp) -> Failure {
    // Rounded up, so that `--at` accepts it.
    let oldest = format_rfc3339_seconds(safe_point.to_time() + Duration::from_secs(1));
    let at = format_rfc3339_seconds(at.to_time());
    format!("GC has removed the state of {at}; the oldest time for `--at` is {oldest} (timestamp {safe_point})").into()
}

/// Refuses data that is itself an incomplete copy. Returns its time.
async fn check_data(client: &Client, header: &Header) -> Result<Timestamp, Failure> {
    let (range, at) = (header.bounds.range(), header.timestamp());
    let records = match client {
        Client::Transactional(client) => {
            records::overlapping(&range, |keys| client.snapshot_at(at).scan(keys)).await?
        }
        Client::Raw { .. } => client.records(&range).await?,
    };
    records::check_complete(&records).inspect_err(|_| {
        if header.at.is_some() {
            note("a copy was incomplete at that time; choose an `--at` before or after it".into());
        }
    })?;
    warnings::of_source_records(&records, at);
    Ok(records::mirrors(&records)
        .map(|state| state.timestamp())
        .fold(at, Ord::min))
}
