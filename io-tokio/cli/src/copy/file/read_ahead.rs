//! Reads the start of a pipe ahead of its reader, to learn whether the pipe is short.
//!
//! Rows without a header can't wait for the end of their pipe, since its producer may never end.

use std::io::{self, Cursor, Read};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;

use tokio::sync::oneshot;

type Reader = Box<dyn Read + Send>;

/// Returns a reader of the whole pipe, and a receiver that gets a copy if the pipe ends within
/// `limit` bytes. Dropping the receiver ends the reading ahead.
pub(super) fn start(
    pipe: Reader,
    limit: usize,
) -> io::Result<(Reader, oneshot::Receiver<Vec<u8>>)> {
    let ((parts, rest), (whole, copy)) = (channel(), oneshot::channel());
    // Not one of tokio's threads, for which the process would wait at its end.
    thread::Builder::new().spawn(move || read_ahead(pipe, limit, &parts, whole))?;
    let current = Box::new(io::empty());
    Ok((Box::new(Parts { current, rest }), copy))
}

fn read_ahead(
    mut pipe: Reader,
    limit: usize,
    parts: &Sender<io::Result<Reader>>,
    whole: oneshot::Sender<Vec<u8>>,
) {
    let (mut copy, mut buffer) = (Vec::new(), vec![0; 1 << 16]);
    while copy.len() <= limit && !whole.is_closed() {
        match pipe.read(&mut buffer) {
            Ok(0) => return drop(whole.send(copy)),
            Ok(len) => {
                copy.extend_from_slice(&buffer[..len]);
                let _ = parts.send(Ok(Box::new(Cursor::new(buffer[..len].to_vec()))));
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return drop(parts.send(Err(error))),
        }
    }
    let _ = parts.send(Ok(pipe));
}

/// The bytes that were read ahead, and then the pipe itself.
struct Parts {
    current: Reader,
    rest: Receiver<io::Result<Reader>>,
}

impl Read for Parts {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let len = self.current.read(buffer)?;
            if len > 0 || buffer.is_empty() {
                return Ok(len);
            }
            match self.rest.recv() {
                Ok(part) => self.current = part?,
                Err(_) => return Ok(0),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reader_gets_all_bytes_and_only_a_short_pipe_is_copied() {
        let limit = 100_000;
        for len in [0, 1, limit, limit + 1, limit + 200_000] {
            let bytes: Vec<u8> = (0..len).map(|index| (index % 251) as u8).collect();
            let (mut reader, copy) = start(Box::new(Cursor::new(bytes.clone())), limit).unwrap();
            let (copy, mut read) = (copy.blocking_recv().ok(), Vec::new());
            reader.read_to_end(&mut read).unwrap();
            assert!(
                read == bytes && copy == (len <= limit).then_some(bytes),
                "{len}"
            );
        }
    }

    #[test]
    fn an_error_is_not_the_end_of_the_pipe() {
        struct Broken;
        impl Read for Broken {
            fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
                Err(io::Error::other("broken"))
            }
        }
        let (mut reader, copy) = start(Box::new(Cursor::new("start").chain(Broken)), 100).unwrap();
        assert!(copy.blocking_recv().is_err());
        assert_eq!(
            io::read_to_string(&mut reader).unwrap_err().to_string(),
            "broken"
        );
    }
}
