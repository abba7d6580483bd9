//! The backoff of an application, with each jitter.

use std::time::Duration;

use tikv_core::{Jitter, Result};

use super::client::Admin;
use crate::workload::calls::{set, start};

const FIRST: Duration = Duration::from_millis(10);
const LONGEST: Duration = Duration::from_millis(50);

/// Checks that a few delays are within the bounds of their jitter.
pub(super) async fn wait(admin: &mut Admin) -> Result<()> {
    let (client, sim) = (admin.transactions().await?, admin.sim.clone());
    let jitters = [
        Jitter::None,
        Jitter::Full,
        Jitter::Equal,
        Jitter::Decorrelated,
    ];
    let jitter = jitters[admin.rng.index(jitters.len())];
    let backoff = start!(sim, client.backoff(Duration::MAX));
    let mut backoff = set!(sim, backoff.with_jitter(jitter));
    for full in [FIRST, 2 * FIRST, 4 * FIRST, LONGEST] {
        let before = backoff.waited();
        if start!(sim, backoff.wait_between(FIRST, LONGEST, ()))
            .await
            .is_err()
        {
            // The client is closed.
            break;
        }
        let bounds = match jitter {
            Jitter::None => full..=full,
            Jitter::Full => Duration::ZERO..=full,
            Jitter::Equal => full / 2..=full,
            _ => FIRST..=LONGEST,
        };
        let delay = backoff.waited() - before;
        admin.require(bounds.contains(&delay), || {
            format!("a delay with {jitter:?} was {delay:?}, not in {bounds:?}")
        });
    }
    Ok(())
}
