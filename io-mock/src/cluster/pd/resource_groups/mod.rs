//! Resource groups: named budgets of request units. [`token_buckets`](self::token_buckets)
//! allocates the units. On `master` each keyspace has its own groups. A release ignores the
//! keyspace of a request, and uses the groups of the null keyspace.

mod token_buckets;

use std::collections::BTreeMap;

use tikv_proto::resource_manager::{
    DeleteResourceGroupRequest, DeleteResourceGroupResponse, GetResourceGroupRequest,
    GetResourceGroupResponse, GroupMode, GroupRequestUnitSettings, KeyspaceIdValue,
    ListResourceGroupsRequest, ListResourceGroupsResponse, PutResourceGroupRequest,
    PutResourceGroupResponse, ResourceGroup, TokenBucket, TokenBucketsRequest,
    TokenBucketsResponse, TokenLimitSettings, keyspace_id_value,
};

use self::token_buckets::Bucket;
use super::Pd;
use super::gc::NULL_KEYSPACE;
use crate::cluster::error::{GrpcCode, GrpcError};
use crate::cluster::version::Feature;

/// The group of requests without one.
const DEFAULT: &str = "default";
const NAME_LEN_MAX: usize = 32;
const PRIORITY_MAX: u32 = 16;
const PRIORITY_MEDIUM: u32 = 8;
const DONE: &str = "Success!";

/// The groups of a keyspace with their token buckets, by name.
type Groups = BTreeMap<String, (ResourceGroup, Bucket)>;

/// The groups of all keyspaces that have any.
#[derive(Clone, Debug)]
pub(super) struct ResourceGroups {
    by_keyspace: BTreeMap<u32, Groups>,
}

impl Default for ResourceGroups {
    fn default() -> Self {
        ResourceGroups {
            by_keyspace: [(NULL_KEYSPACE, Self::initial())].into(),
        }
    }
}

impl ResourceGroups {
    fn of(&mut self, keyspace: u32) -> Result<&mut Groups, GrpcError> {
        let groups = self.by_keyspace.get_mut(&keyspace);
        groups.ok_or_else(|| failed(format!("the keyspace does not exist with id {keyspace}")))
    }

    /// The groups of a keyspace, which gets the default group if it has none.
    fn of_or_new(&mut self, keyspace: u32) -> &mut Groups {
        let groups = self.by_keyspace.entry(keyspace);
        groups.or_insert_with(Self::initial)
    }

    /// The groups of a keyspace, to look for the one with this name.
    fn with(&mut self, keyspace: u32, name: &str) -> Result<&mut Groups, GrpcError> {
        match name == DEFAULT {
            true => Ok(self.of_or_new(keyspace)),
            false => self.of(keyspace),
        }
    }

    /// What every keyspace has.
    fn initial() -> Groups {
        let settings = TokenLimitSettings {
            fill_rate: i32::MAX as u64,
            burst_limit: -1,
            ..TokenLimitSettings::default()
        };
        let group = ResourceGroup {
            name: DEFAULT.to_owned(),
            mode: GroupMode::RuMode.into(),
            r_u_settings: Some(GroupRequestUnitSettings {
                r_u: Some(TokenBucket {
                    settings: Some(settings),
                    tokens: 0.0,
                }),
            }),
            priority: PRIORITY_MEDIUM,
            ..ResourceGroup::default()
        };
        [(DEFAULT.to_owned(), (group, Bucket::new(settings, 0.0)))].into()
    }
}

/// The id of a keyspace in a request.
fn id_of(keyspace: Option<&KeyspaceIdValue>) -> u32 {
    match keyspace.map(|keyspace| &keyspace.keyspace) {
        None => NULL_KEYSPACE,
        Some(Some(keyspace_id_value::Keyspace::Value(id))) => *id,
        Some(Some(keyspace_id_value::Keyspace::KeyspaceIdentity(_)) | None) => 0,
    }
}

/// The limits of a group's token bucket, and the units that are added.
fn units(group: &ResourceGroup) -> (TokenLimitSettings, f64) {
    let units = group.r_u_settings.as_ref();
    let bucket = units.and_then(|settings| settings.r_u.as_ref());
    bucket.map_or_else(Default::default, |bucket| {
        (bucket.settings.unwrap_or_default(), bucket.tokens)
    })
}

fn failed(message: String) -> GrpcError {
    GrpcError::new(GrpcCode::Unknown, message)
}

fn missing(name: &str) -> GrpcError {
    failed(format!("the {name} resource group does not exist"))
}

fn check_priority(group: &ResourceGroup) -> Result<(), GrpcError> {
    match group.priority > PRIORITY_MAX {
        true => Err(failed(
            "invalid resource group priority, the value should be in [0,16]".to_owned(),
        )),
        false => Ok(()),
    }
}

