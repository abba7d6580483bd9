//! The processes of three members of PD and three stores, on loopback. They are children of this
//! one, so their ids can't pass to another process before they are awaited.

use std::fmt::Display;
use std::fs::{self, File};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use crate::Result;

/// The number of members of PD, and that of stores.
pub(crate) const NODES: usize = 3;
/// The time in which the servers start, or recover from the last fault.
pub(crate) const RECOVERY_MAX: Duration = Duration::from_secs(180);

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
[rocksdb]
max-open-files = 256
[raftdb]
max-open-files = 256
[storage]
reserve-space = "0MB"
block-cache.capacity = "128MB"
"#;

/// All servers. Dropping them kills their processes.
pub(crate) struct Servers {
    pub(crate) pd: Vec<Server>,
    pub(crate) stores: Vec<Server>,
}

/// One server, which can be started again with its data.
pub(crate) struct Server {
    pub(crate) name: String,
    /// The port for clients. The next one is for its peers, or for its status.
    port: u16,
    command: Command,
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
        let find = |name: &str| {
            let path = programs.join(name);
            fs::canonicalize(&path).map_err(|error| format!("{}: {error}", path.display()))
        };
        let (pd_program, tikv_program) = (find("pd-server")?, find("tikv-server")?);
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
        };
        for index in 0..NODES {
            let (name, own) = (format!("pd{index}"), port(index));
            let mut command = Command::new(&pd_program);
            command.args(["--name", &name, "--config", "pd.toml"]);
            command.args(["--client-urls", &format!("http://{}", address(own))]);
            command.args(["--peer-urls", &format!("http://{}", address(own + 1))]);
            command.args(["--initial-cluster", &peers]);
            servers.pd.push(Server::start(name, own, command, dir)?);
        }
        for index in 0..NODES {
            let (name, own) = (format!("store{index}"), port(NODES + index));
            let mut command = Command::new(&tikv_program);
            command.args(["--config", "tikv.toml", "--pd", &members]);
            command.args(["--addr", &address(own), "--status-addr", &address(own + 1)]);
            servers.stores.push(Server::start(name, own, command, dir)?);
        }
        Ok(servers)
    }

    pub(crate) fn pd_endpoints(&self) -> Vec<String> {
        self.pd.iter().map(|member| address(member.port)).collect()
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
        command.args(["--data-dir", &name]).current_dir(dir);
        let mut server = Server {
            log: dir.join(format!("{name}.log")),
            name,
            port,
            command,
            process: None,
        };
        server.restart()?;
        Ok(server)
    }

    /// Starts the process after [`kill`](Self::kill).
    pub(crate) fn restart(&mut self) -> Result {
        let log = File::options().create(true).append(true).open(&self.log)?;
        let command = self.command.stdin(Stdio::null());
        let started = command.stdout(log.try_clone()?).stderr(log).spawn();
        let program = self.command.get_program().display();
        self.process = Some(started.map_err(|error| format!("{program}: {error}"))?);
        Ok(())
    }

    /// Kills the process without a warning, even if it is paused.
    pub(crate) fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            _ = process.kill();
            _ = process.wait();
        }
    }

    /// Pauses the process, or lets it continue.
    pub(crate) fn set_paused(&mut self, is_paused: bool) -> Result {
        self.check_running()?;
        let id = self.process.as_ref().ok_or("the server is killed")?.id();
        let signal = if is_paused { "STOP" } else { "CONT" };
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
