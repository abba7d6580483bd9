//! The client's view of its cluster: stores, regions, timestamps and resource groups.

pub(crate) mod oracle;
mod region_refresh;
mod resource_control;
mod safe_timestamps;
pub(crate) mod stores;
