//! The keys that an unchecked pipe lacks. They are deleted only when it has proved complete.

use std::io::{self, BufReader, BufWriter, Cursor, Read, Write};

use flate2::Compression;
use flate2::bufread::DeflateDecoder;
use flate2::write::DeflateEncoder;
use tikv::Key;

use crate::copy::batch::unix_time;
use crate::copy::comparison::Difference;

/// The memory for the keys. A pipe is unchecked because there is no room on the disk.
pub(super) const BYTES_MAX: usize = 256 << 20;

pub(super) struct Deletions {
    /// Each key after its length. Neighbouring keys are alike, so most take a few bytes.
    keys: BufWriter<DeflateEncoder<Vec<u8>>>,
    limit: usize,
    kept: u64,
    left_out: u64,
}

impl Deletions {
    /// Keeps keys until they take about `limit` bytes.
    pub(super) fn new(limit: usize) -> Self {
        Deletions {
            keys: BufWriter::new(DeflateEncoder::new(Vec::new(), Compression::fast())),
            limit,
            kept: 0,
            left_out: 0,
        }
    }

    /// Takes the extra keys out of `differences`, and the keys of raw rows that have expired.
    pub(super) fn take_from(&mut self, differences: &mut Vec<Difference>) -> io::Result<()> {
        let now = unix_time();
        for extra in differences.extract_if(.., |it| {
            it.destroys() && it.wanted().is_none_or(|row| row.is_expired(now))
        }) {
            if self.keys.get_ref().get_ref().len() >= self.limit {
                self.left_out += 1;
                continue;
            }
            self.keys
                .write_all(&(extra.key().len() as u32).to_be_bytes())?;
            self.keys.write_all(extra.key())?;
            self.kept += 1;
        }
        Ok(())
    }

    /// The number of keys that exceeded the limit.
    pub(super) fn left_out(&self) -> u64 {
        self.left_out
    }

    pub(super) fn into_keys(self) -> io::Result<impl Iterator<Item = io::Result<Key>>> {
        let compressed = self.keys.into_inner()?.finish()?;
        let mut keys = BufReader::new(DeflateDecoder::new(Cursor::new(compressed)));
        Ok((0..self.kept).map(move |_| {
            let mut len = [0; 4];
            keys.read_exact(&mut len)?;
            let mut key = vec![0; u32::from_be_bytes(len) as usize];
            keys.read_exact(&mut key).map(|()| key.into())
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_key_is_returned_or_counted_as_left_out() {
        let mut random = oorandom::Rand64::new(1);
        let keys = (0..20_000).map(|_| Key::from(random.rand_u64().to_string()));
        let keys: Vec<_> = keys.chain([Key::EMPTY]).collect();
        for (limit, fits) in [(BYTES_MAX, true), (1000, false)] {
            let mut deletions = Deletions::new(limit);
            let mut differences = keys.iter().cloned().map(Difference::Extra).collect();
            deletions.take_from(&mut differences).unwrap();
            let kept = keys.len() - deletions.left_out() as usize;
            assert!(differences.is_empty() && kept > 0 && (kept == keys.len()) == fits);
            let returned: io::Result<Vec<_>> = deletions.into_keys().unwrap().collect();
            assert!(returned.unwrap() == keys[..kept]);
        }
    }
}
