//! Administration: regions, locks, timestamps and PD.

pub(crate) mod locks;
pub(crate) mod oracle;
pub(crate) mod pd;
pub(crate) mod range_task;
pub(crate) mod regions;
pub(crate) mod split;
