//! The bytes of an import, which it reads twice: to check them, and to write them.
//!
//! The first read of a pipe saves it in a temporary file, which has no name.

use std::fs::File;
use std::io::{self, Cursor, IsTerminal, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, Sender, channel};

use tempfile::SpooledTempFile;
use tikv::error::Escaped;

use crate::failure::{Failure, note};
use crate::stream::is_regular;

/// A pipe up to this size needs no disk.
const MEMORY_BYTES: u64 = 8 << 20;
const NOT_SAVED: &str = "the pipe was not saved";

pub(crate) type Reader = Box<dyn Read + Send>;

/// The means to read an input again.
pub(crate) enum Source {
    /// A file, and the position at which the input begins.
    File(File, u64),
    Pipe(Receiver<Replay>),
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
    /// Returns the name for messages, and the first reader. `spill` is the folder and the limit for
    /// a pipe that is read again.
    pub(crate) fn open(
        path: &Path,
        spill: Option<(PathBuf, u64)>,
    ) -> Result<(String, Reader, Self), Failure> {
        let (name, file) = match path == Path::new("-") {
            true => ("standard input".into(), standard_input()),
            false => (Escaped::new(path.display()).to_string(), File::open(path)),
        };
        let opened = file.and_then(|mut file| -> io::Result<(Reader, _)> {
            if !is_regular(&file)? {
                return Ok(Source::of_pipe(Box::new(file), spill));
            }
            let start = file.stream_position()?;
            Ok((Box::new(file.try_clone()?), Source::File(file, start)))
        });
        let (reader, source) = opened.map_err(|error| format!("can't read {name}: {error}"))?;
        Ok((name, reader, source))
    }

    pub(crate) fn of_pipe(pipe: Reader, spill: Option<(PathBuf, u64)>) -> (Reader, Self) {
        let Some((folder, limit)) = spill else {
            return (pipe, Source::Unsaved);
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
        (Box::new(recorder), Source::Pipe(receiver))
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
            Source::Unsaved => Err(NOT_SAVED.into()),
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
