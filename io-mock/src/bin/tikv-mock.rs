//! The program `tikv-mock`: serves a simulated cluster on loopback until Ctrl-C.

use std::collections::HashSet;
use std::io::{self, Write};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::builder::RangedU64ValueParser;
use clap::{Parser, ValueEnum};
use tikv_core::error::Escaped;
use tikv_mock::ServerVersion;
use tikv_mock::cluster::Config;
use tikv_mock::server::{GrpcCluster, GrpcClusterBuilder};
use tikv_proto::kvrpcpb::ApiVersion;

/// Serves a simulated TiKV cluster with its PD over gRPC.
///
/// The first line of the output has the address of PD. All data is in memory.
#[derive(Debug, Parser)]
#[command(version)]
struct Args {
    /// Number of stores. Each has its own port.
    #[arg(long, default_value_t = 3, value_parser = servers())]
    stores: u64,
    /// Number of regions, at most 65536. They split the key space evenly by the first two bytes.
    #[arg(long, default_value_t = 1)]
    regions: usize,
    /// Address of PD's first member. Other members and the stores get free ports of the same host.
    #[arg(long, default_value = "127.0.0.1:0")]
    pd_addr: SocketAddr,
    /// Number of PD's members. The first one leads.
    #[arg(long, default_value_t = 1, value_parser = servers())]
    pd_members: u64,
    /// The id by which clients distinguish this cluster from others.
    #[arg(long, value_name = "ID", default_value_t = Config::default().cluster_id,
        value_parser = clap::value_parser!(u64).range(1..))]
    cluster_id: u64,
    /// Storage API version. Default v1, or v2 with a keyspace.
    #[arg(long, value_enum)]
    api_version: Option<Api>,
    /// A keyspace to create, with regions of its own; may be given several times.
    #[arg(long, value_name = "NAME")]
    keyspace: Vec<String>,
    /// Encrypt connections to PD and the stores with DIR/cert.pem and DIR/key.pem. Both are created
    /// if neither exists, for localhost and 127.0.0.1.
    #[arg(long, value_name = "DIR")]
    tls: Option<PathBuf>,
    /// Serve the admin commands over HTTP at this address, by default at a free port. The second
    /// line of the output names it.
    #[arg(long, value_name = "ADDR", num_args = 0..=1, default_missing_value = "127.0.0.1:0")]
    admin_addr: Option<SocketAddr>,
    /// How often leaders advance the timestamp up to which stale reads are possible, in
    /// milliseconds, like TiKV's `resolved-ts.advance-ts-interval`. 0 disables it.
    #[arg(long, value_name = "MS", default_value_t = 20_000)]
    resolved_ts_interval_ms: u64,
    /// The version of TiKV and PD to simulate: a release such as 8.5.7, master, or master-2026-12.
    /// Calls that it lacks return UNIMPLEMENTED, and fields that it lacks are ignored. PD's HTTP API
    /// and its SafePointV2 calls always behave as on master.
    #[arg(long, value_name = "VERSION", default_value_t)]
    server_version: ServerVersion,
}

impl Args {
    /// The warnings about flags that do not have the effect which they name. Released scripts pass
    /// them, so they are not errors.
    fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        for (flag, given, max) in [
            ("stores", self.stores, u64::MAX),
            ("pd-members", self.pd_members, u64::MAX),
            ("regions", self.regions as u64, REGIONS_MAX),
        ] {
            let used = given.clamp(1, max);
            if used != given {
                warnings.push(format!("`--{flag} {given}` is out of range; using {used}"));
            }
        }
        let mut names = HashSet::new();
        for name in self.keyspace.iter().filter(|name| !names.insert(*name)) {
            let name = Escaped::new(name);
            warnings.push(format!("`--keyspace {name}` is repeated; creating it once"));
        }
        if !self.keyspace.is_empty() && self.api_version.is_some_and(|it| it != Api::V2) {
            warnings.push("clients can use `--keyspace` only with `--api-version v2`".into());
        }
        warnings
    }
}

