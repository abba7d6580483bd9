//! The temporary files of change feeds, on tokio's threads for blocking work.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures_core::future::BoxFuture;
use futures_util::FutureExt;
use tikv_core::driver::SpillFile;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

use crate::runtime::sync::lock;

/// The most threads that the files of a driver use. A disk that hangs must not take all of tokio's,
/// which also resolve host names.
const THREADS_MAX: usize = 8;

/// Runs the file operations of a driver.
#[derive(Clone, Debug)]
pub(super) struct FileThreads {
    runtime: Handle,
    free: Arc<Semaphore>,
}

impl FileThreads {
    pub(super) fn new(runtime: Handle) -> Self {
        let free = Arc::new(Semaphore::new(THREADS_MAX));
        FileThreads { runtime, free }
    }

    /// Creates a file without a name, which the system removes when it is closed.
    pub(super) async fn create(self, folder: PathBuf) -> io::Result<Box<dyn SpillFile>> {
        let file = self.run(|| {
            let file = tempfile::tempfile_in(folder)?;
            #[cfg(unix)]
            file.set_permissions(std::os::unix::fs::PermissionsExt::from_mode(0o600))?;
            Ok(file)
        });
        Ok(Box::new(UnnamedFile {
            file: Some(Arc::new(Mutex::new(file.await?))),
            turn: Semaphore::new(1),
            threads: self,
        }))
    }

    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let thread = self.free.clone().acquire_owned().await;
        let task = self.runtime.spawn_blocking(move || {
            let _thread = thread;
            work()
        });
        task.await?
    }
}

#[derive(Debug)]
struct UnnamedFile {
    /// `None` only while it is dropped.
    file: Option<Arc<Mutex<File>>>,
    /// Operations wait here, so that one file does not block several threads.
    turn: Semaphore,
    threads: FileThreads,
}

impl UnnamedFile {
    async fn at<T: Send + 'static>(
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
        self.at(offset, move |file| file.write_all(&data)).boxed()
    }

    fn read(&self, offset: u64, len: usize) -> BoxFuture<'_, io::Result<Bytes>> {
        let mut data = vec![0; len];
        let read = move |file: &mut File| file.read_exact(&mut data).map(|()| data.into());
        self.at(offset, read).boxed()
    }
}

impl Drop for UnnamedFile {
    /// Closing the file frees its blocks, which can take seconds.
    fn drop(&mut self) {
        let file = self.file.take();
        self.threads.runtime.spawn_blocking(move || drop(file));
    }
}
