//! `FILE.partial`: the file of an export until it is complete. It is all the state that resuming needs.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::{self, JoinHandle};
use std::time::{Duration, SystemTime};

use flate2::bufread::GzDecoder;
use same_file::Handle;

use super::format::FileState;
use super::input::read_line;

/// Resuming starts before a row or gzip member that is longer than this.
const PART_BYTES_MAX: usize = 64 << 20;

pub(super) struct Partial {
    pub(super) path: PathBuf,
    final_path: PathBuf,
    file: File,
    /// Whether this export has taken over the contents.
    is_started: bool,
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
        #[cfg(unix)]
        if let Ok(replaced) = fs::metadata(&final_path) {
            use std::os::unix::fs::PermissionsExt;
            // As private as the file that it replaces, but writable, so that it can be resumed.
            file.set_permissions(PermissionsExt::from_mode(
                replaced.permissions().mode() | 0o600,
            ))?;
        }
        let ((sender, requests), clone) = (sync_channel(1), file.try_clone()?);
        let thread = thread::spawn(move || requests.iter().try_for_each(|()| clone.sync_data()));
        let syncer = Some((sender, thread));
        Ok(Partial {
            path,
            final_path,
            file,
            is_started: false,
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

    /// The time since an export has ended, or since its last write if it was killed.
    pub(super) fn idle_time(&self) -> Option<Duration> {
        self.file.metadata().ok()?.modified().ok()?.elapsed().ok()
    }

    /// Discards the bytes after this position.
    pub(super) fn start_at(&mut self, position: u64) -> io::Result<()> {
        self.is_started = true;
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
        if let Ok(replaced) = fs::metadata(&self.final_path) {
            self.file.set_permissions(replaced.permissions())?;
        }
        self.file.sync_all()?;
        if !self.is_at_path() {
            return Err(io::Error::other("its partial file was deleted or replaced"));
        }
        fs::rename(&self.path, &self.final_path)?;
        // Not every system can open or sync a directory.
        let directory = Path::with_file_name(&self.path, ".");
        let _ = File::open(directory).and_then(|directory| directory.sync_all());
        Ok(())
    }

    /// After a deletion, the path may be that of another export's file.
    fn is_at_path(&self) -> bool {
        let own = self.file.try_clone().and_then(Handle::from_file);
        matches!((own, Handle::from_path(&self.path)), (Ok(own), Ok(found)) if own == found)
    }
}

impl Drop for Partial {
    fn drop(&mut self) {
        if self.file.metadata().is_ok_and(|it| it.len() == 0) && self.is_at_path() {
            let _ = fs::remove_file(&self.path);
        } else if self.is_started {
            // The time for resuming begins now, even if the last write was long ago.
            let _ = self.file.set_modified(SystemTime::now());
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
