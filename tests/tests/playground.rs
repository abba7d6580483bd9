//! The scripts that start a cluster with TiUP, with stand-ins for `tiup`, `curl` and `sleep`.

#![cfg(unix)]

use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::process::ChildGuard;

/// `curl` fails 200 times, as during a long download. `tiup` runs until the stores are up.
const STAND_INS: &str = r#"
tiup() {
    touch "$FOLDER/started"
    until [ -e "$FOLDER/up" ]; do command sleep 0.1; done
    command sleep 2
}
curl() {
    echo >>"$FOLDER/requests"
    [ "$(wc -l <"$FOLDER/requests")" -gt 200 ] || return 7
    touch "$FOLDER/up"
    for _ in 1 2 3; do echo '"state_name": "Up"'; done
}
sleep() {
    [ "$1" = 1 ] || command sleep "$1"
}
"#;

struct Ended {
    is_ok: bool,
    printed: String,
    has_started_tiup: bool,
}

fn run(script: &[&str], port: u16) -> Ended {
    let folder = PathBuf::from(env!("CARGO_TARGET_TMPDIR"));
    let folder = folder.join(format!("playground-{}-{port}", std::process::id()));
    fs::create_dir_all(&folder).unwrap();
    fs::write(folder.join("stand-ins"), STAND_INS).unwrap();
    let scripts = Path::new(env!("CARGO_MANIFEST_DIR")).join("../.ci");
    let mut command = Command::new(scripts.join(script[0]));
    command
        .args(&script[1..])
        .env("BASH_ENV", folder.join("stand-ins"))
        .env("FOLDER", &folder)
        .env("PLAYGROUND_DIR", folder.join("state"))
        .env("PLAYGROUND_PORT", port.to_string());
    let output = ChildGuard::output(&mut command).unwrap();
    let has_started_tiup = folder.join("started").exists();
    fs::remove_dir_all(folder).unwrap();
    Ended {
        is_ok: output.status.success(),
        printed: String::from_utf8([output.stdout, output.stderr].concat()).unwrap(),
        has_started_tiup,
    }
}

fn listen() -> (TcpListener, u16) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    (listener, port)
}

const SCRIPTS: [&[&str]; 2] = [&["playground"], &["playground-control", "start"]];

#[test]
fn a_long_download_is_not_interrupted() {
    for script in SCRIPTS {
        let port = listen().1;
        let Ended { is_ok, printed, .. } = run(script, port);
        assert!(is_ok && printed.contains("3 stores are up"), "{printed}");
        assert!(printed.contains("still waiting"), "{printed}");
    }
}

#[test]
fn a_port_in_use_is_refused() {
    for script in SCRIPTS {
        let (_listener, port) = listen();
        let ended = run(script, port);
        let message = format!("127.0.0.1:{port} is in use");
        assert!(ended.printed.contains(&message), "{}", ended.printed);
        assert!(!ended.is_ok && !ended.has_started_tiup);
    }
}