impl Pd {
    /// The keyspace whose groups a member uses for a request.
    fn group_scope(&self, member: usize, keyspace: Option<&KeyspaceIdValue>) -> u32 {
        id_of(keyspace.filter(|_| self.member_has(member, Feature::KeyspaceResourceGroups)))
    }

    /// The field of a member's response that names the keyspace of a group.
    fn scope_field(&self, member: usize, keyspace: u32) -> Option<KeyspaceIdValue> {
        let keyspace = Some(keyspace_id_value::Keyspace::Value(keyspace));
        self.member_has(member, Feature::KeyspaceResourceGroups)
            .then_some(KeyspaceIdValue { keyspace })
    }

    /// All resource groups of a keyspace.
    pub fn list_resource_groups(
        &mut self,
        member: usize,
        request: ListResourceGroupsRequest,
    ) -> Result<ListResourceGroupsResponse, GrpcError> {
        self.check_leader(member)?;
        let keyspace = self.group_scope(member, request.keyspace_id.as_ref());
        let keyspace_id = self.scope_field(member, keyspace);
        let groups = self.resources.of_or_new(keyspace).values();
        Ok(ListResourceGroupsResponse {
            groups: groups
                .map(|(group, _)| ResourceGroup {
                    keyspace_id,
                    ..group.clone()
                })
                .collect(),
            ..ListResourceGroupsResponse::default()
        })
    }

    /// A resource group by its name.
    pub fn get_resource_group(
        &mut self,
        member: usize,
        request: GetResourceGroupRequest,
    ) -> Result<GetResourceGroupResponse, GrpcError> {
        self.check_leader(member)?;
        let name = &request.resource_group_name;
        let keyspace = self.group_scope(member, request.keyspace_id.as_ref());
        let keyspace_id = self.scope_field(member, keyspace);
        let groups = self.resources.with(keyspace, name)?;
        let (group, _) = groups.get(name).ok_or_else(|| missing(name))?;
        Ok(GetResourceGroupResponse {
            group: Some(Box::new(ResourceGroup {
                keyspace_id,
                ..group.clone()
            })),
            ..GetResourceGroupResponse::default()
        })
    }

    /// Adds or replaces a resource group.
    pub fn add_resource_group(
        &mut self,
        member: usize,
        request: PutResourceGroupRequest,
    ) -> Result<PutResourceGroupResponse, GrpcError> {
        self.check_leader(member)?;
        let group = *request.group.unwrap_or_default();
        if group.name.is_empty() || group.name.len() > NAME_LEN_MAX {
            return Err(failed(
                "the group name is invalid, its length should be in [1,32]".to_owned(),
            ));
        }
        check_priority(&group)?;
        if group.mode() == GroupMode::Unknown {
            return Err(failed("the resource group mode is unknown".to_owned()));
        }
        let (settings, given) = units(&group);
        let bucket = Bucket::new(settings, given);
        let keyspace = self.group_scope(member, group.keyspace_id.as_ref());
        let groups = self.resources.of_or_new(keyspace);
        groups.insert(group.name.clone(), (group, bucket));
        Ok(done())
    }

    /// Changes a resource group. Its token bucket keeps its units.
    pub fn modify_resource_group(
        &mut self,
        member: usize,
        request: PutResourceGroupRequest,
    ) -> Result<PutResourceGroupResponse, GrpcError> {
        self.check_leader(member)?;
        let group = *request.group.unwrap_or_default();
        let keyspace = self.group_scope(member, group.keyspace_id.as_ref());
        let groups = self.resources.with(keyspace, &group.name)?;
        let Some((known, bucket)) = groups.get_mut(&group.name) else {
            return Err(missing(&group.name));
        };
        check_priority(&group)?;
        if group.r_u_settings.is_some() {
            let (settings, more) = units(&group);
            bucket.change(settings, more);
        }
        let mode = known.mode;
        *known = group;
        known.mode = mode;
        Ok(done())
    }

    /// Deletes a resource group.
    pub fn delete_resource_group(
        &mut self,
        member: usize,
        request: DeleteResourceGroupRequest,
    ) -> Result<DeleteResourceGroupResponse, GrpcError> {
        self.check_leader(member)?;
        let name = &request.resource_group_name;
        let keyspace = self.group_scope(member, request.keyspace_id.as_ref());
        let is_strict = self.member_has(member, Feature::StrictGroupDeletion);
        let groups = self.resources.of(keyspace)?;
        if name == DEFAULT {
            return Err(failed("cannot delete reserved group".to_owned()));
        }
        if groups.remove(name).is_none() && is_strict {
            return Err(missing(name));
        }
        Ok(DeleteResourceGroupResponse {
            body: DONE.to_owned(),
            ..DeleteResourceGroupResponse::default()
        })
    }

