//! Application callbacks of a transaction. They run in the middle of a call, some while the buffer
//! is locked, so they must not block or use the transaction.

use std::fmt;
use std::sync::Arc;

use super::control::CommitControl;
use super::shared::SharedCommit;
use crate::base::{Key, Result, Timestamp};
use crate::txn::buffer::KeyFlags;

/// Checks that a transaction may be committed up to this timestamp.
pub(crate) type CommitCheck = Arc<dyn Fn(Timestamp) -> Result<()> + Send + Sync>;
/// Returns whether a write is to be sent. A deletion has no value.
pub(crate) type MutationFilter = Arc<dyn Fn(&Key, Option<&[u8]>, KeyFlags) -> bool + Send + Sync>;
/// Checks that the writes may use this many bytes of memory.
pub(crate) type MemoryHook = Arc<dyn Fn(usize) -> Result<()> + Send + Sync>;

/// The hooks of one transaction.
#[derive(Clone, Default)]
pub(crate) struct Hooks {
    pub(crate) commit_check: Option<CommitCheck>,
    pub(crate) mutation_filter: Option<MutationFilter>,
    pub(crate) memory: Option<MemoryHook>,
    /// Set by group commit, and not by the application.
    pub(crate) shared_commit: Option<Arc<SharedCommit>>,
    /// Set by `tikv-client-compat`, and not by the application. Readers cannot push such a commit.
    pub(crate) control: Option<Arc<CommitControl>>,
}

impl fmt::Debug for Hooks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Hooks")
            .field("commit_check", &self.commit_check.is_some())
            .field("mutation_filter", &self.mutation_filter.is_some())
            .field("memory", &self.memory.is_some())
            .finish()
    }
}
