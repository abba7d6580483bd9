//! A transactional read, as the checks of locks and replicas see it.

use tikv_proto::kvrpcpb::Context;

use super::mvcc::lock::LockCheck;

/// The parameters that all transactional reads have.
pub(super) struct ReadRequest<'a> {
    pub(super) context: &'a Context,
    pub(super) command: &'static str,
    pub(super) ts: u64,
    pub(super) bypass: &'a [u64],
}

impl<'a> ReadRequest<'a> {
    pub(super) fn rules(&self, access: &'a [u64]) -> LockCheck<'a> {
        LockCheck {
            ts: self.ts,
            isolation: self.context.isolation_level(),
            bypass: self.bypass,
            access,
            replica: false,
        }
    }
}
