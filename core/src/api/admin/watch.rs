//! PD's watches as streams. `pd/watcher.rs` resumes them after a failure.

use std::fmt;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};

use futures_core::Stream;
use futures_util::future::{Either, select};
use futures_util::stream::{self, BoxStream, StreamExt};

use super::pd::{KeyspaceInfo, Pd};
use crate::base::{Error, KeyRange, Mutex, Result, boxed};
use crate::call::counted;
use crate::pd::{KeyspacesPosition, MetadataChange, SafePointChange, WatchPosition, Watcher};

/// The path that PD uses for an empty one.
const GLOBAL_CONFIG_PATH: &str = "/global/config/";
const LABEL: &str = "watch";

/// A stream of changes in PD, in their order and in batches that are never empty. From the `watch_`
/// methods of [`Pd`].
///
/// It continues after a failure or a change of PD's leader, and neither loses nor repeats a change.
/// It ends when the client is closed. Dropping it releases its stream to PD. The client's timeout
/// does not apply to the wait for a change, and it backs off even if the client's retries are off.
///
/// ```
/// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
/// let mut nodes = client.pd().watch_global_config("/global/config/nodes/", None).await?;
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
/// [`Error::Compacted`].
///
/// A watch resumes at its last change, which may be older than PD's history (by default one hour).
/// A watch of metadata, configuration or safe points then continues if its range has at most 10,000
/// entries, and none has changed. **If a key was both created and deleted while the watch had no
/// connection, and PD has compacted those changes too, the watch misses the key.** In all other
/// cases, it ends with `Compacted`. So does a watch of the configuration that has begun at an earlier
/// revision, on a PD that [restricts its metadata storage](crate::error::Feature::MetadataKeys).
#[must_use = "a watch does nothing unless it is polled"]
pub struct Watch<T>(Mutex<BoxStream<'static, Result<Vec<T>>>>);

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
        self.0.get_mut().next().await.transpose()
    }
}

impl<T> Stream for Watch<T> {
    type Item = Result<Vec<T>>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.get_mut().poll_next_unpin(cx)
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
    /// [`Error::InvalidArgument`] if the range is empty or `from` is below 1.
    /// [`Error::Unsupported`] if PD does not allow the range. PD did not respond in time.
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
        let watch = counted!(self.handle, LABEL, LOCATE_MS, |call| {
            // A range that ends at `\0` has only the empty key, which etcd does not allow.
            if range.is_empty() || range.end().is_some_and(|end| **end == [0]) {
                return Err(Error::invalid_argument("the range to watch is empty"));
            }
            let pd = &self.handle.cluster.pd;
            let from = check_revision(from)?;
            Ok(self.watch(pd.metadata_position(call, range, from).await?, Some))
        });
        boxed(watch).await
    }

    /// Watches the items of the global configuration whose names begin with `path`; an empty one
    /// means `/global/config/` (client-go: `WatchGlobalConfig`). `from` is as for
    /// [`watch_metadata`](Self::watch_metadata).
    ///
    /// If PD [restricts its metadata storage](crate::error::Feature::MetadataKeys), the watch uses
    /// the API of the etcd inside PD, at the same address.
    ///
    /// # Errors
    ///
    /// [`Error::Pd`] if PD does not allow the path. [`Error::InvalidArgument`] if `from` is below 1.
    /// PD did not respond in time.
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
        let watch = counted!(self.handle, LABEL, LOCATE_MS, |call| {
            let pd = &self.handle.cluster.pd;
            let from = check_revision(from)?;
            Ok(self.watch(pd.config_position(call, path, from).await?, Some))
        });
        boxed(watch).await
    }

    /// Watches the keyspaces (client-go: `WatchKeyspaces`). It begins with all of them, and then
    /// returns each one that is created or changed. PD keeps no history of them: of several changes
    /// while the watch has no connection, it returns only the result.
    ///
    /// **Keep one such watch**, instead of opening one for each use. PD does not notice that it was
    /// dropped, and keeps its etcd watch until the next change of a keyspace.
    pub fn watch_keyspaces(&self) -> Watch<KeyspaceInfo> {
        self.watch(KeyspacesPosition::default(), KeyspaceInfo::from_wire)
    }

    /// Watches the GC safe points of the keyspaces that have their own (client-go:
    /// `WatchGCSafePointV2`). `from` is as for [`watch_metadata`](Self::watch_metadata).
    ///
    /// Only PD 8.5 has this watch. On later versions, the call fails or the watch ends with
    /// [`Error::Unsupported`].
    ///
    /// # Errors
    ///
    /// As for [`watch_metadata`](Self::watch_metadata).
    ///
    /// # Dropping the future
    ///
    /// Harmless.
    pub async fn watch_gc_safe_points(&self, from: Option<i64>) -> Result<Watch<SafePointChange>> {
        let watch = counted!(self.handle, LABEL, LOCATE_MS, |call| {
            let pd = &self.handle.cluster.pd;
            let from = check_revision(from)?;
            Ok(self.watch(pd.safe_points_position(call, from).await?, Some))
        });
        boxed(watch).await
    }

    /// Creates the stream of the changes after `position`, without those that `convert` rejects.
    fn watch<P: WatchPosition, T: Send + 'static>(
        &self,
        position: P,
        convert: fn(P::Change) -> Option<T>,
    ) -> Watch<T> {
        let driver = self.handle.driver.clone();
        let cluster = self.handle.cluster.clone();
        let call_options = self.handle.call_options.clone();
        let watcher = Watcher::new(driver, cluster.pd.clone(), call_options, position);
        // The state is `None` after an error that ends the watch.
        let batches = stream::unfold(Some((watcher, cluster)), move |state| async move {
            let (mut watcher, cluster) = state?;
            let next = match select(pin!(cluster.background.closed()), boxed(watcher.next())).await
            {
                Either::Left(_) => Err(Error::Closed),
                Either::Right((changes, _)) => changes,
            };
            let state = Some((watcher, cluster));
            match next {
                Ok(changes) => {
                    let changes: Vec<T> = changes.into_iter().filter_map(convert).collect();
                    Some((Ok(changes), state))
                }
                Err(Error::Closed) => None,
                Err(error) if error.is_temporary() => Some((Err(error), state)),
                Err(error) => Some((Err(error), None)),
            }
        });
        Watch(Mutex::new(batches.fuse().boxed()))
    }
}

fn check_revision(from: Option<i64>) -> Result<Option<i64>> {
    match from {
        Some(from @ ..=0) => Err(Error::invalid_argument(format!(
            "the revision is {from}, the minimum is 1; pass `None` to watch from the present"
        ))),
        from => Ok(from),
    }
}
