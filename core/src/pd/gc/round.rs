//! Decides whether a client may run a round of garbage collection, and which keyspaces the round
//! leaves out.
//!
//! Only next-generation stores collect a keyspace by its own safe point. Others apply the cluster's
//! to all keys, so a round that left out the locks of such a keyspace could lose committed writes.

use tikv_proto::keyspacepb::{KeyspaceMeta, KeyspaceState};

use crate::base::{Error, Feature, Result};
use crate::pd::keyspace_id;
use crate::wire::support::unsupported;

/// Checks a round in a keyspace. PD itself refuses one in a keyspace that shares the cluster's
/// state.
pub(super) fn check_in_keyspace(
    name: &str,
    may_have_own_gc: bool,
    is_next_gen: bool,
) -> Result<()> {
    if may_have_own_gc && !is_next_gen {
        Err(refusal(name))
    } else {
        Ok(())
    }
}

/// The ids of the keyspaces that a round of the cluster leaves out. `separate` are those with their
/// own state.
pub(super) fn excluded_keyspaces(separate: &[KeyspaceMeta], is_next_gen: bool) -> Result<Vec<u32>> {
    if is_next_gen {
        return Ok(separate.iter().filter_map(keyspace_id).collect());
    }
    // An archived keyspace can never be enabled again.
    let usable = [KeyspaceState::Enabled, KeyspaceState::Disabled];
    match separate.iter().find(|meta| usable.contains(&meta.state())) {
        Some(meta) => Err(refusal(&meta.name)),
        None => Ok(Vec::new()),
    }
}

fn refusal(keyspace: &str) -> Error {
    let server = format!("TiKV, for keyspace {keyspace},");
    unsupported(Feature::KeyspaceGc, server, None)
}

#[cfg(test)]
mod tests {
    use tikv_proto::keyspacepb::keyspace_meta::Keyspace;

    use super::*;

    #[test]
    fn only_a_next_gen_cluster_leaves_out_keyspaces() {
        use KeyspaceState::{Archived, Disabled, Enabled, Tombstone};
        for (states, is_next_gen, expected) in [
            (&[][..], false, Some(vec![])),
            (&[Enabled], false, None),
            (&[Archived, Disabled], false, None),
            (&[Archived, Tombstone], false, Some(vec![])),
            (&[Enabled, Archived], true, Some(vec![1, 2])),
        ] {
            let meta = |(state, id): (&KeyspaceState, u32)| KeyspaceMeta {
                keyspace: Some(Keyspace::Id(id)),
                state: (*state).into(),
                ..Default::default()
            };
            let separate: Vec<_> = states.iter().zip(1..).map(meta).collect();
            assert_eq!(
                excluded_keyspaces(&separate, is_next_gen).ok(),
                expected,
                "{states:?}"
            );
        }
    }
}
