//! Administrative requests to PD: keyspaces, resource groups and arbitrary messages.

use std::collections::BTreeMap;
use std::fmt;

use futures_util::future::BoxFuture;
use tikv_proto::keyspacepb::{KeyspaceMeta, KeyspaceState};
use tikv_proto::resource_manager::{
    self, GroupMode, GroupRequestUnitSettings, TokenBucket, TokenLimitSettings,
};

use crate::base::{Error, Result, boxed};
use crate::call::counted;
use crate::dispatch::ClientHandle;
use crate::pd::keyspace_id;
use crate::wire::{Command, PdRequest, Response};

/// PD's `burst_limit` for [`Burstable::Unlimited`].
const BURST_UNLIMITED: i64 = -1;
/// PD's `burst_limit` for [`Burstable::Moderated`].
const BURST_MODERATED: i64 = -2;
/// The default of [`ResourceGroup::priority`].
const DEFAULT_PRIORITY: u32 = 8;

/// A handle to PD, the cluster manager, for operators and database builders. From `pd()` of a
/// client (client-go: `GetPDClient`).
///
/// For PD requests that have no method here, use [`send`](Self::send) or [`http`](Self::http).
///
/// Cheap to clone. The client's timeout applies to each call.
///
/// ```
/// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
/// let pd = client.pd();
/// for keyspace in pd.keyspaces().await? {
///     println!("keyspace {} has the id {}", keyspace.name, keyspace.id);
/// }
/// for group in pd.resource_groups().await? {
///     println!("resource group {}", group.name);
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Pd {
    pub(crate) handle: ClientHandle,
}

/// The metadata of a keyspace in PD (client-go: `KeyspaceMeta`).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyspaceInfo {
    /// The keyspace id, for use in a [`Keyspace`](crate::Keyspace).
    pub id: u32,
    /// The name of the keyspace.
    pub name: String,
    /// Whether clients can use it. A keyspace that is being created or has been retired can't be
    /// used.
    pub is_enabled: bool,
    /// The settings of the keyspace, such as `gc_management_type`.
    pub config: BTreeMap<String, String>,
}

impl KeyspaceInfo {
    pub(super) fn from_wire(meta: KeyspaceMeta) -> Option<Self> {
        Some(KeyspaceInfo {
            id: keyspace_id(&meta)?,
            is_enabled: meta.state() == KeyspaceState::Enabled,
            name: meta.name,
            config: meta.config,
        })
    }
}

/// A budget of request units, shared by all clients that
/// [name](crate::api::TransactionClient::with_resource_group) the group.
///
/// A small read costs about half a unit, a small write 1.7 units for each replica. Each 64 KiB read
/// by a transaction, each 3 ms of CPU time, and each 1 KiB written to a replica, adds one. Requests
/// that are sent to a store instead of a region cost nothing.
///
/// ```
/// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
/// # use tikv_core::{Burstable, ResourceGroup};
/// let mut group = ResourceGroup::new("reports", 500);
/// group.burstable = Burstable::Moderated;
/// group.priority = 1;
/// client.pd().put_resource_group(group).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ResourceGroup {
    /// The name of the group, up to 32 bytes.
    pub name: String,
    /// The number of request units per second; at least 1.
    pub fill_rate: u64,
    /// Whether requests may exceed the fill rate. Default [`Burstable::Off`].
    pub burstable: Burstable,
    /// The priority in TiKV's queues, from 1 (lowest) to 16 (highest). Default 8.
    pub priority: u32,
    /// Requests whose [source](crate::RequestSource) ends with one of these words, such as `br`,
    /// are background work: they use no units, and TiKV throttles them when it is busy. Groups that
    /// never had a list use that of the group `default`.
    pub background: Vec<String>,
    /// PD's message, which preserves the settings that have no field above.
    wire: resource_manager::ResourceGroup,
}

/// The burst mode of a [`ResourceGroup`]: by how much it may exceed its fill rate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Burstable {
    /// No bursts.
    #[default]
    Off,
    /// Up to 10,000 additional request units per second. PD 8.5 lacks this mode, and treats it as
    /// [`Unlimited`](Self::Unlimited).
    Moderated,
    /// No limit: units are only counted.
    Unlimited,
}

/// Compares the public fields, so that a group equals what PD returns for it.
impl PartialEq for ResourceGroup {
    fn eq(&self, other: &Self) -> bool {
        let Self {
            name,
            fill_rate,
            burstable,
            priority,
            background,
            wire: _,
        } = self;
        *name == other.name
            && *fill_rate == other.fill_rate
            && *burstable == other.burstable
            && *priority == other.priority
            && *background == other.background
    }
}

impl ResourceGroup {
    /// Creates a group with `fill_rate` request units per second.
    pub fn new(name: impl Into<String>, fill_rate: u64) -> Self {
        ResourceGroup {
            name: name.into(),
            fill_rate,
            burstable: Burstable::Off,
            priority: DEFAULT_PRIORITY,
            background: Vec::new(),
            wire: resource_manager::ResourceGroup {
                mode: GroupMode::RuMode.into(),
                ..Default::default()
            },
        }
    }

