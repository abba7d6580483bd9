//! What can be written on the command line.

mod copy;
mod data;
mod feed;
mod syntax;
mod warnings;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::ValueHint::FilePath;
use clap::builder::{ArgPredicate, NonEmptyStringValueParser};
use clap::parser::ValueSource;
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use clap_complete::Shell;
use tikv::driver::{ProtocolConfig, TokioDriver};
use tikv::error::Escaped;
use tikv::{Config, Endpoints, Key, KeyRange, RawClient, Tls, TransactionClient};

pub(crate) use self::copy::{ExportArgs, ImportArgs, MirrorArgs, MirrorStep, TargetArgs};
pub(crate) use self::data::{DeleteArgs, GetArgs, PutArgs, ScanArgs};
use self::feed::FeedArgs;
use crate::failure::{AT_SOURCE, AT_TARGET, note, warn};
use crate::feed_events::WarningDriver;
use crate::key::{ESCAPES, parse};
use crate::start::Start;
use crate::steps::long_timeout;
use crate::units::{duration, size};
use crate::value_limit::ValueLimit;
use crate::ycsb::{Distribution, Workload};

/// Reads and writes keys of a TiKV cluster, copies them, shows its regions and locks, collects garbage, and measures.
///
/// The exit status is 0 after success, 1 after a failure or for a missing key, 2 for a syntax error, and 3 if a write may
/// or may not have been applied.
#[derive(Debug, Parser)]
#[command(name = "tikv", version, after_long_help = ESCAPES)]
#[command(next_help_heading = "Global options")]
pub(crate) struct Args {
    /// Addresses of PD, separated by commas.
    #[arg(
        long,
        env = "PD_ADDRS",
        // A mistaken address may contain a password.
        hide_env_values = true,
        default_value = "127.0.0.1:2379",
        global = true
    )]
    pub(crate) pd: String,
    /// The certificates of the authorities to trust, in PEM. Without them, connections are not encrypted.
    #[arg(long, value_name = "FILE", value_hint = FilePath, global = true)]
    ca: Option<PathBuf>,
    /// The client's certificate, in PEM. Needs --ca and --client-key.
    #[arg(long, value_name = "FILE", value_hint = FilePath, global = true)]
    cert: Option<PathBuf>,
    /// The key of the client's certificate, in PEM.
    #[arg(long, value_name = "FILE", value_hint = FilePath, global = true)]
    client_key: Option<PathBuf>,
    /// Connect to TO in place of the address FROM that PD advertises. Each is host:port or a host. May be repeated.
    #[arg(long, value_name = "FROM=TO", value_parser = address_pair, value_delimiter = ',', global = true)]
    address_map: Vec<(String, String)>,
    /// How long connecting may take, and each call with its retries.
    ///
    /// Raise it on a slow link. It limits neither the writes of `mirror`, nor `watch` after its start. Without this option, `export`, `import` and `delete --prefix` wait 10m for each call once they have started.
    #[arg(long, default_value = "30s", value_parser = duration, global = true)]
    pub(crate) timeout: Duration,
    #[arg(skip)]
    has_default_timeout: bool,
    /// The warnings about options that have no effect, or probably not the intended one.
    #[arg(skip)]
    pub(crate) warnings: Vec<String>,
    /// The keyspace, for clusters with API version 2.
    #[arg(long, value_name = "NAME", global = true)]
    keyspace: Option<String>,
    /// Use raw data instead of transactions.
    #[arg(long, global = true)]
    pub(crate) raw: bool,
    /// The largest raw value to write, or row to import, for a TiKV whose raft-entry-max-size is larger [default:
    /// 67108864, and 6291456 in transactions]
    #[arg(long, value_name = "BYTES", value_parser = size, global = true)]
    pub(crate) max_value_bytes: Option<usize>,
    /// Print JSON, one value in each line.
    #[arg(long, global = true)]
    pub(crate) json: bool,
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Print the values of keys. Fails if one is missing.
    #[command(after_long_help = ESCAPES)]
    Get(GetArgs),
    /// Write a value.
    ///
    /// The limit is 6 MiB with the key. With --raw it is 64 MiB, or --max-value-bytes, and TiKV's
    /// raft-entry-max-size (8 MiB by default) must allow the value. A value above the limit is
    /// refused before all of it is read.
    #[command(after_long_help = ESCAPES)]
    Put(PutArgs),
    /// Delete keys, or all keys with a prefix.
    ///
    /// Named keys are deleted in one transaction. A prefix is deleted in many small ones, so
    /// readers can see a part of it deleted, and rows that are inserted meanwhile may stay. It
    /// shows its progress, and prints the number of deleted rows. After a failure or Ctrl-C, repeat
    /// the command. --timeout limits each batch.
    ///
    /// With --raw, the stores delete the prefix themselves, and report no number.
    #[command(after_long_help = ESCAPES)]
    Delete(DeleteArgs),
    /// Print the rows of a range, or count them.
    #[command(after_long_help = ESCAPES)]
    Scan(ScanArgs),
    /// Print the changes of a range as they are committed. Never watch an API v1 cluster that takes raw writes.
    ///
    /// A raw write can crash a store of API v1 while its region is watched. Without --keyspace, the range must have no
    /// keys that begin with `r`.
    ///
    /// It prints its start as a checkpoint, and another after each batch of changes, until Ctrl-C. --timeout limits only
    /// the start.
    ///
    /// Checkpoints come about once a second. An outage or a long transaction causes warnings on
    /// standard error, and the command continues. Ctrl-C ends it after a checkpoint, with status 0.
    #[command(after_long_help = ESCAPES)]
    Watch(WatchArgs),
    /// Write one snapshot of a range to a file, as JSON Lines.
    ///
    /// It holds back garbage collection while it runs. The file is FILE.partial until it is complete, and repeating the
    /// command resumes it. With --raw, it writes raw data with its TTLs, which is no snapshot.
    ///
    /// After --barrier-ttl without progress, a repeated export warns and starts again. To start again earlier,
    /// delete FILE.partial. Progress is shown on a terminal.
    ///
    /// With --raw on a cluster that has TTLs enabled, each row costs up to three more requests. A
    /// value that is replaced between them gets the TTL of its successor.
    #[command(after_long_help = ESCAPES)]
    Export(ExportArgs),
    /// Write a file of `export` into the cluster, or compare the two.
    ///
    /// A file is checked before anything is written. The range must have no other rows than the
    /// file's, so an interrupted import can be repeated.
    ///
    /// It is not atomic: readers see the rows appear in batches of about 1 MiB, in any order.
    ///
    /// An error in the input names its line, and a failed import reports how many rows it has
    /// written. A row above 6 MiB (raw: 64 MiB) needs --max-value-bytes.
    ///
    /// A pipe is saved in --spill-dir for the check. One that does not fit is written as it
    /// arrives, and keys are deleted only after its checksum; --max-deletes then fails after rows
    /// were written. With --no-header, a pipe is checked first only if it has at most 8 MiB, and
    /// ends within a second of its first bytes.
    ///
    /// The header says whether the data is raw. A raw value expires at its original time, by the
    /// clocks of the machines that ran the export and the import. An expired value is not written.
    ///
    /// After JSON is decoded, keys and values still have the escapes below. So in JSON that you
    /// type or generate, write each backslash four times: `"C:\\\\temp"` stores `C:\temp`, but `"C:\\temp"` stores a tab.
    #[command(after_long_help = ESCAPES)]
    Import(ImportArgs),
    /// Copy a range to another cluster or keyspace, and then its changes. The source must not be an API v1 cluster that
    /// takes raw writes.
    ///
    /// After the first copy, readers of the target see each transaction of the source whole or not at all. Nothing else
    /// may write that range of the target.
    ///
    /// It prints its lag every second, until Ctrl-C. Repeating the command resumes it, and ends a mirror of the same
    /// range that still runs. --pd, --keyspace and the TLS options are those of the source. --timeout does not limit its
    /// writes.
    ///
    /// The target inherits no connection option of the source: it has --target-keyspace and the
    /// other options that begin with --target. A mirror is refused if another one writes a
    /// different range that overlaps its own, or the same range from another source.
    ///
    /// It writes one transaction at a time, of about 4 MiB during the first copy. Each stores the
    /// checkpoint in the target, about once a second even without changes, so the target needs
    /// garbage collection.
    #[command(after_long_help = ESCAPES)]
    Mirror(Box<MirrorArgs>),
    /// Print the stores of the cluster, and mark those that do not respond. Only --check makes that a failure.
    ///
    /// A store is Up if PD's last heartbeat from it is at most 20 s old, Disconnected if that is
    /// older, and Down after 30 min (the default of PD's max-store-down-time). It is Offline while
    /// an operator removes it. Removed stores are not listed.
    ///
    /// A health check waits at most 2 s. --json always includes the health.
    Stores {
        /// Print the state, last heartbeat and version of healthy stores, too. The default on a terminal.
        #[arg(long, short)]
        long: bool,
        /// Fail if a store does not respond, or sends PD no heartbeats.
        #[arg(long)]
        check: bool,
    },
    /// Print the regions of a range, and mark replicas that are down, pending or on a store that does not respond.
    ///
    /// `DOWN on` and `pending on` list the stores whose replicas the region's leader reports as
    /// silent, or as lagging. `NO RESPONSE from` lists those that have failed the health check of
    /// this command, which waits at most 2 s.
    Regions {
        #[command(flatten)]
        range: RangeArgs,
        /// Fail if a region has no leader, or a replica that is down or does not respond.
        #[arg(long)]
        check: bool,
    },
    /// Print the locks of transactions, or remove those of transactions that have ended.
    Locks {
        #[command(flatten)]
        range: RangeArgs,
        /// Only locks of transactions that began so long ago.
        #[arg(long, default_value = "0s", value_parser = duration)]
        older_than: Duration,
        /// Remove the locks of transactions that have ended or expired.
        #[arg(long)]
        resolve: bool,
    },
    /// Remove old versions, once. Takes at least 100 s. `--status` only shows the state.
    ///
    /// Irreversible: the safe point of the whole cluster advances at once, and an interruption undoes nothing.
    /// Transactions older than --keep are rolled back. Do not use it on a cluster of TiDB.
    ///
    /// On a terminal and without --keep, it shows the safe point and asks first.
    Gc(GcArgs),
    /// Measure reads and writes. Writes keys that begin with `tikv-bench/`, and deletes them at the end.
    ///
    /// Without --workload, the calls choose their keys uniformly, and the run deletes all of
    /// `tikv-bench/`. A workload uses and deletes only a random prefix under it, so several can run
    /// at once.
    ///
    /// Latencies include retries after conflicts. The first call that fails ends the run without
    /// results. Ctrl-C ends it early: it prints what it has measured, and deletes its keys. After a
    /// second Ctrl-C or a failed deletion, it prints the prefix of the keys that are left.
    Bench(BenchArgs),
    /// Print a script with which a shell completes commands and options. Needs no cluster.
    ///
    /// For bash, add `eval "$(tikv completions bash)"` to ~/.bashrc. For zsh, add the same line
    /// with `zsh` to ~/.zshrc, after `compinit`. For fish, save the script as
    /// ~/.config/fish/completions/tikv.fish.
    Completions {
        /// bash, elvish, fish, powershell or zsh; or the path of one, as in $SHELL.
        #[arg(value_parser = shell)]
        shell: Shell,
    },
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct GcArgs {
    // The default is applied later, since only a retention time that the user has not chosen needs confirmation.
    #[arg(
        long,
        value_parser = duration,
        help = "How old the versions are that are kept [default: 10m]"
    )]
    pub(crate) keep: Option<Duration>,
    /// Do not ask for confirmation.
    #[arg(long, short)]
    pub(crate) yes: bool,
    /// Print the safe points and barriers, and change nothing.
    #[arg(long, conflicts_with_all = ["keep", "yes"])]
    pub(crate) status: bool,
    /// Only remove the barrier of this name, which --status shows. Its owner may then be unable to resume.
    #[arg(long, value_name = "NAME", conflicts_with_all = ["keep", "yes", "status"])]
    pub(crate) remove_barrier: Option<String>,
}

