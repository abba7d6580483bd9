//! The guard for child processes, and the script that finds processes without one.

#![cfg(unix)]

mod guard;
#[cfg(target_os = "linux")]
mod tests;

pub(crate) use guard::ChildGuard;
