//! The position of a watch of the global configuration.
//!
//! PD's `WatchGlobalConfig` omits the revision of each change, without which a watch can't resume
//! exactly. So the items are watched as entries of the metadata storage, or, on a PD that restricts
//! that storage, of its etcd. In both cases PD first has to allow the path for `LoadGlobalConfig`.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use tikv_proto::pdpb::LoadGlobalConfigRequest;

use super::PdClient;
use super::watch::{MetadataChange, MetadataPosition, WatchPosition, bounds, unexpected};
use crate::base::{Error, KeyRange, Result, boxed};
use crate::call::Call;
use crate::wire::{Command, EtcdWatchCreate, EtcdWatchRequest, Response};

/// The position of a watch of the items under a path.
pub(crate) struct ConfigPosition {
    path: String,
    items: MetadataPosition,
    /// Whether PD has refused the watch of its metadata storage.
    uses_etcd: bool,
}

impl WatchPosition for ConfigPosition {
    type Change = MetadataChange;

    fn request(&self) -> Command {
        if !self.uses_etcd {
            return self.items.request();
        }
        let (key, range_end) = bounds(&self.items.range);
        let create = Some(EtcdWatchCreate {
            key,
            range_end,
            start_revision: self.items.next_revision,
            prev_kv: true,
        });
        Command::EtcdWatch(EtcdWatchRequest { create })
    }

    fn advance(&mut self, response: Response) -> Result<Vec<MetadataChange>> {
        let Response::EtcdWatch(response) = response else {
            return self.items.advance(response);
        };
        if response.compact_revision != 0 {
            let revision = self.items.next_revision;
            return Err(Error::Compacted { revision });
        }
        if response.canceled {
            let reason = response.cancel_reason;
            return Err(Error::pd(
                "Watch",
                format!("etcd ended the watch: {reason}"),
            ));
        }
        self.items.advance_past(response.events)
    }

    fn skip_compacted<'a>(
        &'a mut self,
        pd: &'a Arc<PdClient>,
        call: &'a mut Call<'_>,
    ) -> BoxFuture<'a, Result<bool>> {
        boxed(async move {
            if !self.items.is_comparable() {
                return Ok(false);
            }
            let present = pd.config_position(call, &self.path, None).await?;
            self.items.skip_to(&present.items, pd, call).await
        })
    }

    /// PD has been upgraded. Its new version may allow fewer paths, so it checks the path again.
    fn fall_back<'a>(
        &'a mut self,
        pd: &'a Arc<PdClient>,
        call: &'a mut Call<'_>,
    ) -> BoxFuture<'a, Result<bool>> {
        boxed(async move {
            if self.uses_etcd {
                return Ok(false);
            }
            pd.load_config_position(call, &self.path).await?;
            self.uses_etcd = true;
            Ok(true)
        })
    }
}

impl PdClient {
    /// The position of a watch that begins at revision `from`, or with PD's next change.
    pub(crate) async fn config_position(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        path: &str,
        from: Option<i64>,
    ) -> Result<ConfigPosition> {
        let mut loaded = self.load_config_position(call, path).await?;
        let in_storage = self.metadata_position(call, loaded.range.clone(), from);
        let (items, uses_etcd) = match in_storage.await {
            Err(Error::Unsupported(_)) => {
                // PD can only count the items of the present.
                if let Some(from) = from.filter(|from| *from != loaded.next_revision) {
                    loaded.next_revision = from;
                    loaded.entry_count = None;
                }
                (loaded, true)
            }
            position => (position?, false),
        };
        Ok(ConfigPosition {
            path: path.to_owned(),
            items,
            uses_etcd,
        })
    }

    /// The position after the present items of a path. Fails if PD does not allow the path.
    async fn load_config_position(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        path: &str,
    ) -> Result<MetadataPosition> {
        let request = LoadGlobalConfigRequest {
            config_path: path.into(),
            ..Default::default()
        };
        match self.send_checked(call, request.into()).await? {
            Response::LoadGlobalConfig(loaded) => Ok(MetadataPosition {
                range: KeyRange::prefix(path.to_owned()),
                next_revision: loaded.revision.saturating_add(1),
                entry_count: Some(loaded.items.len() as i64),
            }),
            other => Err(unexpected(&other)),
        }
    }
}