/// Which keys a command is about. All, if nothing is given.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct RangeArgs {
    /// Keys that begin like this.
    #[arg(long, value_parser = parse, conflicts_with_all = ["from", "to"])]
    prefix: Option<Key>,
    /// The lowest key, which is included.
    #[arg(long, value_parser = parse)]
    from: Option<Key>,
    /// The end, which is not included.
    #[arg(long, value_parser = parse)]
    to: Option<Key>,
}

impl RangeArgs {
    /// The range. Warns if no key can be in it.
    pub(crate) fn range(&self) -> KeyRange {
        self.nonempty_range().unwrap_or_else(|message| {
            warn(message);
            self.bounds()
        })
    }

    /// The range. Fails if no key can be in it.
    pub(crate) fn nonempty_range(&self) -> Result<KeyRange, String> {
        let range = self.bounds();
        if let Some(end) = range.end().filter(|_| range.is_empty()) {
            let reason = if end.is_empty() {
                "`--to` is empty; leave it out for a range without an end"
            } else if end == range.start() {
                "`--to` equals `--from`, and is not included"
            } else {
                "`--from` is after `--to`; swap them, also for a reverse scan"
            };
            return Err(format!("the range is empty: {reason}"));
        }
        Ok(range)
    }

    fn bounds(&self) -> KeyRange {
        match &self.prefix {
            Some(prefix) => KeyRange::prefix(prefix),
            None => KeyRange::new(self.from.clone().unwrap_or_default(), self.to.clone()),
        }
    }
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct WatchArgs {
    #[command(flatten)]
    pub(crate) range: RangeArgs,
    /// Start after a checkpoint, a time such as 2026-01-31T09:00:00Z, or a time ago such as 10m [default: now]
    #[arg(long, value_name = "TS", value_parser = Start::parse)]
    pub(crate) after: Option<Start>,
    /// Print the value before each change, too.
    ///
    /// It is a row `old` before the change, or `old_value` in JSON. An empty old value counts as
    /// none.
    #[arg(long)]
    pub(crate) old_values: bool,
    /// Hold back garbage collection with a barrier of this name, so that --after can resume later.
    ///
    /// It follows the printed checkpoints by 10 to 30 s, or less with a --barrier-ttl below 40s. On Linux, it also waits until
    /// the reader of a pipe has read beyond a checkpoint. Each consumer needs its own name.
    /// `gc --remove-barrier` removes it.
    #[arg(long, value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    pub(crate) barrier: Option<String>,
    /// How long the barrier stays, at least, after the last new checkpoint.
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = duration, requires = "barrier")]
    pub(crate) barrier_ttl: Duration,
    #[command(flatten)]
    pub(crate) feed: FeedArgs,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct BenchArgs {
    /// How many callers there are at the same time.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub(crate) callers: u32,
    /// For how long.
    #[arg(long, default_value = "10s", value_parser = bench_time)]
    pub(crate) time: Duration,
    /// How many of a hundred calls read.
    #[arg(long, default_value_t = 90, value_parser = clap::value_parser!(u32).range(..=100))]
    pub(crate) reads: u32,
    /// How many keys there are.
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) keys: u32,
    /// How long the values are, in bytes. With --workload, the default is 1000.
    ///
    /// The limits of `put` apply.
    #[arg(
        long,
        default_value_t = 64,
        default_value_if("workload", ArgPredicate::IsPresent, "1000"),
        value_parser = value_size
    )]
    pub(crate) value_bytes: usize,
    /// Run a core workload of YCSB on --keys records.
    ///
    /// Keys are hashed. A record is one value of random characters, which an update replaces as a
    /// whole. Reads, updates, inserts and read-modify-writes are the client's `get`, `put`,
    /// `insert` and `update`. With --raw, an insert is a `put`, and a read-modify-write is a `get`
    /// and a `put`. The output has one more line, `all`, for all operations together.
    #[arg(long, ignore_case = true, conflicts_with = "reads")]
    pub(crate) workload: Option<Workload>,
    /// Which records the workload chooses. The default is latest for d, and zipfian for the others.
    ///
    /// zipfian is YCSB's scrambled distribution with the constant 0.99.
    #[arg(
        long,
        ignore_case = true,
        requires = "workload",
        conflicts_with = "reads"
    )]
    pub(crate) distribution: Option<Distribution>,
    /// Let concurrent writes share commits. Not with --raw, or the workloads c, d and e.
    ///
    /// Without --workload, this also replaces each write's transaction with the client's `put`,
    /// which saves a timestamp. To measure only group commit, compare runs of workload a, b or f.
    #[arg(long)]
    pub(crate) group_commit: bool,
}

