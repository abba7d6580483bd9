//! The parts of `tikv-cli`'s module `copy` that read and write export files, and their laws, which
//! need access to its private fields.

#[allow(dead_code)]
#[path = "../../../io-tokio/cli/src/copy/batch.rs"]
mod batch;
#[allow(dead_code)]
mod file;
pub(crate) mod laws;
#[allow(dead_code)]
#[path = "../../../io-tokio/cli/src/copy/text.rs"]
mod text;

/// Stands in for the module that starts a thread for each batch.
mod blocking {
    use std::future::{Ready, ready};

    use crate::failure::Failure;

    pub(super) fn run<T>(job: impl FnOnce() -> Result<T, Failure>) -> Ready<Result<T, Failure>> {
        ready(job())
    }
}
