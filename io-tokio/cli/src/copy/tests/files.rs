//! Export files: the samples of version 1, damage, other spellings, and resuming.

use std::io::{Cursor, Read, Write};

use futures_util::{StreamExt, TryStreamExt};

use super::row;
use crate::copy::batch::Row;
use crate::copy::file::destination::Destination;
use crate::copy::file::format::{FileState, Kind};
use crate::copy::file::input::{Input, Limits, read_line};
use crate::failure::Failure;

const SAMPLE: &str = include_str!("../../../tests/copy/samples/v1-transactional.jsonl");
const RAW_SAMPLE: &str = include_str!("../../../tests/copy/samples/v1-raw.jsonl");
const BASE64_SAMPLE: &str = include_str!("../../../tests/copy/samples/v2-transactional.jsonl");
const LIMITS: Limits = Limits {
    kind: Kind::Transactional,
    key_bytes: 20,
    entry_bytes: 100,
    has_ttl: true,
};

async fn read_as(
    file: impl Into<Vec<u8>>,
    has_header: bool,
    limits: Limits,
) -> Result<Vec<Row>, String> {
    let read = async {
        let batches =
            Input::open("f", Cursor::new(file.into()), has_header)?.batches(limits, 1, None);
        batches.map_ok(|(batch, _)| batch.rows).try_concat().await
    };
    read.await.map_err(|error: Failure| error.to_string())
}

async fn read(file: impl Into<Vec<u8>>) -> Result<Vec<Row>, String> {
    read_as(file, true, LIMITS).await
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), Default::default());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

fn header(sample: &str) -> FileState {
    FileState::read_header(sample.lines().next().unwrap().as_bytes()).unwrap()
}

#[tokio::test]
async fn rewriting_a_sample_file_gives_the_same_bytes() {
    for sample in [SAMPLE, RAW_SAMPLE, BASE64_SAMPLE] {
        let (mut state, mut text) = (header(sample), Vec::new());
        state.write_header(&mut text).unwrap();
        for row in read(sample).await.unwrap() {
            state.write_row(&mut text, &row).unwrap();
        }
        state.write_end(&mut text).unwrap();
        assert_eq!(String::from_utf8(text).unwrap(), sample);
    }
}

#[tokio::test]
async fn other_spellings_of_a_file_have_the_same_rows() {
    let windows = format!(
        "\u{feff}\r\n{}\r\n \t\r\n",
        SAMPLE.replace('\n', "\r\n\r\n")
    );
    let sorted_fields = |line| {
        format!(
            "{:#}\n",
            serde_json::from_str::<serde_json::Value>(line).unwrap()
        )
        .replace('\n', " ")
            + "\n"
    };
    for file in [
        SAMPLE.trim_end().into(),
        BASE64_SAMPLE.into(),
        BASE64_SAMPLE
            .lines()
            .map(sorted_fields)
            .collect::<String>()
            .into(),
        windows.clone().into_bytes(),
        windows.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        windows.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        gzip(windows.as_bytes()),
        SAMPLE.as_bytes().chunks(100).flat_map(gzip).collect(),
        SAMPLE.lines().map(sorted_fields).collect::<String>().into(),
        SAMPLE.replace('/', "\\/").replace('ü', "\\u00fc").into(),
    ] {
        assert_eq!(read(file).await.unwrap(), read(SAMPLE).await.unwrap());
    }
}

#[tokio::test]
async fn each_cut_and_each_changed_byte_is_an_error_at_its_line() {
    for sample in [SAMPLE, RAW_SAMPLE, BASE64_SAMPLE] {
        let (bytes, rows) = (sample.trim_end().as_bytes(), read(sample).await);
        for index in 0..bytes.len() {
            let line = 1 + bytes[..index].iter().filter(|byte| **byte == b'\n').count();
            let error = read(&bytes[..index]).await.unwrap_err();
            // Without its newline, the line itself is complete.
            let cut_line = line + usize::from(bytes[index] == b'\n');
            assert!(
                error.starts_with(&format!("f, line {cut_line}: ")),
                "{index}: {error}"
            );
            let mut changed = bytes.to_vec();
            changed[index] ^= 1;
            match read(changed).await {
                Err(error) => assert!(
                    error.starts_with(&format!("f, line {line}: ")),
                    "{index}: {error}"
                ),
                // Only the name of a field that is null can change unnoticed.
                same => {
                    let rest = String::from_utf8_lossy(&bytes[index..]);
                    assert!(
                        rest.split_once("\":").unwrap().1.starts_with("null"),
                        "{rest}"
                    );
                    assert_eq!(same, rows);
                }
            }
        }
    }
    let compressed = gzip(SAMPLE.as_bytes());
    for len in 0..compressed.len() {
        assert!(read(&compressed[..len]).await.is_err(), "{len}");
    }
}

