//! Reloads whole ranges of regions from PD: on request, when connecting, and periodically.
//! (client-go: `refreshRegionIndex`)
//!
//! Regions are replaced a page at a time by the usual rules of the cache, so lookups continue, and
//! a late response does not replace a newer region.

use std::sync::Arc;

use super::Cluster;
use super::periodic::if_open;
use super::region_loader::PAGE;
use crate::backoff::budget;
use crate::base::{Instant, KeyRange, Result, Why};
use crate::call::Call;
use crate::driver::Io;

impl Cluster {
    /// Reloads the regions of a range, cached or not, and returns their number. Each page has a
    /// backoff budget of its own.
    pub(crate) async fn reload_regions(&self, call: &Call<'_>, range: KeyRange) -> Result<usize> {
        if range.is_empty() {
            return Ok(0);
        }
        let mut count = 0;
        let mut rest = Some(range);
        while let Some(range) = rest {
            let mut call = call.step(budget::LOCATE_MS);
            let (part, after) = self.regions.first_part(&mut call, range, PAGE).await?;
            count += part.regions;
            rest = after;
        }
        Ok(count)
    }

    /// Loads all regions until `deadline`, if `regions.preload` is on.
    pub(crate) async fn preload_regions(&self, io: &Io<'_>, deadline: Instant) {
        if self.call_options.config.regions.preload {
            let call = Call::new(io, &self.call_options, budget::LOCATE_MS);
            let call = call.with_deadline(Some(deadline)).keeping_budget();
            // The other regions are loaded when they are needed.
            let _ = self.reload_regions(&call, KeyRange::all()).await;
        }
    }

    /// Reloads all regions after each `regions.refresh_interval`, if it is set, until the client is
    /// closed or dropped.
    pub(crate) fn keep_regions_current(self: &Arc<Self>, io: &Io<'_>) {
        let Some(interval) = self.call_options.config.regions.refresh_interval else {
            return;
        };
        let cluster = Arc::downgrade(self);
        io.spawn("refresh_regions", move |io| async move {
            let mut rest = None;
            loop {
                if rest.is_none() {
                    let next_round = io.now() + interval;
                    io.sleep_until(next_round, Why::RegionRefresh).await;
                }
                let Some(cluster) = if_open(&cluster) else {
                    return;
                };
                let call = Call::new(&io, &cluster.call_options, budget::LOCATE_MS);
                let mut call = call.in_background();
                let range = rest.unwrap_or_else(KeyRange::all);
                let page = cluster.regions.first_part(&mut call, range, PAGE).await;
                // After a failure the next round tries again.
                rest = page.ok().and_then(|(_, rest)| rest);
            }
        });
    }
}