impl BenchArgs {
    /// Refuses `--group-commit` if no call of the run could share a commit.
    fn check(&self, is_raw: bool) -> Result<(), &'static str> {
        match self.workload {
            _ if !self.group_commit => Ok(()),
            _ if is_raw => Err("raw writes have no commits; leave out `--group-commit` or `--raw`"),
            Some(Workload::C | Workload::D | Workload::E) => {
                Err("`--group-commit` does not apply to reads and inserts; use workload a, b or f")
            }
            None if self.reads == 100 => {
                Err("`--group-commit` needs writes; set `--reads` below 100")
            }
            _ => Ok(()),
        }
    }
}

fn value_size(text: &str) -> Result<usize, String> {
    let size = Some(size(text)?).filter(|size| *size <= 1 << 30);
    size.ok_or_else(|| "the maximum is 1 GiB".into())
}

/// Parses a duration that can be added to the clock.
fn bench_time(text: &str) -> Result<Duration, String> {
    let time = duration(text)?;
    match time <= Duration::from_secs(100 * 366 * 24 * 3600) {
        true => Ok(time),
        false => Err("the maximum is 100 years".into()),
    }
}

fn shell(text: &str) -> Result<Shell, &'static str> {
    Shell::from_shell_path(text.to_lowercase()).ok_or("write bash, elvish, fish, powershell or zsh")
}