#[tokio::test]
async fn the_error_for_a_damaged_file_names_the_line_and_the_cause() {
    let state: Vec<&str> = SAMPLE.split_inclusive('\n').collect();
    let of = |order: &[usize]| order.iter().map(|index| state[*index]).collect::<String>();
    let other_row = r#"{"key":"user/1","value":"eve","crc":1}"#;
    for (file, expected) in [
        (String::new(), "line 1: the file is empty"),
        ("key,value\n".into(), "line 1: this is not the header"),
        (
            of(&[1, 2]),
            "line 1: the header is missing; for rows of `tikv scan --json`, pass `--no-header`",
        ),
        (
            SAMPLE.replace("\"version\":1", "\"version\":3"),
            "line 1: the file has version 3",
        ),
        (
            SAMPLE.replace("\"user0\"", "null"),
            "line 1: the header was changed",
        ),
        (of(&[0, 1, 2]), "line 4: the file is cut short"),
        (
            of(&[0, 1, 3, 4, 5, 6]),
            "line 6: the export has 5 rows, but 4 come before",
        ),
        (of(&[0, 1, 1]), "line 3: the row is repeated"),
        (of(&[0, 2, 1]), "line 3: the row is repeated, out of order"),
        (of(&[0]) + other_row, "line 2: the row was changed"),
        (
            of(&[0]) + RAW_SAMPLE.lines().nth(1).unwrap(),
            "outside the header's range",
        ),
        (of(&[0, 0]), "line 2: this is a second header"),
        (
            SAMPLE.repeat(2),
            "line 8: the export has ended before this line",
        ),
    ] {
        let error = read(file).await.unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

#[tokio::test]
async fn rows_without_a_header_are_checked_against_the_cluster() {
    let limits = Limits {
        has_ttl: false,
        ..LIMITS
    };
    let raw = Limits {
        kind: Kind::Raw,
        ..limits
    };
    let line = |key: usize, value: usize| {
        format!(
            r#"{{"key":"{}","value":"{}"}}"#,
            "k".repeat(key),
            "v".repeat(value)
        )
    };
    let expiring = r#"{"key":"a","value":"","expires_at":1}"#;
    for (file, limits, expected) in [
        (&*line(21, 0), limits, "key is 21 bytes, the limit is 20"),
        (
            &line(20, 81),
            limits,
            "the row is too large, the limit is 100",
        ),
        (expiring, limits, "only raw data has `expires_at`"),
        (expiring, raw, "no `storage.enable-ttl`"),
        (
            r#"{"key":"a"}"#,
            limits,
            "needs the strings `key` and `value`",
        ),
        (
            r#"{"key":"a","value":1}"#,
            limits,
            "expected a string at column 20",
        ),
        (
            r#"{"key":"a","value":"","ttl":5}"#,
            raw,
            "unknown field `ttl`",
        ),
        (
            r#"{"key":"a","value":"C:\\dir"}"#,
            limits,
            "for a backslash",
        ),
        (RAW_SAMPLE, limits, "add or leave out `--raw`"),
        (
            r#"{"key":"a","value":"b","crc":7}"#,
            limits,
            "remove the `crc`",
        ),
        ("{\n", limits, "`jq -c`"),
    ] {
        let error = read_as(file, false, limits).await.unwrap_err();
        assert!(
            error.starts_with("f, line 1: ") && error.contains(expected),
            "{error}"
        );
    }
    let checkpoint = r#"{"key":"\\xfftikv-mirror/a","value":""}"#;
    let file = format!(
        "{}\n{checkpoint}\n{}",
        line(20, 80),
        r#"{"key":"a","value":"b"}"#
    );
    let rows = read_as(file, false, limits).await.unwrap();
    assert_eq!(rows, [row(&"k".repeat(20), &"v".repeat(80)), row("a", "b")]);
    let part = SAMPLE
        .split_inclusive('\n')
        .filter(|it| !it.contains("ann"));
    let rows = read_as(part.collect::<String>(), false, limits)
        .await
        .unwrap();
    assert_eq!(rows, read(SAMPLE).await.unwrap()[1..]);
    let error = read_as(*b"{\"key\":\"\xfc\"}", false, limits)
        .await
        .unwrap_err();
    assert_eq!(error, "f, line 1: the line is not UTF-8");
}

#[tokio::test]
async fn an_endless_line_is_not_read_whole() {
    const LIMIT: usize = 1 << 20;
    for (byte, longest) in [(b'a', 2 * LIMIT), (b'\\', 7 * LIMIT)] {
        let (mut endless, mut line) = (std::io::BufReader::new(std::io::repeat(byte)), Vec::new());
        let error = read_line(&mut endless, &mut line, LIMIT).unwrap_err();
        assert!(
            error.contains("too large") && line.len() == longest,
            "{error}, {}",
            line.len()
        );
        let endless =
            Cursor::new(SAMPLE.split_inclusive('\n').next().unwrap()).chain(std::io::repeat(byte));
        let mut batches = Input::open("f", endless, true)
            .unwrap()
            .batches(LIMITS, 1, None)
            .boxed();
        let error = batches.try_next().await.unwrap_err().to_string();
        assert!(
            error.starts_with("f, line 2: the row is too large"),
            "{error}"
        );
    }
    let (escaped, mut line) = (br"\u003c".repeat(LIMIT), Vec::new());
    read_line(&mut &escaped[..], &mut line, LIMIT).unwrap();
    assert_eq!(line, escaped);
}

#[tokio::test]
async fn an_export_resumes_wherever_it_was_cut() {
    let (folder, rows) = (tempfile::tempdir().unwrap(), read(SAMPLE).await.unwrap());
    for name in ["f", "f.gz"] {
        let path = folder.path().join(name);
        let finish = |partial: &[u8]| {
            std::fs::write(folder.path().join(format!("{name}.partial")), partial).unwrap();
            let mut destination = Destination::open(&path, true).unwrap();
            let (mut state, position) = destination.earlier_rows().unwrap_or((header(SAMPLE), 0));
            destination.start_at(position).unwrap();
            let (kept, mut text) = (state.rows, Vec::new());
            if kept == 0 {
                state.write_header(&mut text).unwrap();
            }
            let remaining = state.remaining();
            for row in rows.iter().filter(|row| remaining.contains(&row.key)) {
                state.write_row(&mut text, row).unwrap();
                destination
                    .write(&std::mem::take(&mut text), false)
                    .unwrap();
            }
            state.write_end(&mut text).unwrap();
            destination.write(&text, false).unwrap();
            let written = destination.partial().unwrap().path.clone();
            // On Windows, its lock also excludes readers.
            drop(destination);
            (kept, std::fs::read(written).unwrap())
        };
        let (_, whole) = finish(b"");
        assert_eq!(read(whole.clone()).await.unwrap(), rows);
        let mut kept_before = 0;
        for len in 0..=whole.len() {
            // A crash of the machine can leave zeros.
            let (kept, resumed) = finish(&[&whole[..len], &vec![0; len % 2 * 2000]].concat());
            assert!(resumed == whole && kept + 1 >= kept_before, "{name}, {len}");
            kept_before = kept;
        }
        assert_eq!(kept_before, 5);
    }
}

#[test]
fn a_partial_file_of_another_version_or_program_is_kept() {
    let folder = tempfile::tempdir().unwrap();
    let later = SAMPLE.replace("\"version\":1", "\"version\":9");
    for (text, part) in [
        (&*later, "has version 9"),
        ("my notes\n", "no export"),
        ("\0\0data", "no export"),
    ] {
        for content in [text.into(), gzip(text.as_bytes())] {
            std::fs::write(folder.path().join("f.partial"), &content).unwrap();
            super::assert_fails(Destination::open(&folder.path().join("f"), true), part);
            assert_eq!(
                std::fs::read(folder.path().join("f.partial")).unwrap(),
                content
            );
        }
    }
}
