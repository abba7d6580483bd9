//! The checks before each attempt of a request that could crash a store, or that it would misread.

use std::sync::Arc;

use futures_util::future::BoxFuture;

use super::Cluster;
use crate::base::{Result, boxed};
use crate::call::Call;
use crate::wire::Command;

impl Cluster {
    /// The checks that a request has to pass. `None` for nearly all requests, which need not wait
    /// for any.
    pub(crate) fn preflight<'a>(
        self: &'a Arc<Self>,
        call: &'a Call<'_>,
        command: &'a Command,
    ) -> Option<BoxFuture<'a, Result<()>>> {
        let exact = command.exactly_checked_timestamp();
        let ahead = exact.filter(|ts| self.pd.may_be_ahead_of_stores(*ts));
        if ahead.is_none() && self.stores.unconfirmed_feature(command).is_none() {
            return None;
        }
        Some(boxed(async move {
            if let Some(ts) = ahead {
                self.pd.wait_for_default_group(call, ts).await?;
            }
            self.stores.require_for(call, command).await
        }))
    }
}