fn address_pair(text: &str) -> Result<(String, String), &'static str> {
    let pair = text
        .split_once('=')
        .map(|(from, to)| (from.into(), to.into()));
    pair.ok_or("write FROM=TO, such as pd0:2379=127.0.0.1:2379")
}

fn tls(ca: &Option<PathBuf>, cert: &Option<PathBuf>, key: &Option<PathBuf>) -> Option<Tls> {
    let tls = Tls::ca_file(ca.as_ref()?);
    Some(match (cert, key) {
        (Some(cert), Some(key)) => tls.identity_files(cert, key),
        _ => tls,
    })
}

/// Connects with a [`WarningDriver`]. Calls have the timeout of connecting.
async fn warning_client(
    config: Config,
    pd: &str,
    option: &str,
    label: &'static str,
) -> tikv::Result<TransactionClient> {
    let driver = Arc::new(WarningDriver(TokioDriver::new(&config)?, label));
    let endpoints = Endpoints::from(pd).with_tls(config.tls.is_some());
    let mut protocol = ProtocolConfig::default();
    (protocol.keyspace, protocol.connect_timeout) = (config.keyspace, config.connect_timeout);
    (protocol.requests, protocol.txn) = (config.requests, config.txn);
    let connecting = TransactionClient::connect_on(driver, endpoints, protocol);
    let client = connected(pd, option, connecting).await?;
    Ok(client.with_timeout(config.connect_timeout))
}

