//! The files of change feeds, in memory. They can be slow, full or damaged.

use std::sync::{Arc, Mutex, PoisonError};
use std::{fmt, io};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tikv_core::driver::{Driver, Io, Reply, SpillFile, Why};

use crate::cluster::change_data::DiskSettings;

/// Creates a file that waits on the clock of `driver`, and reads its settings for each operation.
pub(crate) fn create(
    driver: Arc<dyn Driver>,
    settings: impl Fn() -> DiskSettings + Send + Sync + 'static,
) -> Reply {
    let (settings, content) = (Box::new(settings), Mutex::default());
    Reply::SpillFile(Ok(Box::new(MemoryFile {
        driver,
        settings,
        content,
    })))
}

struct MemoryFile {
    driver: Arc<dyn Driver>,
    settings: Box<dyn Fn() -> DiskSettings + Send + Sync>,
    content: Mutex<Vec<u8>>,
}

impl MemoryFile {
    async fn access<T>(&self, act: impl FnOnce(&mut Vec<u8>, DiskSettings) -> T) -> T {
        let settings = (self.settings)();
        if !settings.delay.is_zero() {
            let io = Io::new(&self.driver, "spill_file");
            io.sleep_until(io.now() + settings.delay, Why::ChangeFeed)
                .await;
        }
        act(
            &mut self.content.lock().unwrap_or_else(PoisonError::into_inner),
            settings,
        )
    }
}

impl SpillFile for MemoryFile {
    fn write(&self, offset: u64, data: Bytes) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(self.access(move |content, settings| {
            let range = offset as usize..offset as usize + data.len();
            if range.end as u64 > settings.capacity {
                return Err(io::ErrorKind::StorageFull.into());
            }
            content.resize(content.len().max(range.end), 0);
            content[range].copy_from_slice(&data);
            Ok(())
        }))
    }

    fn read(&self, offset: u64, len: usize) -> BoxFuture<'_, io::Result<Bytes>> {
        Box::pin(self.access(move |content, settings| {
            let data = content.get(offset as usize..offset as usize + len);
            let mut data = data.ok_or(io::ErrorKind::UnexpectedEof)?.to_vec();
            if let Some(byte) = data.get_mut(len / 2).filter(|_| settings.is_damaged) {
                *byte ^= 1;
            }
            Ok(data.into())
        }))
    }
}

impl fmt::Debug for MemoryFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("MemoryFile")
    }
}