    fn from_wire(wire: resource_manager::ResourceGroup) -> Self {
        let bucket = wire.r_u_settings.and_then(|settings| settings.r_u);
        let limits = bucket.and_then(|bucket| bucket.settings);
        let limits = limits.unwrap_or_default();
        let background = wire.background_settings.clone().unwrap_or_default();
        ResourceGroup {
            name: wire.name.clone(),
            fill_rate: limits.fill_rate,
            burstable: match limits.burst_limit {
                BURST_UNLIMITED => Burstable::Unlimited,
                BURST_MODERATED => Burstable::Moderated,
                _ => Burstable::Off,
            },
            priority: wire.priority,
            background: background.job_types,
            wire,
        }
    }

    /// The settings of the token bucket. Those from PD are kept unless the rate or the burst mode
    /// has changed, since the public fields can't express every burst limit.
    fn token_limits(&self) -> TokenLimitSettings {
        let before = ResourceGroup::from_wire(self.wire.clone());
        if before.fill_rate == self.fill_rate
            && before.burstable == self.burstable
            && let Some(limits) = self.wire.r_u_settings.and_then(|units| units.r_u?.settings)
        {
            return limits;
        }
        TokenLimitSettings {
            fill_rate: self.fill_rate,
            burst_limit: match self.burstable {
                Burstable::Off => self.fill_rate.try_into().unwrap_or(i64::MAX),
                Burstable::Moderated => BURST_MODERATED,
                Burstable::Unlimited => BURST_UNLIMITED,
            },
            ..Default::default()
        }
    }

    fn into_wire(self) -> resource_manager::ResourceGroup {
        let limits = self.token_limits();
        let mut wire = self.wire;
        wire.name = self.name;
        wire.priority = self.priority;
        // PD adds these tokens to the group's current tokens.
        wire.r_u_settings = Some(GroupRequestUnitSettings {
            r_u: Some(TokenBucket {
                settings: Some(limits),
                tokens: 0.0,
            }),
        });
        if wire.background_settings.is_some() || !self.background.is_empty() {
            wire.background_settings.get_or_insert_default().job_types = self.background;
        }
        wire
    }
}

impl Pd {
    /// Sends any request to PD's leader, and returns the response. The client fills in the header.
    ///
    /// PD keeps a [global configuration](tikv_proto::pdpb::StoreGlobalConfigRequest), and
    /// [metadata](tikv_proto::meta_storagepb) for the processes of a database. PD 8.5 accepts any
    /// metadata key, as in this example, but `master` only
    /// [a few prefixes](crate::error::Feature::MetadataKeys):
    ///
    /// ```
    /// # mod tikv { pub use tikv_core::wire as request; }
    /// use tikv::request::proto::meta_storagepb::{GetRequest, PutRequest};
    /// # use tikv_core::{RawClient, Result};
    ///
    /// /// Announces a node of a database. Returns how many there are.
    /// async fn announce(client: RawClient, address: &'static str) -> Result<usize> {
    ///     let pd = client.pd();
    ///     let key = format!("/shop/nodes/{address}").into();
    ///     pd.send(PutRequest { key, value: "up".into(), ..Default::default() }).await?;
    ///     // All keys from `/shop/nodes/` to the first one that begins otherwise.
    ///     let key = "/shop/nodes/".into();
    ///     let range_end = "/shop/nodes0".into();
    ///     let nodes = pd.send(GetRequest { key, range_end, ..Default::default() }).await?;
    ///     Ok(nodes.kvs.len())
    /// }
    /// ```
    ///
    /// Data keys in a message are in PD's format: with the keyspace prefix, and, except for raw
    /// keys without a keyspace, [encoded](crate::codec::encode).
    ///
    /// `QueryRegion` can crash PD, so the client builds its response from other requests: one for
    /// all `keys`, and then one for each of `prev_keys` and `ids`.
    ///
    /// # Errors
    ///
    /// [`Error::Pd`]: PD refused the request. [`Error::InvalidArgument`]: PD would read a name as
    /// the path of another entry, such as `a/../b`. [`Error::Unsupported`]: PD lacks the method,
    /// does not allow the metadata key, or would ignore `AllocID`'s count or the keyspace of a
    /// resource group that is changed. Others: PD did not respond in time. Some responses have
    /// errors of their own, for instance for each loaded item of the global configuration; these
    /// do not fail the call.
    ///
    /// If a response is lost, or PD's etcd fails briefly, the request is sent again, so PD may
    /// execute it twice.
    ///
    /// # Dropping the future
    ///
    /// The request may or may not be executed.
    pub async fn send<M: PdRequest>(&self, message: M) -> Result<M::Response> {
        let response = self.send_command(message.into()).await?;
        crate::pd::read::<M>(response)
    }

