//! Looks up the keyspace of a client, and lists all. (client-go: `GetKeyspaceMeta`,
//! `GetKeyspaceID`)

use std::sync::Arc;

use tikv_proto::keyspacepb::{
    GetAllKeyspacesRequest, KeyspaceMeta, KeyspaceState, LoadKeyspaceRequest,
    get_all_keyspaces_request, keyspace_meta,
};

use super::path_names::check_keyspace_name;
use super::{KeyspaceFound, PdClient, is_final};
use crate::base::error::IN_STATE;
use crate::base::error::server_text::ServerText;
use crate::base::keyspace::ID_MAX;
use crate::base::{BackoffKind, Error, Keyspace, Result};
use crate::call::Call;

/// The most keyspaces per request. PD reads them in one etcd transaction, which takes 128 keys at
/// most.
const PAGE_SIZE: u32 = 100;
/// The name of the keyspace with the id 0.
const DEFAULT_KEYSPACE: &str = "DEFAULT";

/// One page of the list of keyspaces.
struct KeyspacePage {
    keyspaces: Vec<KeyspaceMeta>,
    /// The id at which the next page starts, if there may be one.
    next: Option<u32>,
}

impl PdClient {
    /// Loads the keyspace of the client, whose prefix all later region lookups use. Waits if PD has
    /// not enabled a new keyspace yet. By name, PD finds a keyspace only once its regions have been
    /// split.
    ///
    /// # Errors
    ///
    /// [`Error::KeyspaceNotFound`]; or the keyspace can't be used, or PD did not respond.
    pub(crate) async fn enter_keyspace(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        keyspace: &Keyspace,
    ) -> Result<KeyspaceFound> {
        loop {
            let Some(meta) = self.load_keyspace(call, keyspace).await? else {
                let name = keyspace.to_string().into();
                return Err(Error::KeyspaceNotFound { name });
            };
            self.gc_settings.on_keyspace_loaded(&meta);
            if let Some(found) = check_usable(meta)? {
                // This is the only writer.
                let _ = self.keyspace.set(found.clone());
                return Ok(found);
            }
            let why = "is disabled, or is still being created";
            let cause = unusable_keyspace(&keyspace.to_string(), why);
            call.back_off(BackoffKind::PdRpc, cause).await?;
        }
    }

    /// Loads the client's keyspace again. Updates the GC settings. If the keyspace can't be used,
    /// returns the error for the client's calls.
    pub(super) async fn keyspace_refusal(
        self: &Arc<Self>,
        call: &mut Call<'_>,
    ) -> Result<Option<Error>> {
        let Some(KeyspaceFound { id, name }) = self.keyspace.get() else {
            return Ok(None);
        };
        let Some(meta) = self.load_keyspace(call, &Keyspace::Id(*id)).await? else {
            let name = name.as_str().into();
            return Ok(Some(Error::KeyspaceNotFound { name }));
        };
        self.gc_settings.on_keyspace_loaded(&meta);
        Ok((meta.state() != KeyspaceState::Enabled).then(|| state_error(name, meta.state())))
    }

