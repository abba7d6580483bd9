//! `FILE.partial`: the file of an export until it is complete. It is all the state that resuming needs.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use flate2::bufread::GzDecoder;

use super::format::FileState;
use super::input::read_line;

/// Resuming starts before a row or gzip member that is longer than this.
const PART_BYTES_MAX: usize = 64 << 20;

pub(super) struct Partial {
    pub(super) path: PathBuf,
    final_path: PathBuf,
    file: File,
    /// Syncs while the export goes on, so that the end need not wait for all of it.
    syncer: Option<(SyncSender<()>, JoinHandle<io::Result<()>>)>,
}

impl Partial {
    /// Opens or creates the partial file of `final_path`, and locks it.
    pub(super) fn open(final_path: PathBuf) -> io::Result<Self> {
        let mut path = final_path.clone();
        path.as_mut_os_string().push(".partial");
        let mut options = File::options();
        let file = options.read(true).write(true).create(true).open(&path)?;
        // Some file systems have no locks.
        if let Err(fs4::TryLockError::WouldBlock) = fs4::FileExt::try_lock(&file) {
            return Err(io::Error::other("another export is writing it"));
        }
        if let Ok(replaced) = fs::metadata(&final_path) {
            file.set_permissions(replaced.permissions())?;
        }
        let ((sender, requests), clone) = (sync_channel(1), file.try_clone()?);
        let thread = thread::spawn(move || requests.iter().try_for_each(|()| clone.sync_data()));
        let syncer = Some((sender, thread));
        Ok(Partial {
            path,
            final_path,
            file,
            syncer,
        })
    }

    /// The intact rows of an interrupted export, and their end in the file.
    pub(super) fn earlier_rows(&self, is_gzip: bool) -> Option<(FileState, u64)> {
        let (mut reader, mut part) = (BufReader::new(&self.file), Vec::new());
        let mut intact: Option<(FileState, u64)> = None;
        while read_part(&mut reader, &mut part, is_gzip)
            && let Some(state) = parse_part(intact.as_ref().map(|(state, _)| state.clone()), &part)
            && let Ok(end) = reader.stream_position()
        {
            intact = Some((state, end));
        }
        intact.filter(|(state, _)| state.rows > 0)
    }

    /// The time since the last write.
    pub(super) fn idle_time(&self) -> Option<Duration> {
        self.file.metadata().ok()?.modified().ok()?.elapsed().ok()
    }

    /// Discards the bytes after this position.
    pub(super) fn start_at(&mut self, position: u64) -> io::Result<()> {
        self.file.set_len(position)?;
        self.file.seek(SeekFrom::Start(position)).map(drop)
    }

    pub(super) fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all(bytes)?;
        let _ = self.syncer.as_ref().map(|(sender, _)| sender.try_send(()));
        Ok(())
    }

    /// Makes the file durable, and gives it its name.
    pub(super) fn finish(&mut self) -> io::Result<()> {
        // The system reports a failed write to only one sync.
        if let Some(thread) = self.syncer.take().map(|(_, thread)| thread) {
            thread.join().unwrap_or(Ok(()))?;
        }
        self.file.sync_all()?;
        fs::rename(&self.path, &self.final_path)?;
        // Not every system can open or sync a directory.
        let directory = Path::with_file_name(&self.path, ".");
        let _ = File::open(directory).and_then(|directory| directory.sync_all());
        Ok(())
    }
}

impl Drop for Partial {
    fn drop(&mut self) {
        if self.file.metadata().is_ok_and(|it| it.len() == 0) {
            let _ = fs::remove_file(&self.path);
        }
        // The syncer's clone would keep the lock a little longer.
        let _ = fs4::FileExt::unlock(&self.file);
    }
}

/// Reads a part after which the file can be cut: a line, or a gzip member.
fn read_part(reader: &mut impl BufRead, part: &mut Vec<u8>, is_gzip: bool) -> bool {
    part.clear();
    let is_read = match is_gzip {
        true => {
            let mut member = GzDecoder::new(reader).take(PART_BYTES_MAX as u64);
            member.read_to_end(part).is_ok() && member.limit() > 0
        }
        false => read_line(reader, part, PART_BYTES_MAX).is_ok(),
    };
    is_read && part.ends_with(b"\n")
}

/// The state after a part that has only the header and intact rows.
fn parse_part(mut state: Option<FileState>, part: &[u8]) -> Option<FileState> {
    for line in part.split_inclusive(|byte| *byte == b'\n') {
        match &mut state {
            Some(state) => drop(state.read(line).ok()??),
            None => state = Some(FileState::read_header(line).ok()?),
        }
    }
    state
}
