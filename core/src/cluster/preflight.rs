//! The checks before each attempt of a request that could crash a store, that it would misread, or
//! that it can't know to be forbidden.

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
        self.activity.note();
        // Locks that were taken must not stay.
        let may_lack_access = self.pd.may_lack_access() && !command.maintains_locks();
        let exact = command.exactly_checked_timestamp();
        let ahead = exact.filter(|ts| self.pd.may_be_ahead_of_stores(*ts));
        if !may_lack_access && ahead.is_none() && self.stores.unconfirmed_feature(command).is_none()
        {
            return None;
        }
        Some(boxed(async move {
            if may_lack_access {
                self.pd.check_access(call).await?;
            }
            if let Some(ts) = ahead {
                self.pd.wait_for_default_group(call, ts).await?;
            }
            self.stores.require_for(call, command).await
        }))
    }
}