    /// Returns all keyspaces, sorted by id (client-go: `GetAllKeyspaces`).
    ///
    /// # Errors
    ///
    /// PD did not respond in time.
    ///
    /// # Dropping the future
    ///
    /// Harmless.
    pub async fn keyspaces(&self) -> Result<Vec<KeyspaceInfo>> {
        let run = counted!(self.handle, "keyspaces", LOCATE_MS, |call| {
            let all = self.handle.cluster.pd.keyspaces(call).await?;
            let known = all.into_iter().filter_map(KeyspaceInfo::from_wire);
            Ok(known.collect())
        });
        boxed(run).await
    }

    /// Returns the resource groups of the client's keyspace, sorted by name (client-go:
    /// `ListResourceGroups`). On PD 8.5, all keyspaces share the groups of the cluster.
    ///
    /// # Errors
    ///
    /// PD did not respond in time.
    ///
    /// # Dropping the future
    ///
    /// Harmless.
    pub async fn resource_groups(&self) -> Result<Vec<ResourceGroup>> {
        let run = counted!(self.handle, "resource_groups", LOCATE_MS, |call| {
            let groups = self.handle.cluster.pd.checked_resource_groups(call).await?;
            Ok(groups.into_iter().map(ResourceGroup::from_wire).collect())
        });
        boxed(run).await
    }

    /// Adds a resource group, or changes the one of that name (client-go: `AddResourceGroup`,
    /// `ModifyResourceGroup`). Clients that use it apply the change within five seconds.
    ///
    /// ```
    /// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
    /// # use tikv_core::ResourceGroup;
    /// client.pd().put_resource_group(ResourceGroup::new("batch", 500)).await?;
    /// let batch = client.with_resource_group("batch");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`] if the fill rate is 0, or the name is empty or one that PD 8.5
    /// would read as the path of another entry, such as `a/../b` or `a/`.
    /// [`Error::Unsupported`] in a keyspace, if PD has only the groups of the cluster: use a client
    /// without a keyspace. PD refused the settings, or did not respond in time.
    ///
    /// # Dropping the future
    ///
    /// The group may or may not have been changed.
    pub async fn put_resource_group(&self, group: ResourceGroup) -> Result<()> {
        let run = counted!(self.handle, "put_resource_group", LOCATE_MS, |call| {
            if group.name.is_empty() {
                return Err(Error::invalid_argument("a resource group must have a name"));
            }
            // PD treats 0 as the default fill rate.
            if group.fill_rate == 0 {
                return Err(Error::invalid_argument(
                    "the fill rate of a resource group must be at least 1",
                ));
            }
            let pd = &self.handle.cluster.pd;
            pd.put_resource_group(call, group.into_wire()).await
        });
        boxed(run).await
    }

    /// Deletes a resource group, if there is one of that name (client-go: `DeleteResourceGroup`).
    /// Clients that use it continue, each at the group's last rate; new clients fail.
    ///
    /// # Errors
    ///
    /// The name is `default`, or PD did not respond in time. [`Error::Unsupported`], and
    /// [`Error::InvalidArgument`] for a path, as for
    /// [`put_resource_group`](Self::put_resource_group).
    ///
    /// # Dropping the future
    ///
    /// The group may or may not have been deleted.
    pub async fn delete_resource_group(&self, name: &str) -> Result<()> {
        let run = counted!(self.handle, "delete_resource_group", LOCATE_MS, |call| {
            let pd = &self.handle.cluster.pd;
            pd.delete_resource_group(call, name).await
        });
        boxed(run).await
    }

    fn send_command(&self, command: Command) -> BoxFuture<'_, Result<Response>> {
        boxed(counted!(self.handle, command.label(), LOCATE_MS, |call| {
            if command.is_streamed() {
                let label = command.label();
                return Err(Error::invalid_argument(format!(
                    "{label} has many responses; use one of the `watch_` methods of `Pd`"
                )));
            }
            let pd = &self.handle.cluster.pd;
            pd.send_checked(call, command).await
        }))
    }
}

impl fmt::Debug for Pd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pd").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changing_a_resource_group_preserves_its_other_settings() {
        let mut new = ResourceGroup::new("batch", 100);
        new.background.push("br".into());
        let mut wire = new.into_wire();
        assert_eq!((wire.mode(), wire.priority), (GroupMode::RuMode, 8));
        let bucket = wire.r_u_settings.as_mut().unwrap().r_u.as_mut().unwrap();
        bucket.settings.as_mut().unwrap().burst_limit = 50_000;
        wire.runaway_settings = Some(Default::default());
        for burstable in [Burstable::Off, Burstable::Moderated, Burstable::Unlimited] {
            let mut group = ResourceGroup::from_wire(wire.clone());
            assert_eq!((group.fill_rate, group.burstable), (100, Burstable::Off));
            assert_eq!(group.clone().into_wire(), wire);
            group.priority = 16;
            group.burstable = burstable;
            let changed = group.into_wire();
            assert_eq!(changed.priority, 16);
            assert_eq!(changed.runaway_settings, wire.runaway_settings);
            assert_eq!(ResourceGroup::from_wire(changed).burstable, burstable);
        }
    }
}
