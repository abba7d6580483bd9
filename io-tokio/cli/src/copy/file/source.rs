//! The bytes of an import, which it reads twice: to check them, and to write them.
//!
//! The first read of a pipe saves it in a temporary file, which has no name. A pipe without a
//! header is saved only if it is short.

use std::fs::File;
use std::io::{self, Cursor, IsTerminal, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, Sender, channel};

use tempfile::SpooledTempFile;
use tikv::error::Escaped;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::input::FLUSH_INTERVAL;
use super::read_ahead;
use crate::failure::{Failure, note};
use crate::stream::is_regular;

/// A pipe up to this size needs no disk.
const MEMORY_BYTES: u64 = 8 << 20;
const NOT_SAVED: &str = "the pipe was not saved";

pub(crate) type Reader = Box<dyn Read + Send>;

/// The part of a pipe that is saved for a second read.
pub(crate) enum Saving {
    Nothing,
    /// All of it if it fits into memory and [ends soon](Source::wait_for_end), and else nothing.
    IfShort,
    /// As much as fits into this folder and this limit.
    Spill(PathBuf, u64),
}

/// The means to read an input again.
pub(crate) enum Source {
    /// A file, and the position at which the input begins.
    File(File, u64),
    Pipe(Receiver<Replay>),
    /// A pipe that may turn out to be short.
    Pending(oneshot::Receiver<Vec<u8>>),
    /// All bytes of a short pipe.
    Short(Vec<u8>),
    /// A pipe that is read only once.
    Unsaved,
}

/// An input from its beginning.
pub(crate) struct Replay {
    pub(crate) reader: Reader,
    /// The reason why a pipe could not be saved whole. It has ended the first read.
    pub(crate) overflow: Option<String>,
}

impl Source {
    /// Returns the name for messages, and the first reader.
    pub(crate) fn open(path: &Path, saving: Saving) -> Result<(String, Reader, Self), Failure> {
        let (name, file) = match path == Path::new("-") {
            true => ("standard input".into(), standard_input()),
            false => (Escaped::new(path.display()).to_string(), File::open(path)),
        };
        let opened = file.and_then(|mut file| -> io::Result<(Reader, _)> {
            if !is_regular(&file)? {
                return Source::of_pipe(Box::new(file), saving);
            }
            let start = file.stream_position()?;
            Ok((Box::new(file.try_clone()?), Source::File(file, start)))
        });
        let (reader, source) = opened.map_err(|error| format!("can't read {name}: {error}"))?;
        Ok((name, reader, source))
    }

    pub(crate) fn of_pipe(pipe: Reader, saving: Saving) -> io::Result<(Reader, Self)> {
        let (folder, limit) = match saving {
            Saving::Nothing => return Ok((pipe, Source::Unsaved)),
            Saving::IfShort => {
                let (reader, copy) = read_ahead::start(pipe, MEMORY_BYTES as usize)?;
                return Ok((reader, Source::Pending(copy)));
            }
            Saving::Spill(folder, limit) => (folder, limit),
        };
        let (replay, receiver) = channel();
        let recorder = Recorder {
            files: Some((
                pipe,
                tempfile::spooled_tempfile_in(MEMORY_BYTES as usize, &folder),
            )),
            saved: 0,
            limit: limit.max(MEMORY_BYTES),
            folder,
            replay,
        };
        Ok((Box::new(recorder), Source::Pipe(receiver)))
    }

    /// Decides whether a pending pipe is short. That takes no longer than its rows may wait.
    pub(crate) async fn wait_for_end(self) -> Self {
        match self {
            Source::Pending(copy) => match timeout(FLUSH_INTERVAL, copy).await {
                Ok(Ok(bytes)) => Source::Short(bytes),
                _ => Source::Unsaved,
            },
            other => other,
        }
    }

    /// Starts again, after the first reader has ended or overflowed.
    pub(crate) fn replay(self) -> Result<Replay, Failure> {
        match self {
            Source::File(mut file, start) => {
                file.seek(SeekFrom::Start(start))?;
                Ok(Replay {
                    reader: Box::new(file),
                    overflow: None,
                })
            }
            Source::Pipe(saved) => Ok(saved.try_recv().map_err(|_| NOT_SAVED)?),
            Source::Short(bytes) => Ok(Replay {
                reader: Box::new(Cursor::new(bytes)),
                overflow: None,
            }),
            Source::Pending(_) | Source::Unsaved => Err(NOT_SAVED.into()),
        }
    }
}

fn standard_input() -> io::Result<File> {
    let input = io::stdin();
    if input.is_terminal() {
        note("reading from the terminal");
    }
    #[cfg(unix)]
    let handle = std::os::fd::AsFd::as_fd(&input);
    #[cfg(windows)]
    let handle = std::os::windows::io::AsHandle::as_handle(&input);
    handle.try_clone_to_owned().map(File::from)
}

/// Reads a pipe, and saves its bytes.
struct Recorder {
    /// The pipe and its copy; `None` once they belong to the replay.
    files: Option<(Reader, SpooledTempFile)>,
    saved: u64,
    limit: u64,
    folder: PathBuf,
    replay: Sender<Replay>,
}

impl Read for Recorder {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Some((pipe, copy)) = self.files.as_mut().filter(|_| !buffer.is_empty()) else {
            return Ok(0);
        };
        let len = pipe.read(buffer)?;
        let end = self.saved + len as u64;
        let growth = if copy.is_rolled() { len as u64 } else { end };
        // Other programs write too, so the free space is read each time. A tenth of it stays.
        let fills_disk = || {
            fs4::statvfs(&self.folder).is_ok_and(|disk| {
                disk.total_space() > 0 && disk.available_space() < growth + end / 9
            })
        };
        let written = if end > self.limit {
            Err(io::Error::other(format!(
                "there is room for {} bytes",
                self.limit
            )))
        } else if len > 0 && end > MEMORY_BYTES && fills_disk() {
            Err(io::Error::other("the disk is almost full"))
        } else {
            copy.write_all(&buffer[..len])
        };
        if written.is_ok() && len > 0 {
            self.saved = end;
        } else if let Some((pipe, mut copy)) = self.files.take() {
            copy.rewind()?;
            let (saved, folder) = (copy.take(self.saved), Escaped::new(self.folder.display()));
            let _ = self.replay.send(match &written {
                Ok(()) => Replay {
                    reader: Box::new(saved),
                    overflow: None,
                },
                Err(error) => Replay {
                    reader: Box::new(saved.chain(Cursor::new(buffer[..len].to_vec())).chain(pipe)),
                    overflow: Some(format!("the pipe can't be saved in {folder} ({error})")),
                },
            });
        }
        written.map(|()| len)
    }
}
