//! The committed messages are those that the generator makes of today's `.proto` files.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;
use std::{env, fs};

fn files(folder: &Path) -> BTreeMap<OsString, Vec<u8>> {
    let entries = fs::read_dir(folder).unwrap().map(Result::unwrap);
    entries
        .map(|entry| (entry.file_name(), fs::read(entry.path()).unwrap()))
        .collect()
}

#[test]
fn the_committed_messages_are_current() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("generated");
    let current = files(&Path::new(env!("OUT_DIR")).join("messages"));
    assert!(!current.is_empty(), "the generator has written nothing");
    if env::var_os("TIKV_UPDATE_GENERATED").is_some() {
        fs::remove_dir_all(&folder).unwrap();
        fs::create_dir(&folder).unwrap();
        for (name, content) in &current {
            fs::write(folder.join(name), content).unwrap();
        }
    }
    let committed = files(&folder);
    let mut names = current.keys().chain(committed.keys());
    let outdated = names.find(|name| current.get(*name) != committed.get(*name));
    assert_eq!(
        outdated, None,
        "proto/generated is outdated; run `just proto`"
    );
}
