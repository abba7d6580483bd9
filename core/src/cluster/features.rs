//! Refuses the features that a store lacks, before a request is sent.
//!
//! Every TiKV store must have a feature, not only the one that gets the request: a follower has to
//! read what is replicated to it, and may become the leader.

use std::sync::Arc;

use futures_util::future::BoxFuture;

use super::StoreMonitor;
use crate::backoff::budget;
use crate::base::{BackoffKind, Error, Feature, Instant, Result, Why, boxed};
use crate::call::Call;
use crate::driver::Io;
use crate::pd::{BRIEF_PD_TIMEOUT, is_final};
use crate::plant;
use crate::task::until;
use crate::wire::Command;

impl StoreMonitor {
    /// Checks that all stores have a feature.
    ///
    /// # Errors
    ///
    /// [`Error::Unsupported`] if a store lacks the feature. Another error if a store may lack it,
    /// and PD did not list the stores.
    pub(crate) async fn require(self: &Arc<Self>, call: &Call<'_>, feature: Feature) -> Result<()> {
        if self.may_lack(feature) {
            self.list_and_require(call, feature).await
        } else {
            Ok(())
        }
    }

    /// As [`require`](Self::require), for all features that a request uses.
    pub(super) async fn require_for(
        self: &Arc<Self>,
        call: &Call<'_>,
        command: &Command,
    ) -> Result<()> {
        while let Some(feature) = self.unconfirmed_feature(command) {
            self.list_and_require(call, feature).await?;
        }
        Ok(())
    }

    /// A feature of the request that a store may lack.
    pub(super) fn unconfirmed_feature(&self, command: &Command) -> Option<Feature> {
        let used = self.table.missing().used_by(command);
        used.filter(|feature| self.may_lack(*feature))
    }

    fn may_lack(&self, feature: Feature) -> bool {
        plant!(SharedLockToOldStore =>
            feature != Feature::SharedLocks && self.table.missing().contains(feature));
        self.table.missing().contains(feature)
    }

    /// Lists the stores before refusing: the last old one may have been upgraded or removed since
    /// the last list.
    fn list_and_require<'a>(
        self: &'a Arc<Self>,
        call: &'a Call<'_>,
        feature: Feature,
    ) -> BoxFuture<'a, Result<()>> {
        boxed(async move {
            let mut call = call.step(budget::LOCATE_MS);
            // Only a list that was requested after this time can justify a refusal.
            let began = call.now();
            if self.table.is_outdated() {
                self.renew_list(&call).await?;
                if !self.table.missing().contains(feature) {
                    return Ok(());
                }
            }
            loop {
                let listed = call.wait(Why::Response, self.list_once(call.io())).await;
                match listed.map_err(|error| error.or_last(|| self.pd.outage_cause()))? {
                    Ok(requested_at) => match self.table.refusal(feature) {
                        None => return Ok(()),
                        Some(refusal) if requested_at >= began => return Err(refusal),
                        // Another caller sent this request earlier, perhaps before the upgrade.
                        Some(_) => {}
                    },
                    Err(cause) if is_final(&cause) => return Err(cause),
                    Err(cause) => call.back_off(BackoffKind::PdRpc, cause).await?,
                }
            }
        })
    }

    /// Lists the stores after the client has been idle. Calls in cached regions must not depend on
    /// PD, so the old list applies if PD does not respond at once.
    async fn renew_list(self: &Arc<Self>, call: &Call<'_>) -> Result<()> {
        let stores = self.clone();
        // Shared, so that a caller with less time neither shortens the wait nor begins it again.
        let renewal = self
            .renewals
            .join(call.io(), "renew_stores", (), async move |io| {
                let limit = Some(io.now() + BRIEF_PD_TIMEOUT);
                let _ = until(&io, limit, Why::Response, stores.list_once(&io)).await;
                // After a successful list, this does nothing.
                stores.table.accept_outdated();
            });
        let renewed = call.wait(Why::Response, renewal).await;
        let task_result = renewed.map_err(|error| error.or_last(|| self.pd.outage_cause()))?;
        task_result.map_err(Error::from)
    }

    /// Lists the stores with one request, which concurrent callers share. Returns the time at which
    /// it was sent.
    pub(crate) async fn list_once(self: &Arc<Self>, io: &Io<'_>) -> Result<Instant> {
        let stores = self.clone();
        let list = self.lists.join(io, "list_stores", (), async move |io| {
            let mut call = Call::new(&io, &stores.call_options, budget::UNLIMITED);
            let requested_at = io.now();
            let listed = stores.pd.stores_once(&mut call).await?;
            let unlisted_ids = stores.table.update(&listed);
            stores.resolve(&io, unlisted_ids).await;
            Ok(requested_at)
        });
        list.await?
    }
}
