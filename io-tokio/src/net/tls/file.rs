//! Reads a PEM file: a regular one each time, and a pipe whenever it is written.
//!
//! A thread reads the pipe, since its writer may be slow or absent. Until the pipe has ended,
//! connections fail and are retried, so the client's timeouts bound the wait. Afterwards they use
//! its last contents, while the thread waits for a writer that renews them.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, SystemTime};
use std::{io, thread};

use tikv_tls::pem;

/// The time for which the first read blocks. It lets a program such as `cat` finish, so that wrong
/// contents are reported at once.
const FIRST_WAIT: Duration = Duration::from_millis(200);
/// The maximum number of pipes in [`RECENT`].
const RECENT_MAX: usize = 64;

/// The pipes that were opened last. A pipe belongs to the process and gives its bytes only once, so
/// all options that name it must share them.
static RECENT: Mutex<VecDeque<Arc<Pipe>>> = Mutex::new(VecDeque::new());

/// The pipe that a path has named, if any. The path may later be removed, or name another file.
#[derive(Clone, Default)]
pub(super) struct KeptPipe(Arc<OnceLock<Arc<Pipe>>>);

impl KeptPipe {
    /// Reads the file, or returns the bytes of the pipe. Fails with [`io::ErrorKind::WouldBlock`]
    /// if the pipe has not ended yet.
    pub(super) fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        if let Some(pipe) = self.0.get() {
            pipe.read_again();
            return pipe.contents();
        }
        match Pipe::open(path)? {
            Some(pipe) => self.0.get_or_init(|| pipe).contents(),
            None => pem::read_file(path),
        }
    }
}

struct Pipe {
    path: PathBuf,
    id: PipeId,
    /// The result of reading the pipe. `None` until the pipe has ended.
    result: Mutex<Option<io::Result<Vec<u8>>>>,
    has_ended: Condvar,
    /// Whether a thread reads the pipe, or waits for its next writer.
    has_reader: AtomicBool,
    /// Keeps a new FIFO from getting the inode, and so the id, of this one after its removal. With
    /// musl, no creation time would distinguish them.
    #[cfg(target_os = "linux")]
    inode: Option<std::os::fd::OwnedFd>,
}

/// Identifies a pipe under all its paths, such as `/dev/stdin` and `/dev/fd/0`.
#[derive(PartialEq, Eq)]
enum PipeId {
    #[cfg_attr(not(unix), expect(dead_code))]
    Inode {
        device: u64,
        inode: u64,
        /// Distinguishes pipes that reuse an inode.
        created: Option<SystemTime>,
    },
    #[cfg_attr(unix, expect(dead_code))]
    Name(String),
}

impl Pipe {
    /// Returns the pipe that a path names, or `None` if it names no pipe. If the pipe is new,
    /// begins to read it, and blocks for up to [`FIRST_WAIT`] until it ends.
    fn open(path: &Path) -> io::Result<Option<Arc<Pipe>>> {
        let id = PipeId::of(path);
        let mut recent = lock(&RECENT);
        let mut usable = recent.iter().rev().filter(|pipe| !pipe.has_failed());
        let id = match id {
            Ok(Some(id)) => id,
            Ok(None) => return Ok(None),
            // A writer often removes its FIFO once that has been read.
            Err(_) => return Ok(usable.find(|pipe| pipe.path == path).cloned()),
        };
        if let Some(pipe) = usable.find(|pipe| pipe.id == id) {
            return Ok(Some(pipe.clone()));
        }

        let pipe = Pipe::start(path, id)?;
        recent.push_back(pipe.clone());
        if recent.len() > RECENT_MAX {
            recent.pop_front();
        }
        drop(recent);

        pipe.wait_for_end(FIRST_WAIT);
        Ok(Some(pipe))
    }

    fn wait_for_end(&self, timeout: Duration) {
        let is_pending = |result: &mut Option<_>| result.is_none();
        let result = lock(&self.result);
        drop(
            self.has_ended
                .wait_timeout_while(result, timeout, is_pending),
        );
    }

    fn start(path: &Path, id: PipeId) -> io::Result<Arc<Pipe>> {
        let pipe = Arc::new(Pipe {
            path: path.to_owned(),
            id,
            result: Mutex::new(None),
            has_ended: Condvar::new(),
            has_reader: AtomicBool::new(true),
            #[cfg(target_os = "linux")]
            inode: open_inode(path),
        });
        pipe.spawn_reader()?;
        Ok(pipe)
    }

