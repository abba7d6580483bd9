//! Interceptors for the two limits that the native client has no option for.

use std::sync::OnceLock;
use std::time::Duration;

use tikv::interceptor::{InterceptedRequest, Interceptor, RequestInfo};
use tikv::request::Command;
use tikv::request::proto::kvrpcpb;

use crate::backoff::Backoff;

/// Refuses heartbeats, so that the locks of a transaction expire.
pub(super) struct NoHeartbeats;

impl Interceptor for NoHeartbeats {
    fn on_request(&self, request: &mut RequestInfo) -> tikv::Result<()> {
        match request.command {
            "TxnHeartBeat" => Err(tikv::Error::invalid_argument("heartbeats are turned off")),
            _ => Ok(()),
        }
    }
}

/// Ends the wait for the locks of other transactions. A call checks the status of a lock holder
/// before each retry, so refusing that check fails the call, with nothing left undecided.
pub(super) struct LockWaitLimit {
    runtime: tikv::Runtime,
    own_ts: u64,
    /// `None` refuses the first check, too.
    limit: Option<Duration>,
    first_check: OnceLock<Duration>,
}

impl LockWaitLimit {
    pub(super) fn new(runtime: tikv::Runtime, own: tikv::Timestamp, backoff: &Backoff) -> Self {
        Self {
            runtime,
            own_ts: own.as_u64(),
            limit: (!backoff.is_none()).then(|| backoff.duration(Duration::ZERO)),
            first_check: OnceLock::new(),
        }
    }
}

impl Interceptor for LockWaitLimit {
    fn before_request(&self, request: &mut InterceptedRequest<'_>) -> tikv::Result<()> {
        let Command::CheckTxnStatus(check) = request.message() else {
            return Ok(());
        };
        let now = Duration::from_nanos(self.runtime.now().as_nanos());
        let waited = now.saturating_sub(*self.first_check.get_or_init(|| now));
        if check.lock_ts == self.own_ts || self.limit.is_some_and(|limit| waited <= limit) {
            return Ok(());
        }
        let primary = request.keys().next().unwrap_or_default();
        let lock = kvrpcpb::LockInfo {
            key: primary.clone().into(),
            primary_lock: primary.into(),
            lock_version: check.lock_ts,
            ..Default::default()
        };
        let locked = Some(lock.into());
        Err(tikv::Error::from_key_error(kvrpcpb::KeyError {
            locked,
            ..Default::default()
        }))
    }
}
