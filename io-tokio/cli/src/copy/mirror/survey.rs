//! Compares a range of two clusters, and writes nothing.
//!
//! It takes new snapshots every few seconds. So it needs no barrier, however large the range is.

use std::cmp::Ordering;
use std::time::Duration;

use futures_util::TryStreamExt;
use tikv::{KeyRange, Snapshot};
use tokio::time::Instant;

use crate::copy::client::rows_of;
use crate::copy::comparison::Difference;
use crate::copy::meter::Meter;
use crate::copy::tally::Tally;
use crate::failure::{Failure, of_target};

const SNAPSHOT_TIME: Duration = Duration::from_secs(10);

/// Returns the differences, and the number of wanted rows. `snapshots` returns the snapshot with
/// those, and one of the target. It ends some seconds after the differences `are_enough`, so that a
/// refused command that is restarted does not keep reading all data.
pub(super) async fn survey(
    mut range: KeyRange,
    meter: &Meter,
    snapshots: impl AsyncFn() -> Result<(Snapshot, Snapshot), Failure>,
    are_enough: impl Fn(&Tally) -> bool,
) -> Result<(Tally, u64), Failure> {
    let (mut tally, mut rows) = (Tally::default(), 0);
    while !tally.is_partial {
        let opened = Instant::now();
        let (source, target) = snapshots().await?;
        let (mut source, mut target) = (
            rows_of(source, range.clone()),
            rows_of(target, range.clone()),
        );
        let (mut wanted, mut found) = (
            source.try_next().await?,
            target.try_next().await.map_err(of_target)?,
        );
        let started = Instant::now();
        // New scans must find the size of their pages again, which on a slow link takes timeouts.
        let snapshot_time = SNAPSHOT_TIME.max(started - opened);
        loop {
            let (order, row) = match (&wanted, &found) {
                (None, None) => return Ok((tally, rows)),
                (Some(wanted), None) => (Ordering::Less, wanted),
                (Some(wanted), Some(found)) if wanted.key <= found.key => {
                    (wanted.key.cmp(&found.key), wanted)
                }
                (_, Some(found)) => (Ordering::Greater, found),
            };
            if started.elapsed() > snapshot_time {
                range = KeyRange::new(&row.key, range.end().cloned());
                break;
            }
            match order {
                Ordering::Less => tally.add(&[Difference::Missing(row.clone())]),
                Ordering::Equal if wanted == found => {}
                Ordering::Equal => tally.add(&[Difference::Changed(row.clone())]),
                Ordering::Greater => tally.add(&[Difference::Extra(row.key.clone())]),
            }
            meter.pace(row.size()).await;
            meter.add(0, row.size());
            if order.is_le() {
                (wanted, rows) = (source.try_next().await?, rows + 1);
            }
            if order.is_ge() {
                found = target.try_next().await.map_err(of_target)?;
            }
        }
        tally.is_partial = are_enough(&tally);
    }
    Ok((tally, rows))
}
