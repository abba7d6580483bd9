//! Starts the process of a client behind proxies of its own, passes calls to it, and times them.

use std::io::{self, BufRead, BufReader, Write};
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout_at;

use super::Result;
use super::cluster::{Cluster, REGIONS, key};
use super::probe::{LOG_VARIABLE, TIMEOUT};
use super::proxy::Proxy;
use super::servers::NODES;
use super::statistics::Call;

/// A client, and the program that runs it.
pub struct Program {
    pub title: &'static str,
    /// The name on the command line of the probe.
    pub name: &'static str,
    pub path: PathBuf,
}

/// The settings of all clients of one run.
#[derive(Clone, Copy)]
pub struct Settings {
    /// The timeout of each step of a transaction.
    pub timeout: Duration,
    pub logs_slow_calls: bool,
}

impl Default for Settings {
    fn default() -> Self {
        Settings {
            timeout: TIMEOUT,
            logs_slow_calls: false,
        }
    }
}

/// A running client. Dropping it kills the process, and closes its proxies.
pub struct Client {
    title: &'static str,
    /// The host of its proxies. It also makes its keys unique.
    pub host: Ipv4Addr,
    process: Child,
    input: ChildStdin,
    /// The lines of its output, with their times.
    output: mpsc::UnboundedReceiver<(String, Instant)>,
    proxies: JoinSet<io::Result<()>>,
    /// The requests to the stores, and those to PD.
    requests: [Arc<AtomicUsize>; 2],
    /// The start of each call since the last `finish`.
    starts: Vec<Instant>,
    /// The id of the first of them.
    first_id: usize,
}

/// The calls of a client between two points in time.
pub struct Measured {
    pub calls: Vec<Call>,
    /// The requests to the stores, and those to PD.
    pub requests: [usize; 2],
}

/// Starts all clients, and fills their region caches. Clients that run at the same time need
/// different groups, from 1 to 9.
pub async fn start(
    programs: &[Program],
    settings: Settings,
    cluster: &Cluster,
    group: u8,
) -> Result<Vec<Client>> {
    let mut clients = Vec::new();
    for (index, program) in (1..).zip(programs) {
        let mut client = Client::start(
            program,
            settings,
            cluster,
            Ipv4Addr::new(127, 0, group, index),
        )?;
        for region in 0..REGIONS {
            client.call("read", &key(region, "warm-up"))?;
        }
        let warm_up = client.finish(TIMEOUT).await?;
        if warm_up.calls.iter().any(|call| call.has_failed) {
            return Err(format!("{} fails without a fault", program.title).into());
        }
        if warm_up.requests[0] < REGIONS {
            return Err(format!("{} bypasses its proxies", program.title).into());
        }
        // Only now, since the calls of the warm-up all start at once.
        writeln!(client.input, "timeout {}", settings.timeout.as_millis())?;
        clients.push(client);
    }
    Ok(clients)
}

impl Client {
    fn start(
        program: &Program,
        settings: Settings,
        cluster: &Cluster,
        host: Ipv4Addr,
    ) -> Result<Self> {
        let mut proxies = JoinSet::new();
        let requests = <[Arc<AtomicUsize>; 2]>::default();
        for (index, server) in cluster.addresses.iter().copied().enumerate() {
            let is_pd = index < NODES;
            let link = cluster.links.watch(&server.to_string());
            let proxy = Proxy {
                host,
                server,
                is_pd,
                link: link.ok_or("an address has no link")?,
                requests: requests[usize::from(is_pd)].clone(),
            };
            proxies.spawn(proxy.start()?);
        }
        let pd = cluster.addresses[..NODES].iter();
        let pd = Vec::from_iter(pd.map(|it| format!("{host}:{}", it.port())));
        let mut command = Command::new(&program.path);
        command.args(["probe", program.name, &pd.join(",")]);
        command.envs(settings.logs_slow_calls.then_some((LOG_VARIABLE, "1")));
        let process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut process = process.map_err(|error| format!("can't start {command:?}: {error}"))?;
        // Both are piped.
        let (input, lines) = (
            process.stdin.take().unwrap(),
            process.stdout.take().unwrap(),
        );
        let (sender, output) = mpsc::unbounded_channel();
        std::thread::spawn(move || {
            let mut lines = BufReader::new(lines).lines().map_while(io::Result::ok);
            lines.try_for_each(|line| sender.send((line, Instant::now())))
        });
        Ok(Client {
            title: program.title,
            host,
            process,
            input,
            output,
            proxies,
            requests,
            starts: Vec::new(),
            first_id: 0,
        })
    }

    /// Starts a transaction. `keys` are separated by spaces.
    pub fn call(&mut self, verb: &str, keys: &str) -> Result {
        if self.starts.is_empty() {
            for count in &self.requests {
                count.store(0, Ordering::Relaxed);
            }
        }
        let line = format!("{} {verb} {keys}\n", self.first_id + self.starts.len());
        self.starts.push(Instant::now());
        let written = self.input.write_all(line.as_bytes());
        Ok(written.map_err(|error| format!("{} has ended: {error}", self.title))?)
    }

    /// Waits for all calls that have started, and prints the first error. A call that takes longer
    /// than `timeout` counts as failed at that time.
    pub async fn finish(&mut self, timeout: Duration) -> Result<Measured> {
        let starts = std::mem::take(&mut self.starts);
        let deadline = *starts.last().ok_or("no call has started")? + timeout;
        let mut calls = Vec::from_iter(starts.iter().map(|start| Call {
            start: *start,
            latency: timeout,
            has_failed: true,
        }));
        let mut left = calls.len();
        let mut first_error = None;
        while left > 0
            && let Ok(received) = timeout_at(deadline.into(), self.output.recv()).await
        {
            let (line, end) = received.ok_or_else(|| format!("{} has ended", self.title))?;
            let (id, error) = line.split_once(' ').unwrap_or((&line, ""));
            let index = id.parse::<usize>().ok();
            let call = index.and_then(|id| calls.get_mut(id.checked_sub(self.first_id)?));
            let call = call.ok_or_else(|| format!("{} has printed `{line}`", self.title))?;
            if end - call.start < timeout {
                call.latency = end - call.start;
                call.has_failed = !error.is_empty();
            }
            if !error.is_empty() {
                first_error.get_or_insert(error.to_owned());
            }
            left -= 1;
        }
        if let Some(error) = first_error {
            eprintln!("The first error of {}: {error:.300}", self.title);
        }
        if let Some(ended) = self.proxies.try_join_next() {
            ended??;
        }
        self.first_id += calls.len();
        let requests = self
            .requests
            .each_ref()
            .map(|it| it.load(Ordering::Relaxed));
        Ok(Measured { calls, requests })
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        _ = self.process.kill();
        _ = self.process.wait();
    }
}

/// Waits for the calls of all clients. The requests of each are counted until its own last call ends.
pub async fn finish(clients: Vec<Client>, timeout: Duration) -> Result<Vec<Measured>> {
    let spawn = |mut client: Client| tokio::spawn(async move { client.finish(timeout).await });
    let mut measured = Vec::new();
    for task in Vec::from_iter(clients.into_iter().map(spawn)) {
        measured.push(task.await??);
    }
    Ok(measured)
}
