//! The output of an export. A file is written as `FILE.partial`, which is also all the state that resuming needs.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Seek, Write};
use std::path::{Path, PathBuf};

use flate2::Compression;
use flate2::bufread::GzDecoder;
use flate2::write::GzEncoder;
use tikv::error::Escaped;

use super::format::Lines;
use super::input::read_line;
use crate::failure::Failure;

/// Resuming starts before a row or gzip member that is longer than this.
const PART_BYTES_MAX: usize = 64 << 20;

pub(super) struct Destination {
    name: String,
    is_gzip: bool,
    /// `None` for standard output.
    file: Option<File>,
    /// The present and the final path, unless it is a pipe or a device.
    paths: Option<(PathBuf, PathBuf)>,
}

impl Destination {
    pub(super) fn open(path: &Path, overwrite: bool) -> Result<Self, Failure> {
        let mut destination = Destination {
            name: Escaped::new(path.display()).to_string(),
            is_gzip: (path.extension()).is_some_and(|it| it.eq_ignore_ascii_case("gz")),
            file: None,
            paths: None,
        };
        if path != Path::new("-") {
            let opened = destination.open_file(path, overwrite);
            opened.map_err(|error| destination.error(error))?;
        }
        Ok(destination)
    }

    fn open_file(&mut self, path: &Path, overwrite: bool) -> io::Result<()> {
        let existing = fs::metadata(path).ok();
        let path = match &existing {
            Some(existing) if !existing.is_file() => {
                self.file = Some(File::create(path)?);
                return Ok(());
            }
            Some(existing) if existing.len() > 0 && !overwrite => {
                return Err(io::Error::other("it exists; `--overwrite` replaces it"));
            }
            // Renaming must replace the file, and not a link to it.
            Some(_) => fs::canonicalize(path)?,
            None if path.as_os_str().as_encoded_bytes().ends_with(b"/") => {
                return Err(io::ErrorKind::IsADirectory.into());
            }
            None => path.to_owned(),
        };
        let mut partial = path.clone().into_os_string();
        partial.push(".partial");
        let mut options = File::options();
        let file = options.read(true).write(true).create(true).open(&partial)?;
        // Some file systems have no locks.
        if let Err(fs4::TryLockError::WouldBlock) = fs4::FileExt::try_lock(&file) {
            return Err(io::Error::other("another export is writing it"));
        }
        if let Some(existing) = existing {
            file.set_permissions(existing.permissions())?;
        }
        (self.file, self.paths) = (Some(file), Some((partial.into(), path)));
        Ok(())
    }

    /// The file that an interrupted export leaves.
    pub(super) fn partial(&self) -> Option<&Path> {
        self.paths.as_ref().map(|(partial, _)| &**partial)
    }

    /// The intact rows of an interrupted export, and their end in the file.
    pub(super) fn earlier_rows(&self) -> Option<(Lines, u64)> {
        let mut reader = BufReader::new(self.file.as_ref().filter(|_| self.paths.is_some())?);
        let (mut intact, mut part) = (None::<(Lines, u64)>, Vec::new());
        while self.read_part(&mut reader, &mut part)
            && let Some(lines) = after(intact.as_ref().map(|(lines, _)| lines.clone()), &part)
            && let Ok(end) = reader.stream_position()
        {
            intact = Some((lines, end));
        }
        intact.filter(|(lines, _)| lines.rows > 0)
    }

    /// Reads a part after which the file can be cut: a line, or a gzip member.
    fn read_part(&self, reader: &mut impl BufRead, part: &mut Vec<u8>) -> bool {
        part.clear();
        let is_read = match self.is_gzip {
            true => {
                let mut member = GzDecoder::new(reader).take(PART_BYTES_MAX as u64);
                member.read_to_end(part).is_ok() && member.limit() > 0
            }
            false => read_line(reader, part, PART_BYTES_MAX).is_ok(),
        };
        is_read && part.ends_with(b"\n")
    }

    /// Discards what a partial file has after this position.
    pub(super) fn start_at(&mut self, position: u64) -> Result<(), Failure> {
        let Some(mut file) = self.file.as_ref().filter(|_| self.paths.is_some()) else {
            return Ok(());
        };
        let cut = (file.set_len(position)).and_then(|()| file.seek(io::SeekFrom::Start(position)));
        cut.map(drop).map_err(|error| self.error(error))
    }

    /// Writes whole lines; if they are compressed, as a gzip member of their own.
    pub(super) fn write(&mut self, lines: &[u8]) -> Result<(), Failure> {
        let written = match &mut self.file {
            None => io::stdout().write_all(lines),
            Some(file) if self.is_gzip => {
                let mut member = GzEncoder::new(file, Compression::fast());
                member.write_all(lines).and_then(|()| member.try_finish())
            }
            Some(file) => file.write_all(lines),
        };
        written.map_err(|error| self.error(error))
    }

    /// Makes the file durable, and gives it its name.
    pub(super) fn finish(self) -> Result<(), Failure> {
        let (Some(file), Some((partial, path))) = (&self.file, &self.paths) else {
            return io::stdout().flush().map_err(|error| self.error(error));
        };
        let renamed = file.sync_all().and_then(|()| fs::rename(partial, path));
        renamed.map_err(|error| self.error(error))?;
        // Not every system can open or sync a directory.
        let _ = File::open(path.with_file_name(".")).and_then(|directory| directory.sync_all());
        Ok(())
    }

    fn error(&self, error: io::Error) -> Failure {
        match &self.file {
            // A closed standard output is no failure.
            None if self.name == "-" && error.kind() == io::ErrorKind::BrokenPipe => error.into(),
            _ => format!("can't write {}: {error}", self.name).into(),
        }
    }
}

impl Drop for Destination {
    fn drop(&mut self) {
        // While the file is still locked.
        let is_empty = |file: &File| file.metadata().is_ok_and(|it| it.len() == 0);
        if let Some(partial) = self
            .partial()
            .filter(|_| self.file.as_ref().is_some_and(is_empty))
        {
            let _ = fs::remove_file(partial);
        }
    }
}

/// The state after a part that has only the header and intact rows.
fn after(mut lines: Option<Lines>, part: &[u8]) -> Option<Lines> {
    for line in part.split_inclusive(|byte| *byte == b'\n') {
        match &mut lines {
            Some(lines) => drop(lines.read(line).ok()??),
            None => lines = Some(Lines::read_header(line).ok()?),
        }
    }
    lines
}