/// The limit of [`GrpcClusterBuilder::even_regions`].
const REGIONS_MAX: u64 = 1 << 16;

/// Parses a number of servers. Each needs a port, which is bound only after all have been created.
fn servers() -> RangedU64ValueParser {
    RangedU64ValueParser::new().range(..=u64::from(u16::MAX))
}

/// The storage API version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Api {
    /// Keys as clients send them, no TTL.
    V1,
    /// Keys as clients send them, raw values with a TTL.
    V1ttl,
    /// Keys with the prefix of a keyspace.
    V2,
}

#[tokio::main]
async fn main() -> ExitCode {
    let args = Args::try_parse().unwrap_or_else(|error| {
        // The error repeats arguments, so it is made again from escaped ones.
        let escaped = std::env::args_os().map(|arg| Escaped::new(arg.display()).to_string());
        Args::try_parse_from(escaped).err().unwrap_or(error).exit()
    });
    for warning in args.warnings() {
        // A closed standard error must not stop the servers.
        let _ = writeln!(io::stderr(), "tikv-mock: warning: {warning}");
    }
    #[cfg(unix)]
    raise_open_files_limit();
    match serve(args).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("tikv-mock: {}", Escaped::new(error));
            ExitCode::FAILURE
        }
    }
}

fn builder(args: &Args) -> io::Result<GrpcClusterBuilder> {
    let default = match args.keyspace.is_empty() {
        true => Api::V1,
        false => Api::V2,
    };
    let api_version = match args.api_version.unwrap_or(default) {
        Api::V1 => ApiVersion::V1,
        Api::V1ttl => ApiVersion::V1ttl,
        Api::V2 => ApiVersion::V2,
    };
    let config = Config {
        api_version,
        cluster_id: args.cluster_id,
        stores: args.stores.max(1),
        pd_members: args.pd_members.max(1),
        ..Config::default()
    };
    let mut builder = GrpcCluster::builder()
        .config(config)
        .server_version(args.server_version)
        .even_regions(args.regions)
        .keyspaces(&args.keyspace)
        .pd_address(args.pd_addr)
        .resolved_ts_interval(Duration::from_millis(args.resolved_ts_interval_ms));
    if let Some(directory) = &args.tls {
        builder = builder.tls(directory);
    }
    Ok(builder)
}

async fn serve(args: Args) -> io::Result<()> {
    let cluster = builder(&args)?.start().await?;
    // Registered before the first line is printed, so that a signal sent right after it is handled.
    let shutdown = shutdown()?;
    let mut out = io::stdout();
    writeln!(
        out,
        "listening pd={} stores={}",
        cluster.pd_address(),
        cluster.stores().count()
    )?;
    if let Some(address) = args.admin_addr {
        let address = cluster.serve_admin(address).await?;
        writeln!(out, "admin={address}")?;
    }
    // A pipe would buffer the lines.
    out.flush()?;
    shutdown.await?;
    cluster.stop().await;
    Ok(())
}

/// Raises the soft limit to the hard one, since each store needs a port and its connections. If
/// that fails, a small cluster still has enough.
#[cfg(unix)]
fn raise_open_files_limit() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

    /// The highest soft limit that macOS accepts in all its versions, whatever the hard limit is.
    const OPEN_MAX: u64 = 10_240;
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let set = |current| setrlimit(Resource::Nofile, Rlimit { current, maximum });
    if set(maximum).is_err() && current.is_some_and(|it| it < OPEN_MAX) {
        let _ = set(Some(OPEN_MAX));
    }
}

/// Listens for SIGINT and SIGTERM.
#[cfg(unix)]
fn shutdown() -> io::Result<impl Future<Output = io::Result<()>>> {
    use tokio::signal::unix::{SignalKind, signal};
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
        Ok(())
    })
}

/// Listens for Ctrl-C.
#[cfg(not(unix))]
fn shutdown() -> io::Result<impl Future<Output = io::Result<()>>> {
    Ok(tokio::signal::ctrl_c())
}
