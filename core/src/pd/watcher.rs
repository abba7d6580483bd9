//! Keeps the stream of a watch open: after a failure, it opens a new one at the watch's position.
//!
//! PD checks that it leads only when a stream opens, and then serves it from its etcd. So a stream
//! outlasts a change of leader, and is kept: a new one may need history that PD has compacted.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{Either, select};
use futures_util::stream::{self, BoxStream, StreamExt, TryStreamExt};

use super::watch::WatchPosition;
use super::{PdClient, is_final};
use crate::backoff::budget;
use crate::base::{BackoffKind, Error, Instant, Result, TransportError, Why};
use crate::call::{Call, CallOptions, counted};
use crate::driver::{Driver, Endpoint, Io, Rpc};
use crate::task::sleep;
use crate::wire::support::unsupported_by_pd;
use crate::wire::{Command, EtcdRangeRequest, Response};

/// The time without a response after which a watch checks its member. A member that is cut off from
/// the others keeps its streams open, and sends nothing.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const LABEL: &str = "watch";

/// The state of a watch between two batches.
pub(crate) struct Watcher<P> {
    driver: Arc<dyn Driver>,
    pd: Arc<PdClient>,
    call_options: Arc<CallOptions>,
    position: P,
    open: Option<OpenWatch>,
    /// Whether the leader must be looked up before the next stream is opened.
    has_failed: bool,
}

/// The stream of a watch, and the member that serves it.
struct OpenWatch {
    member: Arc<str>,
    responses: BoxStream<'static, Result<Response>>,
}

impl<P: WatchPosition> Watcher<P> {
    pub(crate) fn new(
        driver: Arc<dyn Driver>,
        pd: Arc<PdClient>,
        call_options: Arc<CallOptions>,
        position: P,
    ) -> Self {
        Watcher {
            driver,
            pd,
            call_options,
            position,
            open: None,
            has_failed: false,
        }
    }

    /// Waits for at least one change. After a temporary error, it can be called again.
    pub(crate) async fn next(&mut self) -> Result<Vec<P::Change>> {
        loop {
            let changes = match self.receive().await {
                Ok(changes) => changes,
                Err(error) => match self.retry(error).await {
                    // A wait for changes is not counted as a call, but its failure is.
                    Err(error) => return counted!(self.driver, LABEL, |_| Err(error)).await,
                    Ok(changes) => changes,
                },
            };
            if !changes.is_empty() {
                return Ok(changes);
            }
        }
    }

    /// Backs off and opens new streams, until one of them works.
    async fn retry(&mut self, mut error: Error) -> Result<Vec<P::Change>> {
        let driver = self.driver.clone();
        let call_options = self.call_options.clone();
        let io = Io::unmeasured(&driver, LABEL);
        // The watch backs off even if retries are off. Otherwise a caller that polls further would
        // spin.
        let mut call = Call::new(&io, &call_options, budget::LOCATE_MS).in_background();
        loop {
            self.has_failed = true;
            // While DNS is stale, the leader's host name may resolve to a follower, so the
            // connection is replaced. A compaction is no sign of a wrong server, so it keeps the
            // connection.
            if let Some(OpenWatch { member, .. }) = self.open.take()
                && !matches!(error, Error::Compacted { .. })
            {
                io.reconnect(&Endpoint::pd(member));
            }

            let may_resume = match error {
                Error::Compacted { .. } => {
                    self.position.skip_compacted(&self.pd, &mut call).await?
                }
                Error::Unsupported(_) => self.position.fall_back(&self.pd, &mut call).await?,
                _ => !is_final(&error),
            };
            if !may_resume {
                return Err(error);
            }
            call.back_off(BackoffKind::PdRpc, error).await?;
            match self.receive().await {
                Ok(changes) => return Ok(changes),
                Err(next) => error = next,
            }
        }
    }