    async fn load_keyspace(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        keyspace: &Keyspace,
    ) -> Result<Option<KeyspaceMeta>> {
        let name = match keyspace {
            Keyspace::Name(name) => name,
            // Not every PD serves `LoadKeyspaceByID`.
            Keyspace::Id(id) => {
                let page = self.list_keyspaces(call, *id, 1).await?;
                let mut listed = page.keyspaces.into_iter();
                return Ok(listed.find(|meta| keyspace_id(meta) == Some(*id)));
            }
        };
        check_keyspace_name(name)?;
        let request = LoadKeyspaceRequest {
            name: name.to_string(),
            ..Default::default()
        };
        let is_permanent =
            |error: &Error| is_final(error) || ServerText::KeyspaceMissing.is_in_error(error);
        match self.request_until(call, request, is_permanent).await {
            Ok(reply) => Ok(reply.keyspace),
            Err(error) if ServerText::KeyspaceMissing.is_in_error(&error) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// All keyspaces, in the order of their ids.
    pub(crate) async fn keyspaces(
        self: &Arc<Self>,
        call: &mut Call<'_>,
    ) -> Result<Vec<KeyspaceMeta>> {
        let mut all = Vec::new();
        let mut next = Some(0);
        while let Some(start) = next {
            let page = self.list_keyspaces(call, start, PAGE_SIZE).await?;
            all.extend(page.keyspaces);
            next = page.next;
        }
        Ok(all)
    }

    /// One page of keyspaces from the id `start` on.
    async fn list_keyspaces(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        start: u32,
        limit: u32,
    ) -> Result<KeyspacePage> {
        let request = GetAllKeyspacesRequest {
            start_keyspace: Some(get_all_keyspaces_request::StartKeyspace::StartId(start)),
            limit,
            ..Default::default()
        };
        let keyspaces = self.request(call, request).await?.keyspaces;
        let is_full = keyspaces.len() >= limit as usize;
        let next = match keyspaces.last().and_then(keyspace_id) {
            Some(last) if is_full && (start..ID_MAX).contains(&last) => Some(last + 1),
            _ => None,
        };
        Ok(KeyspacePage { keyspaces, next })
    }
}

/// The id of a keyspace, `None` if it belongs to a namespace.
pub(crate) fn keyspace_id(meta: &KeyspaceMeta) -> Option<u32> {
    match meta.keyspace {
        Some(keyspace_meta::Keyspace::Id(id)) => Some(id),
        // Released versions of PD leave the id 0 off the wire.
        None if meta.name == DEFAULT_KEYSPACE => Some(0),
        // Keys of API v3 have other prefixes.
        Some(keyspace_meta::Keyspace::KeyspaceIdentity(_)) | None => None,
    }
}

/// Checks that a keyspace can be used. Returns `None` if it is being created.
fn check_usable(meta: KeyspaceMeta) -> Result<Option<KeyspaceFound>> {
    let id = keyspace_id(&meta).filter(|id| *id <= ID_MAX);
    let state = meta.state();
    let name = meta.name;
    let id = match (id, meta.keyspace) {
        (Some(id), _) => id,
        (None, Some(keyspace_meta::Keyspace::KeyspaceIdentity(_))) => {
            let what = "belongs to a namespace (API v3), which this client does not support";
            return Err(unusable_keyspace(&name, what));
        }
        (None, _) => return Err(unusable_keyspace(&name, "has no valid id")),
    };
    match state {
        KeyspaceState::Enabled => Ok(Some(KeyspaceFound { id, name })),
        // PD enables a new keyspace once its regions have been split.
        KeyspaceState::Disabled if meta.state_changed_at == meta.created_at => Ok(None),
        KeyspaceState::Disabled | KeyspaceState::Archived | KeyspaceState::Tombstone => {
            Err(state_error(&name, state))
        }
    }
}

fn state_error(name: &str, state: KeyspaceState) -> Error {
    let why = format!("{IN_STATE}{}", state.as_str_name());
    unusable_keyspace(name, &why)
}

fn unusable_keyspace(name: &str, why: &str) -> Error {
    Error::pd("LoadKeyspace", format!("keyspace {name} {why}"))
}

#[cfg(test)]
mod tests {
    use tikv_proto::apipb::KeyspaceIdentity;

    use super::*;

    /// (client-go: `TestGetKeyspaceIDRejectsV3Identity`, `TestNewCodecV2RejectsKeyspaceIdentity`,
    /// `TestNewCodecV2RejectsNilMeta`)
    #[test]
    fn a_keyspace_must_have_an_id_and_be_enabled() {
        use KeyspaceState::{Archived, Disabled, Enabled, Tombstone};
        use keyspace_meta::Keyspace::{Id, KeyspaceIdentity as Identity};
        let in_namespace = Identity(KeyspaceIdentity {
            namespace_id: 1,
            keyspace_id: 2,
        });
        for (keyspace, state, changed_at, expected) in [
            (Some(Id(0)), Enabled, 1, Ok(Some(0))),
            (Some(Id(ID_MAX)), Enabled, 9, Ok(Some(ID_MAX))),
            (Some(Id(7)), Disabled, 1, Ok(None)),
            (Some(Id(7)), Disabled, 9, Err("DISABLED")),
            (Some(Id(7)), Archived, 9, Err("ARCHIVED")),
            (Some(Id(7)), Tombstone, 9, Err("TOMBSTONE")),
            (Some(Id(ID_MAX + 1)), Enabled, 1, Err("no valid id")),
            (None, Enabled, 1, Err("no valid id")),
            (Some(in_namespace), Enabled, 1, Err("API v3")),
        ] {
            let what = format!("{keyspace:?} {state:?} {changed_at}");
            let judged = check_usable(KeyspaceMeta {
                keyspace,
                name: "shop".into(),
                state: state.into(),
                created_at: 1,
                state_changed_at: changed_at,
                ..Default::default()
            });
            match (judged, expected) {
                (Ok(found), Ok(id)) => assert_eq!(found.map(|found| found.id), id, "{what}"),
                (Err(error), Err(reason)) => {
                    assert!(error.to_string().contains(reason), "{what}: {error}");
                }
                (judged, _) => panic!("{what}: {judged:?}"),
            }
        }
        // An empty description does not stand for keyspace 0.
        assert!(check_usable(KeyspaceMeta::default()).is_err());
    }
}
