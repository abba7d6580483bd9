//! Counts the calls of the workload `group-commit` that have shared a commit, from the stored
//! versions. Each of its calls writes one key, and a unique value.

use std::collections::BTreeMap;

use tikv_mock::check::linearizable::RegisterOp;
use tikv_mock::check::{GroundTruth, VersionKind};

use crate::Result;
use crate::registers::Registers;
use crate::tally::Tally;

const SHARED: &str = "values in shared commits";
const OTHERS: &str = "values in other commits";

/// Fails if no commit was shared. The count is a lower bound: it omits deletions, and a put that
/// has replaced the other values of a group with one key.
pub(crate) fn count(registers: &Registers, truth: &GroundTruth, tally: &mut Tally) -> Result {
    for (key, calls) in registers {
        // The number of keys in the commit of each stored value.
        let mut stored = BTreeMap::new();
        for version in truth.versions(key) {
            if let VersionKind::Put(value) = &version.what {
                stored.insert(
                    value.trim_ascii_end(),
                    truth.commits(version.start_ts).len(),
                );
            }
        }
        for call in calls.iter().filter(|call| call.answered.is_some()) {
            let (from, to) = match &call.what {
                RegisterOp::Write(Some(to)) => (None, to),
                RegisterOp::Swap {
                    from, to: Some(to), ..
                } => (from.as_ref(), to),
                _ => continue,
            };
            let is_shared = stored.get(&to[..]) != Some(&1)
                || from.is_some_and(|from| !stored.contains_key(&from[..]));
            tally.add(if is_shared { SHARED } else { OTHERS }, 1);
        }
    }
    match tally.has(SHARED) {
        true => Ok(()),
        false => Err("no calls have shared a commit".into()),
    }
}
