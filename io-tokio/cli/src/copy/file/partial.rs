//! `FILE.partial`: the file of an export until it is complete. It is all the state that resuming
//! needs.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::{self, JoinHandle};
use std::time::{Duration, SystemTime};

use flate2::bufread::GzDecoder;
use same_file::Handle;

use super::format::{BEGINNING, FileState, known_version};
use super::input::{GZIP_MAGIC, SYNTAX_BYTES, read_line};

/// Resuming starts before a row or gzip member that is longer than this.
const PART_BYTES_MAX: usize = 64 << 20;

pub(crate) struct Partial {
    pub(crate) path: PathBuf,
    final_path: PathBuf,
    file: File,
    overwrite: bool,
    /// The time of the last write that has succeeded. The file keeps it as its time of
    /// modification.
    progressed: SystemTime,
    /// Whether this export has taken over the contents.
    is_started: bool,
    /// Syncs while the export goes on, so that the end need not wait for all of it.
    syncer: Option<(SyncSender<()>, JoinHandle<io::Result<()>>)>,
}

impl Partial {
    /// Opens or creates the partial file of `final_path`, and locks it. Changes no existing file.
    pub(crate) fn open(final_path: PathBuf, overwrite: bool) -> io::Result<Self> {
        let mut path = final_path.clone();
        path.as_mut_os_string().push(".partial");
        let refusal = |cause: &str| {
            let path = path.display();
            io::Error::other(format!(
                "{path} exists, and {cause}; move it, or choose another `--output`"
            ))
        };
        if fs::symlink_metadata(&path).is_ok_and(|it| !it.is_file()) {
            return Err(refusal("it is no regular file"));
        }
        let mut options = File::options();
        let mut file = options.read(true).write(true).create(true).open(&path)?;
        // Some file systems have no locks.
        if let Err(fs4::TryLockError::WouldBlock) = fs4::FileExt::try_lock(&file) {
            return Err(io::Error::other("another export is writing it"));
        }
        if let Some(cause) = foreign_content(&mut BufReader::new(&file))? {
            return Err(refusal(&cause));
        }
        file.rewind()?;
        let ((sender, requests), clone) = (sync_channel(1), file.try_clone()?);
        let thread = thread::spawn(move || requests.iter().try_for_each(|()| clone.sync_data()));
        let syncer = Some((sender, thread));
        Ok(Partial {
            path,
            final_path,
            overwrite,
            progressed: file.metadata()?.modified()?,
            file,
            is_started: false,
            syncer,
        })
    }

    /// The intact rows of an interrupted export, and their end in the file.
    pub(crate) fn earlier_rows(&self, is_gzip: bool) -> Option<(FileState, u64)> {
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

    /// The time since an export has last added rows.
    pub(crate) fn idle_time(&self) -> Duration {
        self.progressed.elapsed().unwrap_or_default()
    }

    /// Discards the bytes after this position.
    pub(crate) fn start_at(&mut self, position: u64) -> io::Result<()> {
        self.is_started = true;
        #[cfg(unix)]
        if let Ok(replaced) = fs::metadata(&self.final_path) {
            use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
            // Only some users may set the group, and fewer the owner.
            let _ = fchown(&self.file, None, Some(replaced.gid()));
            // As private as the file that it replaces, but writable, so that it can be resumed.
            self.file
                .set_permissions(PermissionsExt::from_mode(replaced.mode() | 0o600))?;
            let _ = fchown(&self.file, Some(replaced.uid()), None);
        }
        self.file.set_len(position)?;
        let _ = self.file.set_modified(self.progressed);
        self.file.seek(SeekFrom::Start(position)).map(drop)
    }

    pub(crate) fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all(bytes)?;
        self.progressed = SystemTime::now();
        let _ = self.syncer.as_ref().map(|(sender, _)| sender.try_send(()));
        Ok(())
    }

    /// Makes the file durable, and gives it its name.
    pub(crate) fn finish(&mut self) -> io::Result<()> {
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
        // Another program may have created it since the start.
        check_replacement(&self.final_path, self.overwrite)?;
        self.rename()?;
        // Not every system can open or sync a directory.
        let directory = Path::with_file_name(&self.path, ".");
        let _ = File::open(directory).and_then(|directory| directory.sync_all());
        Ok(())
    }

    fn rename(&self) -> io::Result<()> {
        // Windows does not replace a read-only file. It may also refuse because that file is open,
        // and then the partial file must be writable, so that it can be resumed.
        #[cfg(windows)]
        if let Ok(kept) = fs::metadata(&self.final_path).map(|it| it.permissions())
            && kept.readonly()
        {
            let mut writable = kept.clone();
            #[allow(
                clippy::permissions_set_readonly_false,
                reason = "this lint applies only to Unix"
            )]
            writable.set_readonly(false);
            let _ = fs::set_permissions(&self.path, writable.clone());
            let _ = fs::set_permissions(&self.final_path, writable);
            let renamed = fs::rename(&self.path, &self.final_path);
            let _ = fs::set_permissions(&self.final_path, kept);
            return renamed;
        }
        fs::rename(&self.path, &self.final_path)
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
            // A write that has failed is no progress.
            let _ = self.file.set_modified(self.progressed);
        }
        // The syncer's clone would keep the lock a little longer.
        let _ = fs4::FileExt::unlock(&self.file);
    }
}

/// Fails if a file with data would be replaced without `--overwrite`.
pub(super) fn check_replacement(path: &Path, overwrite: bool) -> io::Result<()> {
    match fs::metadata(path).map(|existing| existing.len()) {
        Ok(len @ 1..) if !overwrite => Err(io::Error::other(format!(
            "it exists; `--overwrite` replaces it, and its {len} bytes are lost"
        ))),
        _ => Ok(()),
    }
}

/// The reason why a file is not one that this program may have left. Those are cut anywhere, and
/// a crash of the machine can leave zeros after the cut.
fn foreign_content(reader: &mut impl BufRead) -> io::Result<Option<String>> {
    let (mut start, mut is_cut) = (Vec::new(), false);
    if begins_like(reader.fill_buf()?, &GZIP_MAGIC) {
        let read = GzDecoder::new(reader)
            .take(SYNTAX_BYTES as u64)
            .read_to_end(&mut start);
        is_cut = read.is_err();
    } else {
        reader.take(SYNTAX_BYTES as u64).read_to_end(&mut start)?;
    }
    let line = start
        .split(|byte| *byte == b'\n')
        .next()
        .unwrap_or_default();
    Ok(match known_version(line) {
        Err(cause) => Some(cause),
        Ok(None) if !is_cut && !begins_like(&start, BEGINNING) => Some("it is no export".into()),
        Ok(_) => None,
    })
}

/// Whether bytes begin with `expected`, or are a part of its beginning and then zeros.
fn begins_like(bytes: &[u8], expected: &[u8]) -> bool {
    let same = bytes
        .iter()
        .zip(expected)
        .take_while(|(a, b)| a == b)
        .count();
    same == expected.len() || bytes[same..].iter().all(|byte| *byte == 0)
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
