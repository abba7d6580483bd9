//! Checks that each wait has a reason, on a healthy cluster, where times can be judged.
//!
//! A run has one episode of each kind. An episode has keys and a client of its own, whose limits
//! the seed draws. Most episodes start calls, stop polling them, and make other calls beside them.
//!
//! | module | contents |
//! |---|---|
//! | `episode` | the keys and the client |
//! | `unpolled` | the calls that are not polled, and the time for which they may block others |
//! | `one_transaction` | concurrent calls of one transaction |
//! | `shared_keys` | single writes, commits and `transact` on a few keys |
//! | `moving_keys` | closures whose keys depend on their reads, beside long lock holders |
//! | `feeds` | a feed beside other starts, an overloaded client, and unreachable regions |
//! | `barriers` | a barrier beside other calls that set barriers |

mod barriers;
mod episode;
mod feeds;
mod moving_keys;
mod one_transaction;
mod shared_keys;
mod unpolled;

use std::time::Duration;

use self::episode::Episode;
use crate::check::CheckResult;
use crate::sim::Sim;
use crate::workload::feed::upgrade_stores_without_feeds;

/// The time in which the cluster recovers from the earlier parts of the run.
const RECOVERY: Duration = Duration::from_secs(10);

pub(super) async fn run(sim: &Sim) -> CheckResult {
    upgrade_stores_without_feeds(sim);
    sim.shared.lock().tso_streams.is_spaced = true;
    sim.shared.lock().feed_calls.are_expected = true;
    sim.sleep(RECOVERY).await;

    one_transaction::run(Episode::begin(sim, "transaction").await?).await?;
    shared_keys::run(Episode::begin(sim, "shared").await?).await?;
    feeds::follow_beside_calls(Episode::begin(sim, "feed").await?).await?;
    feeds::start_in_outage(Episode::begin(sim, "outage").await?).await?;
    barriers::run(Episode::begin(sim, "barrier").await?).await?;
    moving_keys::run(Episode::begin_with(sim, "moving", moving_keys::configure).await?).await?;
    sim.check().protocol_checks()
}
