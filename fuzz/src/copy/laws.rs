//! Laws of export files, and of the rows that people type for `import --no-header`.

use std::collections::BTreeMap;
use std::io::{Cursor, Write};

use flate2::Compression;
use flate2::write::GzEncoder;
use futures_util::TryStreamExt;
use tikv::{Key, KeyRange};

use super::batch::{RESERVED, Row};
use super::file::format::{FileState, Header, Kind};
use super::file::input::{Input, Limits};
use super::text::{Bounds, Digits};
use crate::script::Script;

const LIMITS: Limits = Limits {
    kind: Kind::Raw,
    key_bytes: 1 << 16,
    entry_bytes: 1 << 20,
    has_ttl: true,
};

/// A file that is accepted can be written again, and then has the same contents.
pub(crate) fn file(data: &[u8]) {
    if let Ok((Some(header), rows)) = read(data, true) {
        let written = write(&header, &rows);
        assert_eq!(read(&written, true), Ok((Some(header), rows)));
    }
}

/// Rows that are accepted can be exported, and the export is accepted as typed rows.
pub(crate) fn typed_rows(data: &[u8]) {
    if let Ok((_, rows)) = read(data, false) {
        let written = write(&header(KeyRange::all(), true), &rows);
        assert_eq!(read(&written, false), Ok((None, rows)));
    }
}

/// An export is read back exactly, however it has been saved since. If it is cut short or a byte
/// has changed, it is refused or has the same rows.
pub(crate) fn written_file(data: &[u8]) {
    let mut script = Script::new(data);
    let [flags, form, flip] = [(); 3].map(|()| script.byte_or_zero());
    let index = usize::from(script.byte_or_zero()) << 8 | usize::from(script.byte_or_zero());
    let prefix = Key::from(script.take(usize::from(flags % 4)));
    let mut rows = BTreeMap::new();
    while let Some(lengths) = script.byte() {
        let key = Key::from([&prefix, script.take(usize::from(lengths % 8))].concat());
        let row = Row {
            key: key.clone(),
            value: script.take(usize::from(lengths / 8 % 16)).to_vec().into(),
            expires_at: (lengths >= 128).then(|| script.number()),
        };
        rows.insert(key, row);
    }
    let rows = rows.into_values();
    let rows: Vec<Row> = rows.filter(|row| !row.key.starts_with(RESERVED)).collect();
    let header = header(KeyRange::prefix(prefix), flags & 4 != 0);

    let saved = saved_as(form, write(&header, &rows));
    assert_eq!(read(&saved, true), Ok((Some(header), rows.clone())));

    let (index, mut changed) = (index % saved.len(), saved.clone());
    changed[index] ^= flip;
    for damaged in [&changed, &saved[..index]] {
        if let Ok((_, read)) = read(damaged, true) {
            assert_eq!(read, rows);
        }
    }
}

fn header(range: KeyRange, has_base64: bool) -> Header {
    Header {
        kind: Kind::Raw,
        bounds: Bounds::of(&range),
        timestamp: Digits(463_000_000_000_000_001),
        cluster_id: Digits(u64::MAX),
        keyspace_id: Some(7),
        at: None,
        has_base64,
    }
}

fn write(header: &Header, rows: &[Row]) -> Vec<u8> {
    let (mut state, mut file) = (FileState::new(header.clone()), Vec::new());
    state.write_header(&mut file).unwrap();
    for row in rows {
        state.write_row(&mut file, row).unwrap();
    }
    state.write_end(&mut file).unwrap();
    file
}

/// A file after a tool has compressed it, or saved it with other line ends or another encoding.
fn saved_as(form: u8, file: Vec<u8>) -> Vec<u8> {
    let text = String::from_utf8(file).expect("an export is UTF-8");
    match form % 6 {
        0 => text.into_bytes(),
        1 => text.replace('\n', "\r\n").into_bytes(),
        2 => format!("\u{feff}{text}").into_bytes(),
        3 => {
            let units = [0xfeff].into_iter().chain(text.encode_utf16());
            units.flat_map(u16::to_le_bytes).collect()
        }
        4 => {
            let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
            encoder.write_all(text.as_bytes()).unwrap();
            encoder.finish().unwrap()
        }
        // Another spelling of the same JSON, which the fast path of the parser does not take.
        _ => {
            let parse = |line| serde_json::from_str::<serde_json::Value>(line).unwrap();
            let lines = text.lines().map(|line| format!(" {}\n", parse(line)));
            lines.collect::<String>().into_bytes()
        }
    }
}

/// The header and the rows of a file, as an import reads them.
fn read(file: &[u8], has_header: bool) -> Result<(Option<Header>, Vec<Row>), String> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build();
    let read = runtime.unwrap().block_on(async {
        let input = Input::open("file", Cursor::new(file.to_vec()), has_header)?;
        let header = input.header().cloned();
        let batches = input.batches(LIMITS, usize::MAX, None);
        let rows = batches.map_ok(|(batch, _)| batch.rows).try_concat().await?;
        Ok((header, rows))
    });
    read.map_err(|error: crate::failure::Failure| error.to_string())
}