    /// Waits for one response, or until the next check of the member has passed.
    async fn receive(&mut self) -> Result<Vec<P::Change>> {
        let driver = self.driver.clone();
        let pd = self.pd.clone();
        let io = Io::unmeasured(&driver, LABEL);
        if self.has_failed {
            // This also finds out if another cluster, with other revisions, has taken the address.
            pd.refresh(&io).await?;
            self.has_failed = false;
        }

        let open = match self.open.take() {
            Some(open) => open,
            None => self.open_stream()?,
        };
        let OpenWatch { member, responses } = self.open.insert(open);
        let member = member.clone();

        let check = pin!(async {
            sleep(&io, CHECK_INTERVAL, Why::MemberRefresh).await?;
            pd.serves_watches(&io, &member).await
        });
        let response = match select(responses.next(), check).await {
            Either::Left((response, _)) => response,
            Either::Right((serves, _)) => {
                if !serves? {
                    self.open = None;
                }
                return Ok(Vec::new());
            }
        };
        let ended = || Err(Error::pd("Watch", "PD ended the stream"));
        self.position.advance(response.unwrap_or_else(ended)?)
    }

    /// A stream from the leader. It is opened when it is first polled.
    fn open_stream(&self) -> Result<OpenWatch> {
        let driver = self.driver.clone();
        let pd = self.pd.clone();
        let request = self.position.request();
        let leader = pd.known_leader();
        let leader = leader.ok_or_else(|| Error::pd("Watch", "no leader"))?;
        let member = leader.clone();
        let open = async move {
            let io = Io::unmeasured(&driver, LABEL);
            if let Some(feature) = P::ONLY_IN_8_5 {
                let mut call = Call::new(&io, &pd.call_options, budget::UNLIMITED);
                // PD does not report its version, but 8.5 lacks this method.
                let state = pd.gc_state_if_supported(&mut call, &leader).await?;
                if state.is_some() {
                    return Err(unsupported_by_pd(feature, &leader));
                }
            }
            pd.open_watch(&io, leader, request).await
        };
        Ok(OpenWatch {
            member,
            responses: stream::once(open).try_flatten().boxed(),
        })
    }
}

impl PdClient {
    /// Whether a member still learns of changes. Fails if it does not, and no leader is found.
    async fn serves_watches(self: &Arc<Self>, io: &Io<'_>, member: &Arc<str>) -> Result<bool> {
        let refreshed = self.refresh(io).await;
        match &refreshed {
            Ok(()) if self.known_leader().as_ref() == Some(member) => return Ok(true),
            Err(error) if is_final(error) => return Err(error.clone()),
            _ => {}
        }
        // The read is linearizable, so it fails on a member that is cut off from the majority.
        let read = Command::EtcdRange(EtcdRangeRequest {
            key: Bytes::from_static(&[0]),
            range_end: Bytes::new(),
        });
        let mut call = Call::new(io, &self.call_options, budget::UNLIMITED);
        match self.send_to_member(&mut call, member, read).await {
            Ok(_) => Ok(true),
            Err(_) => refreshed.map(|()| false),
        }
    }

    /// Opens the stream of a watch. It has no deadline, because PD accepts a watch only with its
    /// first response.
    async fn open_watch(
        self: &Arc<Self>,
        io: &Io<'_>,
        leader: Arc<str>,
        mut command: Command,
    ) -> Result<BoxStream<'static, Result<Response>>> {
        let call = Call::new(io, &self.call_options, budget::UNLIMITED);
        self.confirm_cluster_for(&call, &leader, &command).await?;
        command.set_header(&self.header(self.cluster_id()));
        let endpoint = Endpoint::pd(leader.clone());
        let path = command.path();
        let pd = self.clone();
        let to_error = move |error: TransportError| {
            let error = error.at(None);
            pd.as_unsupported(&error, path, &leader).unwrap_or(error)
        };
        let rpc = Rpc::new(&endpoint, &command, Instant::FAR_FUTURE);
        let responses = io.open(rpc).await.map_err(&to_error)?;
        Ok(responses
            .map(move |response| response.map_err(&to_error))
            .boxed())
    }
}
