//! Resource control: requests that name a resource group use its request units, and wait while it has none.
//! (client-go: `ResourceControlInterceptor`; PD's client: `ResourceGroupsController`)
//!
//! | file | decides |
//! |---|---|
//! | `cost` | how many request units a request uses |
//! | `bucket` | how long it waits for them |
//! | `group` | what PD is asked for |
//!
//! Nothing here sends or sleeps: `cluster::resource_groups` does.

mod bucket;
pub(crate) mod controller;
mod cost;
mod group;

use std::sync::Arc;
use std::time::Duration;

use tikv_proto::kvrpcpb::ResourceControlContext;
use tikv_proto::resource_manager::Consumption;

use crate::base::sync::Mutex;
use crate::base::time::Instant;
use crate::wire::command::Response;

pub(crate) use self::bucket::PERIOD;
pub(crate) use self::cost::{Costs, RequestWork};
pub(crate) use self::group::{GroupLimiter, OutOfTokens, Settings};

/// The request units of one request. If it is dropped before it is sent, its group gets them back.
pub(crate) struct Units {
    group: Arc<Mutex<GroupLimiter>>,
    work: RequestWork,
    /// What sending it uses.
    used: Consumption,
    is_sent: bool,
}

impl Units {
    /// Takes the units of a request from its group. They are there after the returned time.
    ///
    /// # Errors
    ///
    /// That is longer than `limit`.
    pub(crate) fn take(
        group: &Arc<Mutex<GroupLimiter>>,
        work: RequestWork,
        now: Instant,
        limit: Duration,
    ) -> Result<(Self, Duration), OutOfTokens> {
        let mut state = group.lock();
        let used = state.settings.costs.of_request(work);
        let wait = state.take(now, cost::units(&used), limit)?;
        let units = Units {
            group: group.clone(),
            work,
            used,
            is_sent: false,
        };
        Ok((units, wait))
    }

    /// The request is sent to this store. Returns what it says there of its group, and what that uses.
    pub(crate) fn send(
        &mut self,
        store: u64,
        of: &ResourceControlContext,
    ) -> (ResourceControlContext, Consumption) {
        self.is_sent = true;
        let mut group = self.group.lock();
        group.report(&self.used);
        let context = ResourceControlContext {
            resource_group_name: of.resource_group_name.clone(),
            penalty: Some(group.penalty(store)),
            override_priority: match of.override_priority {
                0 => group.settings.priority.into(),
                own => own,
            },
        };
        (context, self.used)
    }

    /// The store has answered. Returns what the request has used besides what [`send`](Self::send) returned.
    pub(crate) fn settle(&self, now: Instant, store: u64, response: &Response) -> Consumption {
        let mut group = self.group.lock();
        let more = group.settings.costs.of_response(self.work, response);
        group.charge(now, cost::units(&more));
        group.report(&more);
        group.on_response(store, &cost::sum(&self.used, &more));
        more
    }
}

impl Drop for Units {
    fn drop(&mut self) {
        if !self.is_sent {
            self.group.lock().give_back(cost::units(&self.used));
        }
    }
}
