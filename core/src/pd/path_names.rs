//! Names from which PD builds the path of a key in its etcd.
//!
//! PD 8.5 cleans such a path. So `a//b` is the same entry as `a/b`, and `..` leads to the entries
//! of others, such as the GC safe point. Later versions keep the names of barriers and resource
//! groups as they are.

use tikv_proto::pdpb::GlobalConfigItem;

use crate::base::{Error, Result};
use crate::wire::Command;

/// Whether PD 8.5 stores a name unchanged.
pub(super) fn is_clean_path(name: &str) -> bool {
    name.split('/').all(|part| !["", ".", ".."].contains(&part))
}

/// Refuses the name of a keyspace that PD would read as that of another.
pub(super) fn check_keyspace_name(name: &str) -> Result<()> {
    if name.is_empty() || is_clean_path(name) {
        Ok(())
    } else {
        Err(read_as_path("keyspace", name))
    }
}

/// Refuses a request with a name that every version of PD would misread.
pub(super) fn check_names(command: &Command) -> Result<()> {
    // These names are meant as paths, but below the path of the request.
    let leaves_path = |name: &&String| name.split('/').any(|part| part == "..");
    fn name_of(item: &GlobalConfigItem) -> &String {
        &item.name
    }
    let item = match command {
        Command::LoadKeyspace(request) => return check_keyspace_name(&request.name),
        // PD would crash when it reads the name.
        Command::AddResourceGroup(request) | Command::ModifyResourceGroup(request)
            if request.group.is_none() =>
        {
            return Err(Error::invalid_argument("the request has no resource group"));
        }
        Command::LoadGlobalConfig(request) => request.names.iter().find(leaves_path),
        Command::StoreGlobalConfig(request) => {
            request.changes.iter().map(name_of).find(leaves_path)
        }
        _ => None,
    };
    item.map_or(Ok(()), |name| Err(read_as_path("configuration item", name)))
}

/// The error for a request with a name that PD 8.5 would misread, if it has one.
pub(super) fn refusal_for_8_5(command: &Command) -> Option<Error> {
    let (kind, name) = match command {
        Command::AddResourceGroup(request) | Command::ModifyResourceGroup(request) => (
            "resource group",
            request.group.as_ref()?.name.as_str().into(),
        ),
        Command::DeleteResourceGroup(request) => (
            "resource group",
            request.resource_group_name.as_str().into(),
        ),
        Command::UpdateServiceGcSafePoint(request) => {
            ("service", String::from_utf8_lossy(&request.service_id))
        }
        _ => return None,
    };
    (!name.is_empty() && !is_clean_path(&name)).then(|| read_as_path(kind, &name))
}

fn read_as_path(kind: &str, name: &str) -> Error {
    Error::invalid_argument(format!(
        "PD would read the {kind} name {name:?} as the path of another entry; use a name without \
         empty parts, `.` or `..` between slashes"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_without_its_resource_group_is_refused() {
        for command in [Command::AddResourceGroup, Command::ModifyResourceGroup] {
            assert!(check_names(&command(Default::default())).is_err());
        }
    }

    #[test]
    fn a_name_is_clean_if_pd_stores_it_unchanged() {
        for name in ["a", "a/b", "a.b/..c", "backup at 7", "..@1", "a/@1"] {
            assert!(is_clean_path(name), "{name}");
        }
        for name in ["..", ".", "a//b", "/a", "gc_worker/", "a/../b", "./a"] {
            assert!(!is_clean_path(name), "{name}");
        }
    }
}
