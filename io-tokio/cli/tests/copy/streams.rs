//! Pipes, devices and files, which each system tells apart in its own way.

use std::fs::{self, File};
use std::io::{Seek, SeekFrom};

use super::{Process, Site};
use crate::program::Ended;

const NULL_DEVICES: &[&str] = match cfg!(windows) {
    true => &["NUL", "nul", r"\\.\NUL"],
    false => &["/dev/null"],
};

#[test]
fn one_command_is_piped_into_another() {
    let source = Site::new();
    source.fill(100);
    for (writes, reads) in [
        ("export", "import -"),
        ("scan --all --json", "import --no-header -"),
    ] {
        let (target, (reader, writer)) = (Site::new(), std::io::pipe().unwrap());
        let producer = Process::with_output(source.command(writes), Some(writer.into()));
        Ended::from(target.command(reads).stdin(reader).output().unwrap()).ok();
        producer.ends(0, "");
        assert!(target.rows("") == source.rows(""), "{reads}");
    }
}

#[test]
fn the_null_device_takes_any_output_and_is_an_empty_input() {
    let site = Site::new();
    site.put("k", "1");
    for null in NULL_DEVICES {
        site.run(&format!("export --output {null}"));
        site.run(&format!("import --no-header {null}"));
        site.run(&format!("get k --value-file {null}"));
        site.run(&format!("put empty --value-file {null}"));
    }
    let null = std::process::Stdio::null();
    Process::with_output(site.command("export"), Some(null)).ends(0, "");
    assert_eq!(fs::read_dir(&site.folder).unwrap().count(), 0);
}

/// Rows that exceed the memory for a pipe, and then the key `last`.
fn large_input() -> String {
    let row = format!("{{\"key\":\"k\",\"value\":\"{}\"}}\n", "v".repeat(1 << 20));
    row.repeat(8) + r#"{"key":"last","value":""}"#
}

#[test]
fn a_large_pipe_is_saved_in_the_default_folder() {
    let site = Site::new();
    let mut import = site.command("import - --no-header --prefix last");
    import.env_remove("TMPDIR");
    let import = Process::start(import).input(large_input()).exited();
    let error = import.printed("error");
    assert!(!error.contains("pipe"), "{error}");
    import.ends(0, "");
    assert_eq!(site.rows("").len(), 1);
}

#[test]
fn a_file_as_standard_input_is_read_twice_from_its_position_without_a_copy() {
    let site = Site::new();
    fs::write(site.path("f"), format!("skipped{}", large_input())).unwrap();
    let mut file = File::open(site.path("f")).unwrap();
    file.seek(SeekFrom::Start(7)).unwrap();
    let mut import = site.command("import - --no-header --prefix last --spill-max-bytes 0");
    let ended = Ended::from(import.stdin(file).output().unwrap());
    assert!(!ended.error.contains("pipe"), "{ended:?}");
    ended.ok();
    assert_eq!(site.rows("").len(), 1);
}

#[test]
fn a_read_only_file_is_replaced_on_request_and_stays_read_only() {
    let site = Site::new();
    site.put("k", "1");
    fs::write(site.path("f"), "old").unwrap();
    let permissions = || fs::metadata(site.path("f")).unwrap().permissions();
    let mut read_only = permissions();
    read_only.set_readonly(true);
    fs::set_permissions(site.path("f"), read_only).unwrap();
    site.fails("export -o f", "`--overwrite` replaces it");
    site.run("export -o f --overwrite");
    site.run("import --verify f");
    assert!(permissions().readonly());
}

#[cfg(windows)]
#[test]
fn a_file_that_another_program_holds_is_replaced_by_a_later_export() {
    use std::os::windows::fs::OpenOptionsExt;

    const FILE_SHARE_READ: u32 = 1;
    let site = Site::new();
    site.fill(2);
    fs::write(site.path("f"), "old").unwrap();
    let mut read_only = fs::metadata(site.path("f")).unwrap().permissions();
    read_only.set_readonly(true);
    fs::set_permissions(site.path("f"), read_only).unwrap();
    let mut options = File::options();
    options.read(true).share_mode(FILE_SHARE_READ);
    let held = options.open(site.path("f")).unwrap();
    // The rate makes each row a batch, so that there is one to resume from.
    site.fails("export -o f --overwrite --rate 2KB", "can't write f");
    let partial = fs::metadata(site.path("f.partial")).unwrap();
    assert!(!partial.permissions().readonly());
    assert_eq!(fs::read(site.path("f")).unwrap(), b"old");
    assert!(held.metadata().unwrap().permissions().readonly());
    drop(held);
    site.start("export -o f --overwrite").ends(0, "resuming");
    site.run("import --verify f");
}

/// Each pipe accepts one client, so a command must open it only once.
#[cfg(windows)]
#[test]
fn named_pipes_are_written_and_read() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::windows::named_pipe::ServerOptions;

    let (source, target) = (Site::new(), Site::new());
    source.fill(3);
    let _runtime = source.runtime.enter();
    let create = |name| {
        let path = format!(r"\\.\pipe\tikv-{}-{name}", std::process::id());
        (ServerOptions::new().create(&path).unwrap(), path)
    };
    for (name, writes, reads) in [
        ("rows", "export --output", "import"),
        ("value", "get k/000 --value-file", "put k/000 --value-file"),
    ] {
        let (mut output, output_path) = create(format!("{name}-out"));
        let (mut input, input_path) = create(format!("{name}-in"));
        tokio::spawn(async move {
            let mut bytes = Vec::new();
            output.connect().await.unwrap();
            output.read_to_end(&mut bytes).await.unwrap();
            input.connect().await.unwrap();
            input.write_all(&bytes).await.unwrap();
        });
        source.run(&format!("{writes} {output_path}"));
        target.run(&format!("{reads} {input_path}"));
        assert!(target.rows("") == source.rows(""), "{name}");
    }
}
