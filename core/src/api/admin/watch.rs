//! PD's watches as streams. After a failure or a change of leader, a watch opens a new stream at
//! its position (see `pd/watch.rs`).

use std::fmt;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_core::Stream;
use futures_util::future::{BoxFuture, Either, select};
use futures_util::stream::{self, BoxStream, StreamExt, TryStreamExt};
use tikv_proto::pdpb::LoadGlobalConfigRequest;

use super::pd::{KeyspaceInfo, Pd};
use crate::backoff::budget;
use crate::base::{BackoffKind, Error, KeyRange, Result, Why, boxed};
use crate::dispatch::ClientHandle;
use crate::driver::Io;
use crate::pd::{
    KeyspacesPosition, MetadataChange, MetadataPosition, SafePointChange, SafePointsPosition,
    WatchPosition, is_final,
};
use crate::wire::Response;

/// The time without a response after which a watch checks that its member still leads. A member
/// that is cut off from the others keeps its streams open, and sends nothing.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The path that PD uses for an empty one.
const GLOBAL_CONFIG_PATH: &str = "/global/config/";
const LABEL: &str = "watch";

/// A stream of changes in PD, in their order and in batches that are never empty. From the `watch_`
/// methods of [`Pd`].
///
/// It continues after a failure or a change of PD's leader, and neither loses nor repeats a change.
/// It ends when the client is closed. Dropping it releases its stream to PD. The client's timeout
/// does not apply to the wait for a change.
///
/// ```
/// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
/// # use tikv_core::KeyRange;
/// let mut nodes = client.pd().watch_metadata(KeyRange::prefix("/shop/nodes/"), None).await?;
/// while let Some(changes) = nodes.try_next().await? {
///     for change in changes {
///         println!("{:?} is {:?}", change.key, change.value);
///     }
/// }
/// # Ok(())
/// # }
/// ```
///
/// # Errors
///
/// After a [temporary](Error::is_temporary) error, which means that PD was unavailable for the
/// whole backoff budget, the watch can be polled further. Any other error ends it, such as
/// [`Error::Compacted`]. That can also happen if a watch has to resume, and its last change is
/// older than PD's history (by default one hour).
#[must_use = "a watch does nothing unless it is polled"]
pub struct Watch<T>(BoxStream<'static, Result<Vec<T>>>);

impl<T> Watch<T> {
    /// Waits for the next changes. Returns `None` once the watch has ended.
    ///
    /// # Errors
    ///
    /// See [`Watch`].
    ///
    /// # Dropping the future
    ///
    /// Harmless: no change is lost.
    pub async fn try_next(&mut self) -> Result<Option<Vec<T>>> {
        self.0.next().await.transpose()
    }
}

impl<T> Stream for Watch<T> {
    type Item = Result<Vec<T>>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_next_unpin(cx)
    }
}

impl<T> fmt::Debug for Watch<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watch").finish_non_exhaustive()
    }
}

impl Pd {
    /// Watches a range of keys in PD's metadata storage (client-go: `Watch` of the PD client). It
    /// begins with the changes of revision `from`, or for `None` with those after this call. A
    /// batch has all changes of its revisions.
    ///
    /// To miss nothing after a [read](Self::send), pass the revision in its header plus one.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`] if the range is empty or `from` is below 1. PD did not respond in
    /// time.
    ///
    /// # Dropping the future
    ///
    /// Harmless.
    pub async fn watch_metadata(
        &self,
        range: impl Into<KeyRange>,
        from: Option<i64>,
    ) -> Result<Watch<MetadataChange>> {
        let range = range.into();
        // etcd has no empty key.
        if range.is_empty() || range.end().is_some_and(|end| **end == [0]) {
            return Err(Error::invalid_argument("the range to watch is empty"));
        }
        let next = self.first_revision(from).await?;
        Ok(self.watch(MetadataPosition { range, next }, Some))
    }

    /// Watches the items of the global configuration whose names begin with `path`; an empty one
    /// means `/global/config/` (client-go: `WatchGlobalConfig`). `from` is as for
    /// [`watch_metadata`](Self::watch_metadata).
    ///
    /// # Errors
    ///
    /// [`Error::Pd`] if PD does not allow the path. Others as for
    /// [`watch_metadata`](Self::watch_metadata).
    ///
    /// # Dropping the future
    ///
    /// Harmless.
    pub async fn watch_global_config(
        &self,
        path: &str,
        from: Option<i64>,
    ) -> Result<Watch<MetadataChange>> {
        let path = if path.is_empty() {
            GLOBAL_CONFIG_PATH
        } else {
            path
        };
        let request = LoadGlobalConfigRequest {
            config_path: path.into(),
            ..Default::default()
        };
        // PD checks the path in this request.
        let after_load = self.send(request).await?.revision.saturating_add(1);
        // The items are entries of the metadata storage. PD's `WatchGlobalConfig` omits the
        // revision of each change, without which a watch can't resume exactly.
        let range = KeyRange::prefix(path.to_owned());
        self.watch_metadata(range, from.or(Some(after_load))).await
    }

    /// Watches the keyspaces (client-go: `WatchKeyspaces`). It begins with all of them, and then
    /// returns each one that is created or changed. PD keeps no history of them: of several changes
    /// while the watch has no connection, it returns only the result.
    pub fn watch_keyspaces(&self) -> Watch<KeyspaceInfo> {
        self.watch(KeyspacesPosition::default(), KeyspaceInfo::from_wire)
    }

