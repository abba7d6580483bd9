//! The lines and warnings of a running mirror.

use std::convert::Infallible;
use std::sync::mpsc::SyncSender;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::sleep;

use super::control::state_name;
use super::replicator::Replicator;
use crate::copy::meter::Meter;
use crate::output::with_strings;

/// The lag rises between two writes, so only the lowest of so many seconds is compared.
const WINDOW_SECONDS: u32 = 10;
/// A healthy mirror has less, also with API v2.
const USUAL_LAG: Duration = Duration::from_secs(5);

/// A line of the output: its name, its text, and the parts of its JSON.
pub(super) type Status = (&'static str, String, [Value; 2]);

/// Shows the status every second, and warns while the mirror writes but falls behind.
pub(super) async fn report(
    replicator: &Replicator<'_>,
    meter: &Meter,
    lines: Option<SyncSender<Status>>,
) -> Infallible {
    let mut earlier = Duration::MAX;
    loop {
        let (mut lowest, rows) = (Duration::MAX, meter.rows());
        for _ in 0..WINDOW_SECONDS {
            sleep(Duration::from_secs(1)).await;
            if let Some(((state, lag), line)) = replicator.status().zip(status(replicator, meter)) {
                meter.set_activity(format!("{}, lag {:.1}s", line.0, lag.as_secs_f64()));
                let _ = lines.as_ref().map(|lines| lines.try_send(line));
                lowest = state.copy_from.map_or(lowest.min(lag), |_| Duration::MAX);
            }
        }
        if meter.rows() > rows && is_falling_behind(earlier, lowest) {
            meter.warn(format!(
                "the mirror is falling behind: its lag has grown to {}s; raise any `--rate`, run it \
                 nearer to the target, or mirror independent ranges separately",
                lowest.as_secs()
            ));
        }
        earlier = lowest;
    }
}

/// Compares the lowest lags of two windows. The feed reports a slower growth once it is 30 s
/// behind.
fn is_falling_behind(earlier: Duration, lag: Duration) -> bool {
    lag > USUAL_LAG && lag.saturating_sub(earlier) > Duration::from_secs(1)
}

pub(super) fn status(replicator: &Replicator<'_>, meter: &Meter) -> Option<Status> {
    let (state, lag) = replicator.status()?;
    let (name, at, rows) = (state_name(&state), state.timestamp().as_u64(), meter.rows());
    let lag = lag.as_millis() as f64 / 1e3;
    let json = json!({ "state": name, "checkpoint": at, "lag_seconds": lag, "rows": rows });
    let text = format!("lag {lag:.1}s, {meter}, checkpoint {at}");
    Some((
        name,
        text,
        [
            with_strings(json, &["checkpoint"]),
            json!({ "deleted": replicator.deleted() }),
        ],
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lag_that_is_high_and_grows_causes_a_warning() {
        for (earlier, lag, expected) in [
            (1, 4, false),
            (4, 7, true),
            (90, 90, false),
            (90, 60, false),
            (u64::MAX, 60, false),
        ] {
            assert_eq!(
                is_falling_behind(Duration::from_secs(earlier), Duration::from_secs(lag)),
                expected,
                "{earlier}, {lag}"
            );
        }
    }
}