    /// Waits in the background for new contents, if the path still names this pipe. Some programs
    /// serve a FIFO in a loop, and so renew certificates.
    fn read_again(self: &Arc<Self>) {
        let is_same = || PipeId::of(&self.path).is_ok_and(|id| id.as_ref() == Some(&self.id));
        if !is_fifo(&self.path) || !is_same() {
            return;
        }
        let had_reader = self.has_reader.swap(true, Ordering::AcqRel);
        if had_reader {
            return;
        }
        let spawned = self.spawn_reader();
        if spawned.is_err() {
            self.has_reader.store(false, Ordering::Release);
        }
    }

    fn spawn_reader(self: &Arc<Self>) -> io::Result<()> {
        let pipe = self.clone();
        // Not one of tokio's threads, for which the runtime would wait at its end.
        let thread = thread::Builder::new().name("tikv-pem".into());
        thread.spawn(move || {
            let new_result = pem::read_file(&pipe.stable_path());
            let has_contents = new_result.as_ref().is_ok_and(|bytes| !bytes.is_empty());
            let mut result = lock(&pipe.result);
            // A renewal that fails or is empty does not replace the earlier result.
            if result.is_none() || has_contents {
                *result = Some(new_result);
            }
            pipe.has_reader.store(false, Ordering::Release);
            pipe.has_ended.notify_all();
        })?;
        Ok(())
    }

    /// A path that names this pipe even if its own has been replaced, where the system has one.
    /// Otherwise a thread that starts late could take the contents of the next pipe.
    fn stable_path(&self) -> PathBuf {
        #[cfg(target_os = "linux")]
        if let Some(inode) = &self.inode {
            use std::os::fd::AsRawFd;

            let path = PathBuf::from(format!("/proc/self/fd/{}", inode.as_raw_fd()));
            // A container may have no `/proc`.
            if path.exists() {
                return path;
            }
        }
        self.path.clone()
    }

    /// Whether the pipe has ended without any contents. New options then try the next writer.
    fn has_failed(&self) -> bool {
        match &*lock(&self.result) {
            Some(Ok(bytes)) => bytes.is_empty(),
            Some(Err(_)) => true,
            None => false,
        }
    }

    fn contents(&self) -> io::Result<Vec<u8>> {
        match &*lock(&self.result) {
            Some(Ok(bytes)) if bytes.is_empty() => Err(io::Error::other(
                "the pipe is empty; check the program that writes it",
            )),
            Some(Ok(bytes)) => Ok(bytes.clone()),
            Some(Err(error)) => Err(io::Error::other(error.to_string())),
            None => Err(io::Error::new(
                io::ErrorKind::WouldBlock,
                "the pipe has not ended; check that a program writes it, and closes it",
            )),
        }
    }
}

impl PipeId {
    /// Returns `None` for a file that can be read again. A terminal counts as a pipe.
    #[cfg(unix)]
    fn of(path: &Path) -> io::Result<Option<Self>> {
        use std::io::IsTerminal;
        use std::os::unix::fs::{FileTypeExt, MetadataExt};

        let file = path.metadata()?;
        let kind = file.file_type();
        let is_pipe =
            kind.is_fifo() || (kind.is_char_device() && std::fs::File::open(path)?.is_terminal());
        Ok(is_pipe.then(|| PipeId::Inode {
            device: file.dev(),
            inode: file.ino(),
            created: file.created().ok(),
        }))
    }

    /// Reading the metadata of a named pipe would connect to it, so only the name counts.
    #[cfg(not(unix))]
    fn of(path: &Path) -> io::Result<Option<Self>> {
        let name = path.to_string_lossy().to_lowercase().replace('/', r"\");
        Ok(name.starts_with(r"\\.\pipe\").then_some(PipeId::Name(name)))
    }
}

/// Opens a descriptor that counts neither as a reader nor as a writer of the pipe.
#[cfg(target_os = "linux")]
fn open_inode(path: &Path) -> Option<std::os::fd::OwnedFd> {
    use rustix::fs::{Mode, OFlags};

    // With musl, the `OpenOptions` of the standard library drop `O_PATH`.
    rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok()
}

/// Whether opening the path again may find another writer. A terminal is read only once.
#[cfg(unix)]
fn is_fifo(path: &Path) -> bool {
    use std::os::unix::fs::FileTypeExt;

    path.metadata().is_ok_and(|it| it.file_type().is_fifo())
}

#[cfg(not(unix))]
fn is_fifo(path: &Path) -> bool {
    PipeId::of(path).is_ok_and(|id| id.is_some())
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