    /// Watches the GC safe points of the keyspaces that have their own (client-go:
    /// `WatchGCSafePointV2`). `from` is as for [`watch_metadata`](Self::watch_metadata).
    ///
    /// Only PD 8.5 has this watch. On later versions, it ends with [`Error::Unsupported`].
    ///
    /// # Errors
    ///
    /// As for [`watch_metadata`](Self::watch_metadata).
    ///
    /// # Dropping the future
    ///
    /// Harmless.
    pub async fn watch_gc_safe_points(&self, from: Option<i64>) -> Result<Watch<SafePointChange>> {
        let next = self.first_revision(from).await?;
        Ok(self.watch(SafePointsPosition::new(next), Some))
    }

    /// Fixes the start of a watch: PD's own default would move with each new stream.
    fn first_revision(&self, from: Option<i64>) -> BoxFuture<'_, Result<i64>> {
        boxed(async move {
            let scope = self.handle.begin(LABEL)?;
            let first = match from {
                Some(from @ 1..) => Ok(from),
                Some(from) => Err(Error::invalid_argument(format!(
                    "the revision is {from}, the minimum is 1; pass `None` to watch from the present"
                ))),
                None => {
                    let mut call = scope.call(budget::LOCATE_MS);
                    self.handle.cluster.pd.next_revision(&mut call).await
                }
            };
            scope.end(first)
        })
    }

    fn watch<P: WatchPosition, T: Send + 'static>(
        &self,
        position: P,
        convert: fn(P::Change) -> Option<T>,
    ) -> Watch<T> {
        let watcher = Watcher {
            handle: self.handle.clone(),
            position,
            open: None,
            has_failed: false,
        };
        let batches = stream::unfold(Some(watcher), move |watcher| async move {
            let mut watcher = watcher?;
            match watcher.next_until_closed().await {
                Ok(changes) => {
                    let changes: Vec<T> = changes.into_iter().filter_map(convert).collect();
                    Some((Ok(changes), Some(watcher)))
                }
                Err(Error::Closed) => None,
                Err(error) if error.is_temporary() => Some((Err(error), Some(watcher))),
                Err(error) => Some((Err(error), None)),
            }
        });
        Watch(batches.fuse().boxed())
    }
}

/// The state of a [`Watch`] between two batches.
struct Watcher<P> {
    handle: ClientHandle,
    position: P,
    /// The member that serves the watch, and its responses.
    open: Option<(Arc<str>, BoxStream<'static, Result<Response>>)>,
    /// Whether the leader must be looked up before the next stream is opened.
    has_failed: bool,
}

impl<P: WatchPosition> Watcher<P> {
    async fn next_until_closed(&mut self) -> Result<Vec<P::Change>> {
        let background = self.handle.cluster.background.clone();
        match select(pin!(background.closed()), boxed(self.next())).await {
            Either::Left(_) => Err(Error::Closed),
            Either::Right((changes, _)) => changes,
        }
    }

    async fn next(&mut self) -> Result<Vec<P::Change>> {
        loop {
            let changes = match self.receive().await {
                Ok(changes) => changes,
                Err(error) => self.retry(error).await?,
            };
            if !changes.is_empty() {
                return Ok(changes);
            }
        }
    }

    /// Backs off and opens new streams, until one of them works.
    async fn retry(&mut self, mut error: Error) -> Result<Vec<P::Change>> {
        let handle = self.handle.clone();
        let scope = handle.begin_step(LABEL)?;
        let mut call = scope.call(budget::LOCATE_MS).with_deadline(None);
        loop {
            (self.open, self.has_failed) = (None, true);
            if is_final(&error) || matches!(error, Error::Compacted { .. }) {
                return Err(error);
            }
            call.back_off(BackoffKind::PdRpc, error).await?;
            match self.receive().await {
                Ok(changes) => return Ok(changes),
                Err(next) => error = next,
            }
        }
    }

    /// Waits for one response, or until the next check of the leader has passed.
    async fn receive(&mut self) -> Result<Vec<P::Change>> {
        let handle = self.handle.clone();
        let (pd, io) = (&handle.cluster.pd, Io::unmeasured(&handle.driver, LABEL));
        if self.has_failed {
            // This also finds out if another cluster, with other revisions, has taken the address.
            pd.refresh(&io).await?;
            self.has_failed = false;
        }
        let open = match self.open.take() {
            Some(open) => open,
            None => self.open_stream()?,
        };
        let (member, responses) = self.open.insert(open);
        let check = pin!(async {
            let until = io.now() + CHECK_INTERVAL;
            io.sleep_until(until, Why::MemberRefresh).await;
            match io.now() < until {
                true => Err(Error::Closed),
                false => pd.refresh(&io).await,
            }
        });
        let response = match select(responses.next(), check).await {
            Either::Left((response, _)) => response,
            Either::Right((refreshed, _)) => {
                refreshed?;
                if pd.known_leader().as_ref() != Some(&*member) {
                    self.open = None;
                }
                return Ok(Vec::new());
            }
        };
        let ended = || Err(Error::pd("Watch", "PD ended the stream"));
        self.position.advance(response.unwrap_or_else(ended)?)
    }

    /// A stream from the leader. It is opened when it is first polled.
    fn open_stream(&self) -> Result<(Arc<str>, BoxStream<'static, Result<Response>>)> {
        let (handle, request) = (self.handle.clone(), self.position.request());
        let leader = handle.cluster.pd.known_leader();
        let leader = leader.ok_or_else(|| Error::pd("Watch", "no leader"))?;
        let member = leader.clone();
        let open = async move {
            let io = Io::unmeasured(&handle.driver, LABEL);
            handle.cluster.pd.open_watch(&io, leader, request).await
        };
        Ok((member, stream::once(open).try_flatten().boxed()))
    }
}
