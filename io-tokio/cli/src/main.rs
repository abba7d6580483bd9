//! `tikv`: a command line for TiKV.
//!
//! | file | what is there |
//! |---|---|
//! | `args` | what can be written on the command line |
//! | `key` | keys as text |
//! | `units` | durations and sizes as text |
//! | `output` | text with colours, or JSON |
//! | `failure` | messages on standard error, and exit statuses |
//! | `background` | warnings and progress that must not block |
//! | `signal` | Ctrl-C |
//! | `open_files` | the limit on open files |
//! | `stream` | the difference between files and streams |
//! | `question` | confirmations |
//! | `value_limit` | the largest value of a write |
//! | `data` | `get`, `put`, `scan` |
//! | `delete` | `delete` |
//! | `start` | points in time as text |
//! | `snapshot`, `scans` | the snapshot of `--at`, and long scans |
//! | `steps` | smaller steps after a timeout |
//! | `lease` | a GC barrier that only progress renews |
//! | `watch`, `feed_events` | `watch`, and its warnings |
//! | `copy` | `export`, `import`, `mirror` |
//! | `health` | `stores`, `regions` |
//! | `cluster` | `locks` |
//! | `gc` | `gc` |
//! | `bench` | `bench` |
//! | `ycsb` | the operations of `bench --workload` |

mod args;
mod background;
mod bench;
mod cluster;
mod completions;
mod copy;
mod data;
mod delete;
mod failure;
mod feed_events;
mod gc;
mod health;
mod key;
mod lease;
#[cfg(unix)]
mod open_files;
mod output;
mod question;
mod scans;
mod signal;
mod snapshot;
mod start;
mod steps;
mod stream;
mod units;
mod value_limit;
mod watch;
mod ycsb;

use std::process::ExitCode;

use args::{Args, Command, GcArgs};
use failure::Failure;
use output::Output;

#[tokio::main]
async fn main() -> ExitCode {
    #[cfg(unix)]
    open_files::raise_limit();
    let result = run(Args::from_command_line()).await;
    background::flush();
    failure::report(result)
}

async fn run(args: Args) -> Result<(), Failure> {
    args.check()?;
    args.warnings.iter().for_each(background::warn);
    background::flush();
    let out = Output { json: args.json };
    match &args.command {
        Command::Get(get) => data::get(&args, out, get).await,
        Command::Put(put) => data::put(&args, put).await,
        Command::Delete(delete) => delete::run(&args, out, delete).await,
        Command::Scan(scan) => data::scan(&args, out, scan).await,
        Command::Watch(watch) => watch::run(&args, out, watch).await,
        Command::Export(export) => copy::export::run(&args, out, export).await,
        Command::Import(import) => copy::import::run(&args, out, import).await,
        Command::Mirror(mirror) => copy::mirror::run(&args, out, mirror).await,
        Command::Stores { long, check } => health::stores(&args, out, *long, *check).await,
        Command::Regions { range, check } => health::regions(&args, out, range, *check).await,
        Command::Locks {
            range,
            older_than,
            resolve,
        } => cluster::locks(&args, out, range, *older_than, *resolve).await,
        Command::Gc(GcArgs {
            remove_barrier: Some(name),
            ..
        }) => match gc::remove_barrier(args.client().await?, name).await? {
            true => Ok(()),
            false => Err(format!(
                "there is no barrier {name:?}; pass a name of `gc --status`, without `--keyspace`"
            )
            .into()),
        },
        Command::Gc(gc) if gc.status => gc::status(&args, out).await,
        Command::Gc(gc) => gc::run(&args, out, gc).await,
        Command::Bench(bench) => bench::run(&args, out, bench).await,
        Command::Completions { shell } => completions::print(*shell),
    }
}
