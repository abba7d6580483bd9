//! Certificates and keys that a shell passes through pipes.

use std::fs;
use std::process::Command;

use crate::descriptors::cluster_builder;
use crate::program::{PROGRAM, run};

#[tokio::test]
async fn each_file_for_tls_may_be_a_pipe() {
    let folder = tempfile::tempdir().unwrap();
    let start = async || cluster_builder().tls(folder.path()).start().await.unwrap();
    // The first cluster creates the files. With the copy, servers require a client's certificate.
    drop(start().await);
    let path = |name| folder.path().join(name);
    fs::copy(path("cert.pem"), path("client-ca.pem")).unwrap();
    let (source, target) = (start().await, start().await);
    let bash = async |script: &str| {
        let mut bash = Command::new("bash");
        bash.args(["-c", script])
            .env("TIKV", PROGRAM)
            .env("PD_ADDRS", source.pd_address().to_string())
            .env("TARGET", target.pd_address().to_string())
            .current_dir(&folder);
        run(bash).await
    };
    let identity = "--cert <(cat cert.pem) --client-key <(cat key.pem)";
    for script in [
        &*format!(r#""$TIKV" --ca <(cat cert.pem) {identity} put k/1 v"#),
        &*format!(r#""$TIKV" --ca <(sleep 1; cat cert.pem) {identity} get k/1"#),
        // Four clients, and one pipe under two names.
        r#"cat cert.pem key.pem | "$TIKV" mirror --prefix k/ --once --status --target $TARGET \
           --ca /dev/stdin --cert /dev/stdin --client-key /dev/fd/0 \
           --target-ca /dev/fd/0 --target-cert /dev/stdin --target-client-key /dev/stdin"#,
        // One program writes the FIFOs in its own order, and removes them. It blocks if the command
        // fails, so it must not hold the output: the test waits for the end of that.
        r#"mkfifo a c k t
           { exec >/dev/null 2>&1
             cat key.pem >k; cat cert.pem >a; cat cert.pem >c; rm a c k; cat cert.pem >t; } &
           "$TIKV" mirror --prefix k/ --end --target $TARGET --ca a --cert c --client-key k \
           --target-ca t --target-cert cert.pem --target-client-key key.pem"#,
    ] {
        bash(script).await.ok();
    }
    assert_eq!(target.cluster().get("k/1"), Some("v".into()));
    for (ca, part) in [
        ("<(echo text)", "is not in PEM"),
        ("<(true)", "the pipe is empty"),
        ("<(yes)", "the limit for a file of certificates"),
        ("silent", "can't read silent: the pipe has not ended"),
    ] {
        let script = format!(r#"mkfifo silent; exec "$TIKV" get k --timeout 3s --ca {ca}"#);
        bash(&script).await.reports(1, part);
    }
}
