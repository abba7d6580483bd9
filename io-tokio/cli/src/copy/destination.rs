//! The output of an export: a file or a stream, compressed or not.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

use flate2::Compression;
use flate2::write::GzEncoder;
use tikv::error::Escaped;

use super::format::FileState;
use super::partial::Partial;
use crate::failure::Failure;

pub(super) struct Destination {
    name: String,
    is_gzip: bool,
    sink: Sink,
}

enum Sink {
    StandardOutput,
    /// A pipe or a device.
    Stream(File),
    File(Partial),
}

impl Sink {
    fn open(path: &Path, overwrite: bool) -> io::Result<Self> {
        match fs::metadata(path) {
            _ if path == Path::new("-") => Ok(Sink::StandardOutput),
            Ok(existing) if !existing.is_file() => File::create(path).map(Sink::Stream),
            Ok(existing) if existing.len() > 0 && !overwrite => {
                Err(io::Error::other("it exists; `--overwrite` replaces it"))
            }
            // Renaming must replace the file, and not a link to it.
            Ok(_) => Partial::open(fs::canonicalize(path)?).map(Sink::File),
            Err(_) => Partial::open(path.to_owned()).map(Sink::File),
        }
    }
}

impl Destination {
    pub(super) fn open(path: &Path, overwrite: bool) -> Result<Self, Failure> {
        let name = Escaped::new(path.display()).to_string();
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
    pub(super) fn partial(&self) -> Option<&Partial> {
        match &self.sink {
            Sink::File(partial) => Some(partial),
            Sink::StandardOutput | Sink::Stream(_) => None,
        }
    }

    /// The intact rows of an interrupted export, and their end in the file.
    pub(super) fn earlier_rows(&self) -> Option<(FileState, u64)> {
        self.partial()?.earlier_rows(self.is_gzip)
    }

    /// Discards what a partial file has after this position.
    pub(super) fn start_at(&mut self, position: u64) -> Result<(), Failure> {
        match &mut self.sink {
            Sink::File(partial) => partial.start_at(position).map_err(|it| self.error(it)),
            Sink::StandardOutput | Sink::Stream(_) => Ok(()),
        }
    }

    /// Writes whole lines; if they are compressed, as a gzip member of their own.
    pub(super) fn write(&mut self, lines: &[u8], is_last: bool) -> Result<(), Failure> {
        let member = self.is_gzip.then(|| gzip(lines)).transpose()?;
        let bytes = member.as_deref().unwrap_or(lines);
        let written = match &mut self.sink {
            // Its buffer keeps no whole line.
            Sink::StandardOutput => io::stdout().write_all(bytes),
            Sink::Stream(stream) => stream.write_all(bytes),
            Sink::File(partial) if is_last => partial.append(bytes).and_then(|()| partial.finish()),
            Sink::File(partial) => partial.append(bytes),
        };
        written.map_err(|error| self.error(error))
    }

    fn error(&self, error: io::Error) -> Failure {
        match (&self.sink, error.kind()) {
            // A closed standard output is no failure.
            (Sink::StandardOutput, io::ErrorKind::BrokenPipe) => error.into(),
            (Sink::StandardOutput, _) => format!("can't write standard output: {error}").into(),
            _ => format!("can't write {}: {error}", self.name).into(),
        }
    }
}

fn gzip(bytes: &[u8]) -> io::Result<Vec<u8>> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(bytes)?;
    encoder.finish()
}