/// Waits for a connection to the PD that `option` names, and says so if that takes long.
async fn connected<C>(
    pd: &str,
    option: &str,
    connecting: impl Future<Output = tikv::Result<C>>,
) -> tikv::Result<C> {
    let mut connecting = std::pin::pin!(connecting);
    match tokio::time::timeout(Duration::from_secs(1), connecting.as_mut()).await {
        Ok(connected) => connected,
        Err(_) => {
            // The client has accepted the addresses by now, so they contain no secret.
            let pd = Escaped::new(pd);
            note(format_args!(
                "waiting for PD at {pd} (`{option}` names another)"
            ));
            connecting.await
        }
    }
}

impl Args {
    /// Parses the command line, or exits.
    pub(crate) fn from_command_line() -> Self {
        let words = Vec::from_iter(std::env::args_os());
        let parsed = syntax::parse(Args::command(), &words).and_then(|matches| {
            let mut args = Args::from_arg_matches(&matches)?;
            args.has_default_timeout =
                matches.value_source("timeout") == Some(ValueSource::DefaultValue);
            args.warnings = warnings::of(&matches);
            args.warnings
                .extend(warnings::unquoted_time(&words).map(String::from));
            Ok(args)
        });
        parsed.unwrap_or_else(|error| error.exit())
    }

