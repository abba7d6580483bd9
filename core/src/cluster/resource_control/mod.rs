//! Resource control: a request that names a resource group uses its request units, and waits while
//! it has none. (client-go: `ResourceControlInterceptor`; PD's client: `ResourceGroupsController`)
//!
//! | file | contents |
//! |---|---|
//! | `cost` | the request units of a request |
//! | `bucket` | the time that a request waits for its units |
//! | `group` | the tokens to request from PD |
//! | `controller` | the requests to PD and the sleeps; the other files only decide |

mod bucket;
pub(crate) mod controller;
mod cost;
mod group;

use std::sync::Arc;
use std::time::Duration;

use tikv_proto::kvrpcpb::ResourceControlContext;
use tikv_proto::resource_manager::Consumption;

use crate::base::{Instant, Mutex};
use crate::wire::Response;

pub(crate) use self::bucket::PERIOD;
pub(crate) use self::cost::{Costs, RequestWork};
pub(crate) use self::group::{GroupLimiter, OutOfTokens, Settings};

/// The request units of one request. If it is dropped before it is sent, its group gets them back.
pub(crate) struct Units {
    group: Arc<Mutex<GroupLimiter>>,
    work: RequestWork,
    /// The consumption of sending the request.
    used: Consumption,
    /// The units taken for predicted reads, until the response shows the true amount. They are not
    /// reported as consumption.
    reserved: f64,
    is_sent: bool,
}

impl Units {
    /// Takes the units of a request from its group. They are available after the returned time.
    ///
    /// # Errors
    ///
    /// The wait is longer than `limit`.
    pub(crate) fn take(
        group: &Arc<Mutex<GroupLimiter>>,
        work: RequestWork,
        predicted_bytes: u64,
        now: Instant,
        limit: Duration,
    ) -> Result<(Self, Duration), OutOfTokens> {
        let mut state = group.lock();
        let used = state.settings.costs.of_request(work);
        let reserved = state.settings.costs.of_bytes_read(predicted_bytes);
        let wait = state.take(now, cost::units(&used) + reserved, limit)?;
        let units = Units {
            group: group.clone(),
            work,
            used,
            reserved,
            is_sent: false,
        };
        Ok((units, wait))
    }

    /// Records that the request is sent to this store. Returns its resource control context, and
    /// the consumption of sending it.
    pub(crate) fn send(
        &mut self,
        store: u64,
        call_context: &ResourceControlContext,
    ) -> (ResourceControlContext, Consumption) {
        self.is_sent = true;
        let mut group = self.group.lock();
        group.report(&self.used);
        let context = ResourceControlContext {
            resource_group_name: call_context.resource_group_name.clone(),
            penalty: Some(group.take_penalty(store)),
            override_priority: match call_context.override_priority {
                0 => group.settings.priority.into(),
                own => own,
            },
        };
        (context, self.used)
    }

    /// Charges for the response. Returns the consumption beyond what [`send`](Self::send) returned.
    pub(crate) fn settle(&self, now: Instant, store: u64, response: &Response) -> Consumption {
        let mut group = self.group.lock();
        let additional = group.settings.costs.of_response(self.work, response);
        group.charge(now, cost::units(&additional) - self.reserved);
        group.report(&additional);
        group.on_response(store, &cost::sum(&self.used, &additional));
        additional
    }

    /// Reports the traffic of a request to a store whose zone is known. `bytes` includes the
    /// response.
    pub(crate) fn report_traffic(&self, is_cross_zone: bool, bytes: usize) {
        let traffic = cost::cross_zone(self.work, is_cross_zone, bytes);
        self.group.lock().report(&traffic);
    }
}

impl Drop for Units {
    fn drop(&mut self) {
        if !self.is_sent {
            self.group
                .lock()
                .give_back(cost::units(&self.used) + self.reserved);
        }
    }
}
