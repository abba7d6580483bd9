//! Distinguishes files from streams: pipes, terminals and devices.
//!
//! On Windows, the metadata of a stream can't be read, or describes it as a file.

use std::fs::File;
use std::io;
use std::path::Path;

use same_file::Handle;

/// Whether this is a file that can be read again, and synced.
pub(crate) fn is_regular(file: &File) -> io::Result<bool> {
    #[cfg(windows)]
    if !winapi_util::file::typ(file)?.is_disk() {
        return Ok(false);
    }
    Ok(file.metadata()?.is_file())
}

/// Opens a stream for writing. Returns `None` if the path is not known to name one.
pub(crate) fn open_stream(path: &Path) -> io::Result<Option<File>> {
    if cfg!(windows) {
        // Reading the metadata of a named pipe would connect to it, and end its reader's input.
        let opened = File::options().write(true).open(path).ok();
        if let Some(stream) = opened.filter(|it| matches!(is_regular(it), Ok(false))) {
            return Ok(Some(stream));
        }
    }
    let is_stream = path.metadata().is_ok_and(|it| !it.is_file());
    is_stream.then(|| File::create(path)).transpose()
}

/// Whether standard error is known to go to `/dev/null`.
pub(crate) fn is_standard_error_discarded() -> bool {
    let is_null = || io::Result::Ok(Handle::stderr()? == Handle::from_path("/dev/null")?);
    cfg!(unix) && is_null().unwrap_or(false)
}
