//! The disk-full option and the priority that TiKV gives each kind of write.

use tikv_proto::kvrpcpb::{CommandPri, Context, DiskFullOpt};

/// The context of a command that writes new data, other than a prewrite: only a prewrite may ask
/// for `AllowedOnAlreadyFull`.
pub(super) fn write_context(context: Option<Box<Context>>) -> Context {
    let mut context = *context.unwrap_or_default();
    if context.disk_full_opt() == DiskFullOpt::AllowedOnAlreadyFull {
        context.set_disk_full_opt(DiskFullOpt::NotAllowedOnFull);
    }
    context
}

/// The context of a command that commits, rolls back or deletes. It is allowed on an almost full
/// disk.
pub(super) fn cleanup_context(context: Option<Box<Context>>) -> Context {
    let mut context = *context.unwrap_or_default();
    context.set_disk_full_opt(DiskFullOpt::AllowedOnAlmostFull);
    context
}

/// The same, and the command is also accepted when the scheduler is full.
pub(super) fn high_priority_context(context: Option<Box<Context>>) -> Context {
    let mut context = cleanup_context(context);
    context.set_priority(CommandPri::High);
    context
}