    /// Allocates request units. Unknown groups and background requests get no entry.
    pub fn acquire_token_buckets(
        &mut self,
        now_ms: u64,
        member: usize,
        request: TokenBucketsRequest,
    ) -> Result<TokenBucketsResponse, GrpcError> {
        self.check_leader(member)?;
        let period_ms = request.target_request_period_ms;
        let client = request.client_unique_id;
        let mut responses = Vec::new();
        for mut wish in request
            .requests
            .into_iter()
            .filter(|wish| !wish.is_background)
        {
            if !self.member_has(member, Feature::KeyspaceResourceGroups) {
                wish.keyspace_id = None;
            }
            let name = &wish.resource_group_name;
            let groups = self.resources.with(id_of(wish.keyspace_id.as_ref()), name);
            if let Some((_, bucket)) = groups.ok().and_then(|groups| groups.get_mut(name)) {
                responses.push(bucket.answer(now_ms, client, period_ms, wish));
            }
        }
        Ok(TokenBucketsResponse {
            error: None,
            responses,
        })
    }
}

fn done() -> PutResourceGroupResponse {
    PutResourceGroupResponse {
        body: DONE.to_owned(),
        ..PutResourceGroupResponse::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::pd::test_util::pd;

    fn put(name: &str, priority: u32) -> PutResourceGroupRequest {
        PutResourceGroupRequest {
            group: Some(Box::new(ResourceGroup {
                name: name.to_owned(),
                mode: GroupMode::RuMode.into(),
                priority,
                ..ResourceGroup::default()
            })),
        }
    }

    #[test]
    fn default_resource_group_cannot_be_deleted() {
        let mut pd = pd();
        assert_eq!(
            pd.add_resource_group(0, put("batch", 1)).unwrap().body,
            DONE
        );
        assert_eq!(
            pd.modify_resource_group(0, put("batch", 16)).unwrap().body,
            DONE
        );
        let list = pd
            .list_resource_groups(0, Default::default())
            .unwrap()
            .groups;
        let told: Vec<_> = list.iter().map(|g| (&*g.name, g.priority)).collect();
        assert_eq!(told, [("batch", 16), ("default", 8)]);
        let delete = |pd: &mut Pd, name: &str| {
            let request = DeleteResourceGroupRequest {
                resource_group_name: name.to_owned(),
                ..Default::default()
            };
            pd.delete_resource_group(0, request)
        };
        assert_eq!(delete(&mut pd, "batch").unwrap().body, DONE);
        assert!(delete(&mut pd, "default").is_err());
        let request = GetResourceGroupRequest {
            resource_group_name: "batch".to_owned(),
            ..Default::default()
        };
        let missing = pd.get_resource_group(0, request).unwrap_err();
        assert_eq!(missing.message, "the batch resource group does not exist");
    }

    #[test]
    fn each_keyspace_has_its_own_groups() {
        let mut pd = pd();
        let keyspace = |id| {
            Some(KeyspaceIdValue {
                keyspace: Some(keyspace_id_value::Keyspace::Value(id)),
            })
        };
        let put = |id| {
            let mut put = put("batch", 1);
            put.group.get_or_insert_default().keyspace_id = keyspace(id);
            put
        };
        let names = |pd: &mut Pd, id| {
            let request = ListResourceGroupsRequest {
                keyspace_id: keyspace(id),
                ..Default::default()
            };
            let groups = pd.list_resource_groups(0, request).unwrap().groups;
            groups
                .into_iter()
                .map(|group| group.name)
                .collect::<Vec<_>>()
        };
        let error = pd.modify_resource_group(0, put(1)).unwrap_err();
        assert_eq!(error.message, "the keyspace does not exist with id 1");
        pd.add_resource_group(0, put(1)).unwrap();
        assert_eq!(names(&mut pd, 1), ["batch", "default"]);
        assert_eq!(names(&mut pd, 2), ["default"]);
        assert_eq!(names(&mut pd, NULL_KEYSPACE), ["default"]);
    }

    #[test]
    fn a_group_has_a_short_name_and_a_priority_in_bounds() {
        let mut pd = pd();
        for (name, priority) in [("", 1), (&*"n".repeat(33), 1), ("n", 17)] {
            assert!(
                pd.add_resource_group(0, put(name, priority)).is_err(),
                "{name}"
            );
        }
        assert!(pd.modify_resource_group(0, put("unknown", 1)).is_err());
        assert!(pd.add_resource_group(1, put("n", 1)).is_err(), "a follower");
    }
}
