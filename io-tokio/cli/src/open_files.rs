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
