//! The checks before each attempt of a request. They stop requests that could crash a store, that a
//! store would misread, or that are forbidden without the store's knowledge.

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
        // Existing locks must be removable even after the client has lost access.
        let may_lack_access = self.pd.may_lack_access() && !command.maintains_locks();
        let checked_ts = command.exactly_checked_timestamp();
        let ts_ahead = checked_ts.filter(|ts| self.pd.may_be_ahead_of_stores(*ts));
        let needs_check = may_lack_access
            || ts_ahead.is_some()
            || self.stores.unconfirmed_feature(command).is_some();
        if !needs_check {
            return None;
        }
        Some(boxed(async move {
            if may_lack_access {
                self.pd.check_access(call).await?;
            }
            if let Some(ts) = ts_ahead {
                self.pd.wait_for_default_group(call, ts).await?;
            }
            self.stores.require_for(call, command).await
        }))
    }
}
