//! The temporary files of change feeds, on tokio's threads for blocking work.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures_core::future::BoxFuture;
use futures_util::FutureExt;
use tikv_core::driver::SpillFile;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

use crate::runtime::sync::lock;

/// The most threads that the files of a driver use. A disk that hangs must not take all of tokio's,
/// which the application uses too.
const THREADS_MAX: usize = 8;
/// The disk space that spill files leave free. On a small disk, the reserve is a twentieth of the
/// disk instead.
const RESERVE_BYTES: u64 = 64 << 20;

/// Runs the file operations of a driver.
#[derive(Clone, Debug)]
pub(super) struct FileThreads {
    runtime: Handle,
    free_threads: Arc<Semaphore>,
}

impl FileThreads {
    pub(super) fn new(runtime: Handle) -> Self {
        let free_threads = Arc::new(Semaphore::new(THREADS_MAX));
        FileThreads {
            runtime,
            free_threads,
        }
    }

    /// Creates a file without a name, which the system removes when it is closed.
    pub(super) async fn create(self, folder: PathBuf) -> io::Result<Box<dyn SpillFile>> {
        let shared_folder = Arc::from(&*folder);
        let file = self.run(|| {
            let file = tempfile::tempfile_in(folder)?;
            #[cfg(unix)]
            file.set_permissions(std::os::unix::fs::PermissionsExt::from_mode(0o600))?;
            Ok(file)
        });
        Ok(Box::new(UnnamedFile {
            file: Some(Arc::new(Mutex::new(file.await?))),
            folder: shared_folder,
            turn: Semaphore::new(1),
            threads: self,
        }))
    }

    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let permit = self.free_threads.clone().acquire_owned().await;
        let task = self.runtime.spawn_blocking(move || {
            // The thread holds the permit, because the work continues if the future is dropped.
            let _permit = permit;
            work()
        });
        task.await?
    }
}

#[derive(Debug)]
struct UnnamedFile {
    /// `None` only during `drop`.
    file: Option<Arc<Mutex<File>>>,
    folder: Arc<Path>,
    /// Operations wait here, so that one file does not block several threads.
    turn: Semaphore,
    threads: FileThreads,
}

impl UnnamedFile {
    /// Seeks to `offset` and runs `work` on a blocking thread, after the earlier operations.
    async fn run_at<T: Send + 'static>(
        &self,
        offset: u64,
        work: impl FnOnce(&mut File) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let file = self.file.clone().ok_or(io::ErrorKind::NotFound)?;
        let _turn = self.turn.acquire().await;
        let operation = self.threads.run(move || {
            let mut file = lock(&file);
            file.seek(SeekFrom::Start(offset))?;
            work(&mut file)
        });
        operation.await
    }
}

impl SpillFile for UnnamedFile {
    fn write(&self, offset: u64, data: Bytes) -> BoxFuture<'_, io::Result<()>> {
        let folder = self.folder.clone();
        let end = offset.saturating_add(data.len() as u64);
        let write = move |file: &mut File| {
            let len = file.metadata()?.len();
            if end > len && is_disk_too_full(&folder, len, end) {
                return Err(io::Error::new(
                    io::ErrorKind::StorageFull,
                    "the disk is almost full",
                ));
            }
            file.write_all(&data)
        };
        self.run_at(offset, write).boxed()
    }

    fn read(&self, offset: u64, len: usize) -> BoxFuture<'_, io::Result<Bytes>> {
        let mut data = vec![0; len];
        let read = move |file: &mut File| file.read_exact(&mut data).map(|()| data.into());
        self.run_at(offset, read).boxed()
    }
}

impl Drop for UnnamedFile {
    /// Closing the file frees its blocks, which can take seconds.
    fn drop(&mut self) {
        let file = self.file.take();
        self.threads.runtime.spawn_blocking(move || drop(file));
    }
}

/// Whether the disk of `folder` lacks the space for a file to grow from `len` to `end` bytes.
/// `false` if the file system does not report its space.
fn is_disk_too_full(folder: &Path, len: u64, end: u64) -> bool {
    // Other feeds and programs write too, so the free space is read for each write.
    let Ok(disk) = fs4::statvfs(folder) else {
        return false;
    };
    disk.total_space() > 0 && !may_grow(len, end, disk.available_space(), disk.total_space())
}

/// Whether a file may grow from `len` to `end` bytes. The remaining free space must be at least the
/// reserve, and at least a tenth of the space that would be free without the file.
fn may_grow(len: u64, end: u64, available: u64, total: u64) -> bool {
    // A ninth of the file is a tenth of the file and the reserve together.
    let reserve = RESERVE_BYTES.min(total / 20).max(end / 9);
    available.saturating_sub(reserve) >= end - len
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_number_of_files_leave_free_space() {
        // In MiB. The files grow one after the other, as far as they may.
        for (files, mut free, total, left) in [
            (1, 1000, 100_000, 100),
            (50, 1000, 100_000, 64),
            (1, 10, 100_000, 10),
            (1, 40, 40, 4),
            (50, 40, 40, 2),
        ] {
            for _ in 0..files {
                let mut len = 0;
                while may_grow(len << 20, (len + 1) << 20, free << 20, total << 20) {
                    len += 1;
                    free -= 1;
                }
            }
            assert_eq!(free, left, "{files} files on {total} MiB");
        }
    }

    /// The file would be sparse, so a failure of this test does not fill the disk.
    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn a_write_beyond_the_free_space_fails_and_keeps_the_data() -> io::Result<()> {
        let folder = std::env::temp_dir();
        let total = fs4::total_space(&folder)?;
        let file = FileThreads::new(Handle::current()).create(folder).await?;
        file.write(0, "kept".into()).await?;
        let error = file.write(total, "more".into()).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        assert_eq!(file.read(0, 4).await?, "kept");
        Ok(())
    }
}
