//! The limit on open files. Each store needs a connection, and the usual soft limit is 1,024.

/// Raises the soft limit to the hard one. If that fails, most commands still have enough.
pub(crate) fn raise_limit() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

    /// The highest soft limit that macOS accepts in all its versions, whatever the hard limit is.
    const OPEN_MAX: u64 = 10_240;
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let set = |current| setrlimit(Resource::Nofile, Rlimit { current, maximum });
    if set(maximum).is_err() && current.is_some_and(|it| it < OPEN_MAX) {
        let _ = set(Some(OPEN_MAX));
    }
}

/// The limit, if it may be too low for a connection to each of so many stores.
pub(crate) fn limit_below(stores: usize) -> Option<u64> {
    /// The standard streams, the runtime's own files, and the connections to PD.
    const OTHER_FILES: u64 = 32;
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    limit.filter(|limit| *limit < stores as u64 + OTHER_FILES)
}
