//! `tikv`: a command line for TiKV.
//!
//! | file | what is there |
//! |---|---|
//! | `args` | what can be written on the command line |
//! | `key` | keys as text |
//! | `output` | text with colours, or JSON |
//! | `data` | `get`, `put`, `delete`, `scan` |
//! | `cluster` | `stores`, `regions`, `locks`, `gc` |
//! | `bench` | `bench` |

mod args;
mod bench;
mod cluster;
mod data;
mod key;
mod output;

use std::io;
use std::process::ExitCode;

use clap::Parser;

use args::{Args, Command};
use output::Output;

/// Why a command has failed, as it is printed.
type Failure = Box<dyn std::error::Error + Send + Sync>;

#[tokio::main]
async fn main() -> ExitCode {
    let args = Args::parse();
    match run(args).await {
        Ok(()) => ExitCode::SUCCESS,
        // The reader has seen enough, as in `tikv scan | head`.
        Err(failure)
            if failure.downcast_ref().map(io::Error::kind) == Some(io::ErrorKind::BrokenPipe) =>
        {
            ExitCode::SUCCESS
        }
        Err(failure) => {
            anstream::eprintln!(
                "{}error:{} {failure}",
                output::ERROR,
                output::ERROR.render_reset()
            );
            ExitCode::FAILURE
        }
    }
}

async fn run(args: Args) -> Result<(), Failure> {
    args.check()?;
    let out = Output { json: args.json };
    match &args.command {
        Command::Get { keys } => data::get(&args, out, keys).await,
        Command::Put { key, value, ttl } => data::put(&args, key, value, *ttl).await,
        Command::Delete { keys } => data::delete(&args, keys).await,
        Command::Scan(scan) => data::scan(&args, out, scan).await,
        Command::Stores => cluster::stores(&args, out).await,
        Command::Regions { range } => cluster::regions(&args, out, range).await,
        Command::Locks { .. } | Command::Gc { .. } if args.raw => {
            Err("raw data has neither locks nor old versions; leave out `--raw`".into())
        }
        Command::Locks {
            range,
            older_than,
            resolve,
        } => cluster::locks(&args, out, range, *older_than, *resolve).await,
        Command::Gc { keep } => cluster::gc(&args, out, *keep).await,
        Command::Bench(bench) => bench::run(&args, out, bench).await,
    }
}
