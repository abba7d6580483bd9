//! Requests that TiKV executes without a check, although they crash it or destroy the data of
//! others.
//!
//! TiKV checks the API version of reads, writes, pessimistic locks and range deletions. It does not
//! check that of `UnsafeDestroyRange` and of flashbacks, so the client does. Nor does it check the
//! requests that list and resolve locks; those are left alone, since GC needs them for all
//! keyspaces and they remove no committed data. The table in `wire::command::properties` lists the
//! hazards of each request.

use super::destination::Destination;
use super::ranges::ranges_in;
use crate::base::{Error, KeyRange, Result, TransportError};
use crate::dispatch::StoreRequirement;
use crate::driver::Endpoint;
use crate::routing::{Engine, Label, StoreMeta};
use crate::wire::Command;
use crate::wire::command::Hazard;

/// Refuses a message whose content alone would crash TiKV.
pub(super) fn check_content(command: &Command, has_keyspace: bool) -> Result<()> {
    // The prefix of a keyspace makes both bounds non-empty.
    let applies = |hazard| command.has(hazard) && !(has_keyspace && hazard == Hazard::EmptyBound);
    let Some((_, problem)) = PROBLEMS.iter().find(|(hazard, _)| applies(*hazard)) else {
        return Ok(());
    };
    let message = format!("{} would crash TiKV: it {problem}", command.label());
    Err(Error::invalid_argument(message))
}

/// The hazards in the content of a message, each with its description in an error.
const PROBLEMS: [(Hazard, &str); 5] = [
    (
        Hazard::EmptyBound,
        "has an empty bound; set both `start_key` and `end_key`",
    ),
    (
        Hazard::NoWrite,
        "has a pessimistic lock or a rollback as a mutation; set its `op` to a write or to `Lock`",
    ),
    (
        Hazard::NoLock,
        "has a mutation that is not a lock; set its `op` to `PessimisticLock`",
    ),
    (
        Hazard::NoTransaction,
        "has keys but no transaction; set `start_version`",
    ),
    // TiKV's handlers of the other types, for statistics and checksums, panic in a stream.
    (
        Hazard::NoPlan,
        "has no plan of the type DAG; set `tp` to 103, or send a `coprocessor::Request`",
    ),
];

/// The label of a store that serves `BatchCoprocessor` although it is not TiFlash, as the stores of
/// `tikv-mock` do with a plugin.
const SERVES_BATCH_COPROCESSOR: (&str, &str) = ("batch-coprocessor", "true");

/// Refuses a message that only TiFlash serves, if the store is TiKV. Its handlers for these are
/// `unimplemented!()`.
pub(super) fn check_engine(command: &Command, store: &Endpoint, meta: &StoreMeta) -> Result<()> {
    let serves_batches = |it: &Label| (&*it.key, &*it.value) == SERVES_BATCH_COPROCESSOR;
    let is_served =
        matches!(command, Command::BatchCoprocessor(_)) && meta.labels.iter().any(serves_batches);
    if command.has(Hazard::NeedsTiflash) && !is_served && meta.engine == Engine::Tikv {
        // As for any server that does not have the method.
        let message = format!(
            "{} would crash TiKV, which this store runs; send it to a store with the label `engine=tiflash`",
            command.label()
        );
        let error = TransportError::Address {
            address: store.address().clone(),
            message: message.into(),
        };
        return Err(error.at(store.store_id()));
    }
    Ok(())
}

/// The property that the store must have for this request to be harmless.
pub(super) fn requirement_of(
    command: &Command,
    to: &Destination,
    has_keyspace: bool,
) -> Option<StoreRequirement> {
    if command.has(Hazard::NeedsTtl) {
        return Some(StoreRequirement::Ttl);
    }
    if !command.has(Hazard::NeedsApiVersion) {
        return None;
    }
    let is_tidb_data = match to {
        Destination::Ranges(ranges) => ranges.iter().all(is_tidb_range),
        _ => ranges_in(command).iter().all(is_tidb_range),
    };
    (has_keyspace || !is_tidb_data).then_some(StoreRequirement::ApiVersion)
}

/// Whether a range has only keys of TiDB, which needs no keyspace for them with API v2.
fn is_tidb_range(range: &KeyRange) -> bool {
    let is_within = |prefix| range.intersect(&KeyRange::prefix(prefix)) == *range;
    is_within("m") || is_within("t")
}

#[cfg(test)]
mod tests {
    use tikv_proto::kvrpcpb::{self, Mutation, Op};

    use super::*;

    fn destroy(start: &'static str, end: &'static str) -> Command {
        Command::from(kvrpcpb::UnsafeDestroyRangeRequest {
            start_key: start.into(),
            end_key: end.into(),
            ..Default::default()
        })
    }

    #[test]
    fn only_the_ranges_of_tidb_are_destroyed_without_a_check() {
        for (start, end, need) in [
            ("t1", "t2", None),
            ("t", "u", None),
            ("m", "n", None),
            ("m", "u", Some(StoreRequirement::ApiVersion)),
            ("t", "u0", Some(StoreRequirement::ApiVersion)),
            ("t", "", Some(StoreRequirement::ApiVersion)),
            ("a", "b", Some(StoreRequirement::ApiVersion)),
        ] {
            let found = requirement_of(&destroy(start, end), &Destination::Store(1), false);
            assert_eq!(found, need, "{start}..{end}");
            let in_keyspace = requirement_of(&destroy(start, end), &Destination::Store(1), true);
            assert_eq!(
                in_keyspace,
                Some(StoreRequirement::ApiVersion),
                "{start}..{end}"
            );
        }
    }

    #[test]
    fn messages_that_crash_tikv_are_refused() {
        let mutations = |op: Op| {
            let op = op.into();
            vec![Mutation {
                op,
                ..Default::default()
            }]
        };
        let prewrite = |op| {
            Command::from(kvrpcpb::PrewriteRequest {
                mutations: mutations(op),
                ..Default::default()
            })
        };
        let lock = |op| {
            Command::from(kvrpcpb::PessimisticLockRequest {
                mutations: mutations(op),
                ..Default::default()
            })
        };
        let resolve = |start_version| {
            Command::from(kvrpcpb::ResolveLockRequest {
                start_version,
                keys: vec!["k".into()],
                ..Default::default()
            })
        };
        let stream = |tp| {
            Command::CoprocessorStream(tikv_proto::coprocessor::Request {
                tp,
                ..Default::default()
            })
        };
        for (command, has_keyspace, is_valid) in [
            (stream(103), false, true),
            (stream(104), false, false),
            (stream(105), false, false),
            (destroy("a", "b"), false, true),
            (destroy("a", ""), false, false),
            (destroy("", "b"), false, false),
            (destroy("", ""), true, true),
            (prewrite(Op::Insert), false, true),
            (prewrite(Op::Rollback), false, false),
            (prewrite(Op::PessimisticLock), true, false),
            (lock(Op::SharedPessimisticLock), false, true),
            (lock(Op::Put), false, false),
            (resolve(7), false, true),
            (resolve(0), false, false),
        ] {
            let checked = check_content(&command, has_keyspace);
            assert_eq!(checked.is_ok(), is_valid, "{command:?}");
        }
    }
}
