//! Administration: regions, locks, timestamps and PD.
//!
//! | File | Content |
//! |---|---|
//! | `regions` | lookups of regions and stores |
//! | `health` | the states of stores and replicas |
//! | `split` | splitting and scattering regions |
//! | `range_task` | tasks over the regions of a range |
//! | `locks` | listing and resolving locks |
//! | `oracle` | cached, safe and external timestamps |
//! | `pd` | keyspaces, resource groups and arbitrary PD requests |
//! | `pd_http` | PD's HTTP API |
//! | `watch` | PD's watches |

pub(crate) mod health;
pub(crate) mod locks;
pub(crate) mod oracle;
pub(crate) mod pd;
mod pd_http;
pub(crate) mod range_task;
pub(crate) mod regions;
pub(crate) mod split;
pub(crate) mod watch;
