//! The output of an export: a file or a stream, compressed or not.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

use flate2::Compression;
use flate2::write::GzEncoder;
use tikv::error::Escaped;

use super::format::FileState;
use super::partial::{Partial, check_replacement};
use crate::failure::Failure;
use crate::stream::{is_regular, open_stream};

pub(crate) struct Destination {
    name: String,
    is_gzip: bool,
    sink: Sink,
}

enum Sink {
    /// Standard output, a pipe or a device.
    Stream(File),
    File(Partial),
}

impl Sink {
    fn open(path: &Path, overwrite: bool) -> io::Result<Self> {
        if path == Path::new("-") {
            return standard_output().map(Sink::Stream);
        }
        if let Some(stream) = open_stream(path)? {
            return Ok(Sink::Stream(stream));
        }
        match fs::metadata(path) {
            Ok(_) => {
                check_replacement(path, overwrite)?;
                // Renaming must replace the file, and not a link to it.
                Partial::open(fs::canonicalize(path)?, overwrite).map(Sink::File)
            }
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            Err(_) => match fs::read_link(path) {
                Ok(linked) => Sink::open(&path.with_file_name(".").join(linked), overwrite),
                Err(_) => Partial::open(path.to_owned(), overwrite).map(Sink::File),
            },
        }
    }
}

impl Destination {
    pub(crate) fn open(path: &Path, overwrite: bool) -> Result<Self, Failure> {
        let name = match path == Path::new("-") {
            true => "standard output".into(),
            false => Escaped::new(path.display()).to_string(),
        };
        let sink = Sink::open(path, overwrite).map_err(|it| format!("can't write {name}: {it}"))?;
        let extension = path.extension().unwrap_or_default();
        let is_gzip = extension.eq_ignore_ascii_case("gz");
        Ok(Destination {
            name,
            is_gzip,
            sink,
        })
    }

    /// The file that an interrupted export leaves.
    pub(crate) fn partial(&self) -> Option<&Partial> {
        match &self.sink {
            Sink::File(partial) => Some(partial),
            Sink::Stream(_) => None,
        }
    }

    /// The intact rows of an interrupted export, and their end in the file.
    pub(crate) fn earlier_rows(&self) -> Option<(FileState, u64)> {
        self.partial()?.earlier_rows(self.is_gzip)
    }

    /// Discards what a partial file has after this position.
    pub(crate) fn start_at(&mut self, position: u64) -> Result<(), Failure> {
        match &mut self.sink {
            Sink::File(partial) => partial.start_at(position).map_err(|it| self.error(it)),
            Sink::Stream(_) => Ok(()),
        }
    }

    /// Writes whole lines; if they are compressed, as a gzip member of their own.
    pub(crate) fn write(&mut self, lines: &[u8], is_last: bool) -> Result<(), Failure> {
        let member = self.is_gzip.then(|| gzip(lines)).transpose()?;
        let bytes = member.as_deref().unwrap_or(lines);
        let written = match &mut self.sink {
            Sink::Stream(stream) if is_last => {
                stream.write_all(bytes).and_then(|()| finish(stream))
            }
            Sink::Stream(stream) => stream.write_all(bytes),
            Sink::File(partial) if is_last => partial.append(bytes).and_then(|()| partial.finish()),
            Sink::File(partial) => partial.append(bytes),
        };
        written.map_err(|error| self.error(error))
    }

    fn error(&self, error: io::Error) -> Failure {
        // As text, since other commands take a closed pipe for success.
        let cause = match error.kind() {
            io::ErrorKind::BrokenPipe => {
                "its reader has closed the pipe, so the export is incomplete".into()
            }
            _ => error.to_string(),
        };
        format!("can't write {}: {cause}", self.name).into()
    }
}

fn standard_output() -> io::Result<File> {
    let output = io::stdout();
    #[cfg(unix)]
    let handle = std::os::fd::AsFd::as_fd(&output);
    #[cfg(windows)]
    let handle = std::os::windows::io::AsHandle::as_handle(&output);
    handle.try_clone_to_owned().map(File::from)
}

/// Fails if the last bytes of a stream do not arrive, although their write has succeeded.
fn finish(stream: &File) -> io::Result<()> {
    if is_regular(stream)? {
        return stream.sync_data();
    }
    #[cfg(target_os = "linux")]
    if std::os::unix::fs::FileTypeExt::is_fifo(&stream.metadata()?.file_type()) {
        return wait_until_read(stream);
    }
    Ok(())
}

/// Waits up to ten seconds. A program may read a small export only after its end.
#[cfg(target_os = "linux")]
fn wait_until_read(pipe: &File) -> io::Result<()> {
    use rustix::event::{PollFd, PollFlags, Timespec, poll};

    let interval = Timespec {
        tv_sec: 0,
        tv_nsec: 5_000_000,
    };
    for _ in 0..2000 {
        // Without flags, the only event is that the pipe has no reader.
        let is_closed = poll(
            &mut [PollFd::new(pipe, PollFlags::empty())],
            Some(&interval),
        ) == Ok(1);
        match rustix::io::ioctl_fionread(pipe) {
            Ok(1..) if is_closed => return Err(io::ErrorKind::BrokenPipe.into()),
            Ok(1..) => {}
            _ => break,
        }
    }
    Ok(())
}

fn gzip(bytes: &[u8]) -> io::Result<Vec<u8>> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(bytes)?;
    encoder.finish()
}
