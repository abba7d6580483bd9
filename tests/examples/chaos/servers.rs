//! The processes of three members of PD and three stores, on loopback. They are children of this
//! one, so their ids can't pass to another process before they are awaited.
//!
//! `just compare recovery` includes this file, `links.rs` and `health.rs`.

use std::ffi::OsString;
use std::fmt::Display;
use std::fs::{self, File};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use super::Result;
use super::links::Links;

/// The number of members of PD, and that of stores.
pub(crate) const NODES: usize = 3;
/// The time in which the servers start, or recover from the last fault.
pub(crate) const RECOVERY_MAX: Duration = Duration::from_secs(180);
/// The time in which a server ends when it is asked to. After that it is killed.
const STOP_MAX: Duration = Duration::from_secs(15);

const PD_CONFIG: &str = r#"
lease = 2
[schedule]
# Allows a merge soon after a split.
split-merge-interval = "1s"
# Only the faults merge regions.
max-merge-region-size = 0
[dashboard]
enable-telemetry = false
"#;

/// Elections take 2 to 4 s instead of 10 to 20, so that more of them happen.
const TIKV_CONFIG: &str = r#"
[raftstore]
capacity = "10GB"
raft-base-tick-interval = "200ms"
raft-store-max-leader-lease = "1500ms"
pd-heartbeat-tick-interval = "5s"
[gc]
# Removes old versions at once, instead of during a later compaction.
enable-compaction-filter = false
ratio-threshold = 0.5
[rocksdb]
max-open-files = 256
[raftdb]
max-open-files = 256
[storage]
reserve-space = "0MB"
block-cache.capacity = "128MB"
"#;

/// The programs of one version.
#[derive(Clone)]
pub(crate) struct Programs {
    pub(crate) pd: PathBuf,
    pub(crate) tikv: PathBuf,
}

impl Programs {
    pub(crate) fn find(folder: &Path) -> Result<Self> {
        let find = |name: &str| {
            let path = folder.join(name);
            fs::canonicalize(&path).map_err(|error| format!("{}: {error}", path.display()))
        };
        Ok(Programs {
            pd: find("pd-server")?,
            tikv: find("tikv-server")?,
        })
    }
}

/// All servers. Dropping them kills their processes.
pub(crate) struct Servers {
    pub(crate) pd: Vec<Server>,
    pub(crate) stores: Vec<Server>,
    pub(crate) links: Links,
}

/// One server, which can be started again with its data.
pub(crate) struct Server {
    pub(crate) name: String,
    /// The port for clients. The next one is for its peers, or for its status.
    port: u16,
    /// The program of the next start.
    pub(crate) program: PathBuf,
    args: Vec<OsString>,
    dir: PathBuf,
    log: PathBuf,
    /// `None` while it is killed.
    process: Option<Child>,
}

impl Servers {
    /// Starts the servers with the programs of a folder, on the ports from `first_port`.
    pub(crate) fn start(
        programs: &Path,
        dir: &Path,
        first_port: u16,
        keyspace: Option<&str>,
    ) -> Result<Self> {
        let programs = Programs::find(programs)?;
        let port = |index: usize| first_port + 2 * index as u16;
        for port in first_port..port(2 * NODES) {
            // Otherwise the clients could reach a server that is not of this run.
            TcpListener::bind((Ipv4Addr::LOCALHOST, port))
                .map_err(|error| format!("port {port}: {error}; choose others with `--port`"))?;
        }
        write_configuration(dir, keyspace)?;
        let peer = |index| format!("pd{index}=http://{}", address(port(index) + 1));
        let peers = Vec::from_iter((0..NODES).map(peer)).join(",");
        let members = Vec::from_iter((0..NODES).map(|index| address(port(index)))).join(",");
        let mut servers = Servers {
            pd: Vec::new(),
            stores: Vec::new(),
            links: Links::to((0..2 * NODES).map(port).map(address)),
        };
        for index in 0..NODES {
            let (name, own) = (format!("pd{index}"), port(index));
            let mut command = Command::new(&programs.pd);
            command.args(["--name", &name, "--config", "pd.toml"]);
            command.args(["--client-urls", &format!("http://{}", address(own))]);
            command.args(["--peer-urls", &format!("http://{}", address(own + 1))]);
            command.args(["--initial-cluster", &peers]);
            servers.pd.push(Server::start(name, own, command, dir)?);
        }
        for index in 0..NODES {
            let (name, own) = (format!("store{index}"), port(NODES + index));
            let mut command = Command::new(&programs.tikv);
            command.args(["--config", "tikv.toml", "--pd", &members]);
            command.args(["--addr", &address(own), "--status-addr", &address(own + 1)]);
            servers.stores.push(Server::start(name, own, command, dir)?);
        }
        Ok(servers)
    }

    pub(crate) fn pd_endpoints(&self) -> Vec<String> {
        self.pd.iter().map(Server::address).collect()
    }

    /// Whether all servers accept connections. Fails if one has ended by itself.
    pub(crate) fn are_listening(&mut self) -> Result<bool> {
        let mut all = true;
        for server in self.pd.iter_mut().chain(&mut self.stores) {
            all &= server.is_listening()?;
        }
        Ok(all)
    }
}

