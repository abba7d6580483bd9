//! The server that is known to belong to the client's cluster; `confirmation_checks` asks PD.

use std::sync::Arc;
use std::time::Duration;

use crate::base::{Instant, Mutex, Result};
use crate::task::Flights;

/// The time for which a confirmation holds. The client assumes that no other cluster takes over a
/// URL within this time.
const MAX_AGE: Duration = Duration::from_secs(3);

/// The last URL at which a member of the client's cluster has responded, and the time of the query.
#[derive(Default)]
pub(super) struct Confirmation {
    last: Mutex<Option<ConfirmedServer>>,
    pub(super) queries: Arc<Flights<Arc<str>, Result<()>>>,
}

struct ConfirmedServer {
    url: Arc<str>,
    at: Instant,
}

impl Confirmation {
    pub(super) fn record(&self, url: Arc<str>, at: Instant) {
        *self.last.lock() = Some(ConfirmedServer { url, at });
    }

    pub(super) fn holds_for(&self, url: &Arc<str>, now: Instant) -> bool {
        matches!(&*self.last.lock(), Some(last) if last.url == *url && now < last.at + MAX_AGE)
    }
}