    /// Checks options that need others. Clap's `requires` does not see those on the other side of the command.
    pub(crate) fn check(&self) -> Result<(), &'static str> {
        if matches!(self.command, Command::Put(PutArgs { ttl: Some(_), .. })) && !self.raw {
            return Err("`--ttl` needs `--raw`");
        }
        if matches!(
            self.command,
            Command::Get(GetArgs { at: Some(_), .. })
                | Command::Scan(ScanArgs { at: Some(_), .. })
                | Command::Export(ExportArgs { at: Some(_), .. })
        ) && self.raw
        {
            return Err("raw data has no earlier states; leave out `--at` or `--raw`");
        }
        if self.timeout.is_zero() {
            return Err("`--timeout` must be longer than zero");
        }
        let feed = match &self.command {
            Command::Watch(watch) if watch.barrier_ttl.is_zero() => {
                return Err("`--barrier-ttl` must be longer than zero");
            }
            Command::Watch(watch) => Some(&watch.feed),
            Command::Mirror(mirror) => Some(&mirror.feed),
            _ => None,
        };
        feed.map_or(Ok(()), FeedArgs::check)?;
        let is_import = matches!(self.command, Command::Import(_));
        if self.max_value_bytes.is_some() && !self.raw && !is_import {
            return Err("`--max-value-bytes` needs `--raw`");
        }
        if let Command::Get(get) = &self.command
            && get.value_file.is_some()
            && (get.keys.len() > 1 || self.json)
        {
            return Err("`get --value-file` takes one key, and no `--json`");
        }
        if self.cert.is_some() != self.client_key.is_some() {
            return Err("give both `--cert` and `--client-key`, or neither");
        }
        if self.cert.is_some() && self.ca.is_none() {
            return Err("`--cert` needs `--ca`");
        }
        match self.command {
            Command::Bench(ref bench) => bench.check(self.raw),
            Command::Watch(_) if self.raw => {
                Err("only the changes of transactions can be watched; leave out `--raw`")
            }
            Command::Mirror(_) if self.raw => {
                Err("raw data has no change feed; copy it with `export` and `import`")
            }
            Command::Locks { .. } | Command::Gc(_) if self.raw => {
                Err("raw data has neither locks nor old versions; leave out `--raw`")
            }
            _ => Ok(()),
        }
    }

    /// The limit of a value that is written at this key.
    pub(crate) fn value_limit(&self, key: &Key) -> ValueLimit {
        match self.raw {
            true => ValueLimit::raw(self.max_value_bytes),
            false => ValueLimit::Entry {
                key: key.clone(),
                limit: self.config().txn.max_entry_bytes,
            },
        }
    }

    /// Writes with a new client, and waits for its background work. Ending the process earlier would leave locks.
    pub(crate) async fn with_client(
        &self,
        write: impl AsyncFnOnce(&TransactionClient) -> tikv::Result<()>,
    ) -> tikv::Result<()> {
        let client = self.client().await?;
        let written = write(&client).await;
        client.close(self.timeout).await;
        written
    }

    /// The time that `stores` and `regions` wait for a store. It includes connecting, so it is longer than the default.
    pub(crate) fn probe_timeout(&self) -> Duration {
        (self.timeout / 2).clamp(Duration::from_millis(1), Duration::from_secs(2))
    }

    /// The timeout of each call of an export, an import or a deletion in batches that has started.
    /// The default outlasts the restart of a store, since a pipe can't be resumed.
    pub(crate) fn copy_timeout(&self) -> Duration {
        match self.has_default_timeout {
            true => Duration::from_secs(600),
            false => self.timeout,
        }
    }

    pub(crate) fn config(&self) -> Config {
        let mut config = Config::default();
        if matches!(
            self.command,
            Command::Stores { .. } | Command::Regions { .. }
        ) {
            config.stores.liveness_timeout = self.probe_timeout();
        }
        config.connect_timeout = self.timeout;
        // A row must arrive within one attempt, so a longer `--timeout` has to lengthen attempts.
        // Half of it leaves time to repeat a request whose response was lost.
        let attempt = Duration::from_secs(3600).min(self.timeout / 2);
        config.requests.timeout = config.requests.timeout.max(attempt);
        config.requests.range_timeout = config.requests.range_timeout.max(attempt);
        config.grpc.address_map = self.address_map.iter().cloned().collect();
        config.keyspace = self.keyspace.as_deref().map(Into::into);
        config.tls = tls(&self.ca, &self.cert, &self.client_key);
        match &self.command {
            // With any limit, pages have their own connections and are cancelled at their timeout.
            // So the next request does not wait behind a page that was too large.
            Command::Scan(_) => config.grpc.max_read_bytes = u32::MAX as usize,
            Command::Export(export) => export.limit.apply(&mut config),
            Command::Mirror(mirror) => mirror.limit.apply(&mut config),
            Command::Import(import) => {
                import.limit.apply(&mut config);
                if let Some(bytes) = self.max_value_bytes {
                    (config.txn.max_entry_bytes, config.txn.max_bytes) = (bytes, usize::MAX);
                }
            }
            _ => {}
        }
        config
    }

    /// The configuration for the writes of an import after a timeout. A row may take long then, and
    /// behind a proxy with large buffers, so does the ping that follows it. A new attempt or a new
    /// connection would only add a copy of the row to the link.
    pub(crate) fn slow_link_config(&self) -> Config {
        let mut config = self.config();
        let row_time = Duration::from_secs(3600).min(long_timeout(self.copy_timeout()));
        config.requests.timeout = config.requests.timeout.max(row_time);
        config.grpc.keepalive_timeout = config.grpc.keepalive_timeout.max(row_time);
        config
    }

    /// A client of transactions.
    pub(crate) async fn client(&self) -> tikv::Result<TransactionClient> {
        self.client_with(self.config()).await
    }

    pub(crate) async fn client_with(&self, config: Config) -> tikv::Result<TransactionClient> {
        let client = connected(&self.pd, "--pd", config.connect(&*self.pd)).await?;
        Ok(client.with_timeout(self.timeout))
    }

    /// A client of transactions that prints the warnings of its change feeds.
    pub(crate) async fn feed_client(&self) -> tikv::Result<TransactionClient> {
        let label = match self.command {
            Command::Mirror(_) => AT_SOURCE,
            _ => "",
        };
        warning_client(self.config(), &self.pd, "--pd", label).await
    }

    /// A client of the target of a mirror.
    pub(crate) async fn target_client(
        &self,
        target: &TargetArgs,
    ) -> tikv::Result<TransactionClient> {
        // This begins to read the source's pipes, which one program may write before the target's.
        // Its errors are reported when the source is needed.
        let _ = self.config().validate();
        let config = target.config(self.config());
        warning_client(config, &target.address, "--target", AT_TARGET).await
    }

    /// A client of raw data.
    pub(crate) async fn raw_client(&self) -> tikv::Result<RawClient> {
        self.raw_client_with(self.config()).await
    }

    pub(crate) async fn raw_client_with(&self, config: Config) -> tikv::Result<RawClient> {
        let client = connected(&self.pd, "--pd", config.connect_raw(&*self.pd)).await?;
        Ok(client.with_timeout(self.timeout))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Args::command().debug_assert();
    }
}