/// Repeats an attempt until the servers are ready for it. Its outer error ends the wait.
pub(crate) async fn until_ok<T, E: Display>(
    mut attempt: impl AsyncFnMut() -> Result<std::result::Result<T, E>>,
) -> Result<T> {
    let began = Instant::now();
    loop {
        match attempt().await? {
            Ok(output) => return Ok(output),
            Err(error) if began.elapsed() > RECOVERY_MAX => {
                return Err(format!("a server is not ready in {RECOVERY_MAX:?}: {error}").into());
            }
            Err(_) => tokio::time::sleep(Duration::from_millis(250)).await,
        }
    }
}

fn write_configuration(dir: &Path, keyspace: Option<&str>) -> Result {
    let (mut pd, mut tikv) = (PD_CONFIG.to_owned(), TIKV_CONFIG.to_owned());
    if let Some(name) = keyspace {
        pd += &format!("[keyspace]\npre-alloc = [{name:?}]\n");
        tikv += "api-version = 2\nenable-ttl = true\n";
    }
    fs::create_dir_all(dir).map_err(|error| format!("{}: {error}", dir.display()))?;
    fs::write(dir.join("pd.toml"), pd)?;
    Ok(fs::write(dir.join("tikv.toml"), tikv)?)
}

fn address(port: u16) -> String {
    format!("{}:{port}", Ipv4Addr::LOCALHOST)
}

impl Server {
    fn start(name: String, port: u16, mut command: Command, dir: &Path) -> Result<Self> {
        command.args(["--data-dir", &name]);
        let mut server = Server {
            log: dir.join(format!("{name}.log")),
            name,
            port,
            program: command.get_program().into(),
            args: command.get_args().map(Into::into).collect(),
            dir: dir.to_owned(),
            process: None,
        };
        server.restart()?;
        Ok(server)
    }

    /// The address for clients.
    pub(crate) fn address(&self) -> String {
        address(self.port)
    }

    /// The version that its program prints.
    pub(crate) fn program_version(&self) -> Result<String> {
        let output = self.command().arg("--version").output()?;
        let text = String::from_utf8_lossy(&output.stdout);
        let version = text
            .lines()
            .find_map(|it| it.strip_prefix("Release Version:"));
        let version = version.ok_or(format!("{} prints no version", self.program.display()))?;
        Ok(version.trim().trim_start_matches('v').to_owned())
    }

    fn command(&self) -> Command {
        let mut command = Command::new(&self.program);
        command.current_dir(&self.dir).stdin(Stdio::null());
        command
    }

    /// Starts the process after [`kill`](Self::kill).
    pub(crate) fn restart(&mut self) -> Result {
        let log = File::options().create(true).append(true).open(&self.log)?;
        let mut command = self.command();
        command.args(&self.args);
        let started = command.stdout(log.try_clone()?).stderr(log).spawn();
        let program = self.program.display();
        self.process = Some(started.map_err(|error| format!("{program}: {error}"))?);
        Ok(())
    }

    /// Changes the ports of a store for its next start.
    #[allow(dead_code, reason = "for `just compare recovery`")]
    pub(crate) fn move_to(&mut self, port: u16) {
        for offset in 0..2 {
            let old = address(self.port + offset);
            for arg in self.args.iter_mut().filter(|arg| **arg == *old) {
                *arg = address(port + offset).into();
            }
        }
        self.port = port;
    }

    /// Kills the process without a warning, even if it is paused.
    pub(crate) fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            _ = process.kill();
            _ = process.wait();
        }
    }

    /// Stops the process as a service manager does.
    pub(crate) async fn stop(&mut self) -> Result {
        self.signal("TERM")?;
        let began = Instant::now();
        while self.check_running().is_ok() && began.elapsed() < STOP_MAX {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        self.kill();
        Ok(())
    }

    /// Pauses the process, or lets it continue.
    pub(crate) fn set_paused(&mut self, is_paused: bool) -> Result {
        self.signal(if is_paused { "STOP" } else { "CONT" })
    }

    /// The id of the process, which must be running.
    pub(crate) fn process_id(&mut self) -> Result<u32> {
        self.check_running()?;
        Ok(self.process.as_ref().ok_or("the server is killed")?.id())
    }

    fn signal(&mut self, signal: &str) -> Result {
        let id = self.process_id()?;
        // The shell's own `kill`: a system may lack the program.
        let script = format!("kill -s {signal} {id}");
        match Command::new("sh").args(["-c", &script]).status()?.success() {
            true => Ok(()),
            false => Err(format!("`{script}` has failed for {}", self.name).into()),
        }
    }

    /// Whether it accepts connections. Fails if it has ended by itself.
    pub(crate) fn is_listening(&mut self) -> Result<bool> {
        self.check_running()?;
        Ok(TcpStream::connect((Ipv4Addr::LOCALHOST, self.port)).is_ok())
    }

    /// Fails if the process has ended without being killed.
    pub(crate) fn check_running(&mut self) -> Result {
        let ended = self.process.as_mut().map(Child::try_wait).transpose()?;
        ended.flatten().map_or(Ok(()), |status| {
            let (name, log) = (&self.name, self.log.display());
            Err(format!("{name} has ended by itself ({status}); see {log}").into())
        })
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.kill();
    }
}
