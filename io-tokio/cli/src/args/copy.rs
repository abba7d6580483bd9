//! The options of `export`, `import` and `mirror`.

use std::path::PathBuf;
use std::time::Duration;

use clap::ValueHint::FilePath;
use tikv::config::PageSizing;
use tikv::{Config, Key};

use super::feed::SpillArgs;
use super::{FeedArgs, RangeArgs, address_pair, tls};
use crate::key::parse;
use crate::start::Start;
use crate::units::{duration, size};

/// Four times the usual page of a scan.
const READ_BYTES_MAX: usize = 16 << 20;

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ExportArgs {
    #[command(flatten)]
    pub(crate) range: RangeArgs,
    /// The file to write, compressed if its name ends in .gz; `-` is standard output.
    #[arg(long, short, value_name = "FILE", value_hint = FilePath, default_value = "-")]
    pub(crate) output: PathBuf,
    /// Replace FILE if it exists, once the export is complete.
    #[arg(long)]
    pub(crate) overwrite: bool,
    /// Export an earlier state that GC still has: a timestamp, a time such as 2026-01-31T09:00:00Z, or a time ago such as 10m.
    #[arg(long, value_name = "TIME", value_parser = Start::parse_snapshot, allow_hyphen_values = true)]
    pub(crate) at: Option<Start>,
    /// Fail, and keep an earlier FILE, if the range has fewer rows.
    #[arg(long, value_name = "N")]
    pub(crate) min_rows: Option<u64>,
    /// Write binary values in Base64, which is smaller and faster than escapes. The file has version 2.
    #[arg(long)]
    pub(crate) base64: bool,
    /// How long after its last progress an export can be resumed. It holds back garbage collection for up to a third longer.
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = barrier_ttl)]
    pub(crate) barrier_ttl: Duration,
    #[command(flatten)]
    pub(crate) limit: LimitArgs,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ImportArgs {
    /// A file of `tikv export`, which may be compressed with gzip; `-` is standard input.
    pub(crate) file: PathBuf,
    /// Make the range equal to the file: replace values, and DELETE the keys that the file lacks.
    #[arg(long)]
    pub(crate) overwrite: bool,
    /// Write nothing. Print the first differences between the file and the cluster, and fail if there is one.
    ///
    /// It prints up to 20. Expiry times may differ by a minute, so a missing raw value that has
    /// less time left is ignored.
    #[arg(long, conflicts_with_all = ["overwrite", "dry_run"])]
    pub(crate) verify: bool,
    /// Read rows of `tikv scan --json`, or a part of an export. They have no range, so no other key is compared or deleted, and missing rows are not noticed.
    ///
    /// The rows may be in any order, and the last row of a key wins, except with --only-missing. Raw data needs --raw, and the
    /// rows of `scan` have no TTLs. If you edit a row, remove its `crc`. Keys and values have escapes
    /// besides those of JSON, so double each backslash before you encode them.
    #[arg(long)]
    pub(crate) no_header: bool,
    /// Write only the keys that the cluster lacks, and keep its other data. The application may be running.
    #[arg(long, conflicts_with_all = ["overwrite", "verify", "check"])]
    pub(crate) only_missing: bool,
    /// Only check that the file is complete and undamaged, and describe it. Needs no cluster.
    #[arg(long, conflicts_with_all = ["overwrite", "verify", "dry_run", "max_deletes"])]
    pub(crate) check: bool,
    /// Import only the file's keys that begin like this, and change no others. The whole file is checked.
    #[arg(long, value_parser = parse)]
    pub(crate) prefix: Option<Key>,
    /// Import only the file's keys that begin with OLD, with NEW in its place. Write `=` in a key as \x3d.
    #[arg(long, value_name = "OLD=NEW", value_parser = rename)]
    pub(crate) rename: Option<(Key, Key)>,
    #[command(flatten)]
    pub(crate) guard: GuardArgs,
    #[command(flatten)]
    pub(crate) spill: SpillArgs,
    #[command(flatten)]
    pub(crate) limit: LimitArgs,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct MirrorArgs {
    #[command(flatten)]
    pub(crate) range: RangeArgs,
    /// Let the first copy replace the data that the target has in the range, and DELETE the keys that the source lacks.
    ///
    /// This option and --max-deletes are only about the first copy, which keeps them when it is resumed without them. Later deletions of the source are always followed.
    #[arg(long)]
    pub(crate) overwrite: bool,
    /// End when the target has everything that was committed before this command began.
    ///
    /// With --verify, --status or --end, the command copies first, and then does that.
    #[arg(long)]
    pub(crate) once: bool,
    /// Remove the mirror: its checkpoint or the record of its end from the target, and its barrier from the source. The data stays.
    ///
    /// A new mirror can then start, so finish a move with --end instead. If the source does not respond within --timeout, the
    /// mirror ends, but the command fails; repeat it to remove the barrier.
    #[arg(long, group = "ending", conflicts_with = "dry_run")]
    pub(crate) forget: bool,
    /// Finish a move: as --forget, but leave a record in the target that refuses every mirror into the range until --forget.
    #[arg(long, group = "ending", conflicts_with_all = ["dry_run", "verify", "status", "max_lag"])]
    pub(crate) end: bool,
    /// With --forget or --end, do not contact the source, since it is lost or another cluster has its address.
    #[arg(long, requires = "ending", conflicts_with_all = ["dry_run", "verify", "status"])]
    pub(crate) source_lost: bool,
    /// Compare the target with the source at the checkpoint, and fail if they differ. Without --once, it writes nothing, and the mirror may be running.
    #[arg(long, conflicts_with_all = ["forget", "dry_run", "status"])]
    pub(crate) verify: bool,
    /// Print the state and lag of the mirror, and fail unless it is following. It also fails if the source responds, but lacks its barrier or history. Without --once, it writes nothing.
    #[arg(long, conflicts_with_all = ["forget", "dry_run"])]
    pub(crate) status: bool,
    /// With --status, also fail if the checkpoint is older than this.
    #[arg(long, value_name = "TIME", value_parser = duration, requires = "status")]
    #[arg(conflicts_with_all = ["forget", "dry_run", "verify"])]
    pub(crate) max_lag: Option<Duration>,
    #[command(flatten)]
    pub(crate) guard: GuardArgs,
    /// How long after its last progress a mirror can be resumed. It holds back the source's garbage collection for up to a third longer.
    ///
    /// A mirror also ends after errors if it has made no progress for this time.
    #[arg(long, value_name = "TIME", default_value = "24h", value_parser = barrier_ttl)]
    pub(crate) barrier_ttl: Duration,
    #[command(flatten)]
    pub(crate) feed: FeedArgs,
    #[command(flatten)]
    pub(crate) limit: LimitArgs,
    #[command(flatten)]
    pub(crate) target: TargetArgs,
}

/// A task of one `mirror` command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MirrorStep {
    Copy,
    Verify,
    Status,
    /// `--end` or `--forget`.
    End,
}

impl MirrorArgs {
    /// The first step, and the one that follows its success.
    pub(crate) fn steps(&self) -> (MirrorStep, Option<MirrorStep>) {
        let last = if self.verify {
            MirrorStep::Verify
        } else if self.status {
            MirrorStep::Status
        } else if self.end || self.forget {
            MirrorStep::End
        } else {
            return (MirrorStep::Copy, None);
        };
        // Scripts add `--forget` to the line of a mirror that can't resume.
        match self.once && !self.forget && !self.source_lost {
            true => (MirrorStep::Copy, Some(last)),
            false => (last, None),
        }
    }
}

/// The guards against a mistaken `--overwrite`.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct GuardArgs {
    /// Write nothing. Print how many keys would be added, deleted and replaced, and fail if the command would be refused.
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Fail if --overwrite would delete more keys: before the first write, or for a pipe that is not checked first, before the first deletion.
    #[arg(long, value_name = "N")]
    pub(crate) max_deletes: Option<u64>,
}

#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct LimitArgs {
    /// Copy at most so many bytes of keys and values per second, such as 20MiB.
    #[arg(long, value_name = "BYTES", value_parser = rate)]
    pub(crate) rate: Option<usize>,
    /// Read so many rows at once, to limit the memory of the stores if very large rows follow small ones [default: about 4 MiB,
    /// judging by the rows so far]
    #[arg(long, value_name = "ROWS", value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub(crate) page_size: Option<u32>,
}

impl LimitArgs {
    pub(super) fn apply(self, config: &mut Config) {
        config.grpc.max_read_bytes = READ_BYTES_MAX;
        if let Some(rows) = self.page_size {
            (config.requests.page_size, config.requests.page_sizing) = (rows, PageSizing::Fixed);
        }
    }
}

/// The connection to the target, which inherits none of the source's options for it.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct TargetArgs {
    /// Addresses of the target's PD, separated by commas.
    #[arg(long = "target", value_name = "ADDRESS")]
    pub(crate) address: String,
    /// As --keyspace, for the target.
    #[arg(long, value_name = "NAME")]
    target_keyspace: Option<String>,
    /// As --ca, for the target.
    #[arg(long, value_name = "FILE", value_hint = FilePath)]
    target_ca: Option<PathBuf>,
    /// As --cert, for the target.
    #[arg(long, value_name = "FILE", value_hint = FilePath, requires_all = ["target_ca", "target_client_key"])]
    target_cert: Option<PathBuf>,
    /// As --client-key, for the target.
    #[arg(long, value_name = "FILE", value_hint = FilePath, requires = "target_cert")]
    target_client_key: Option<PathBuf>,
    /// As --address-map, for the target.
    #[arg(long, value_name = "FROM=TO", value_parser = address_pair, value_delimiter = ',')]
    target_address_map: Vec<(String, String)>,
}

impl TargetArgs {
    /// Replaces the connection in the source's configuration.
    pub(super) fn config(&self, mut config: Config) -> Config {
        config.grpc.address_map = self.target_address_map.iter().cloned().collect();
        config.keyspace = self.target_keyspace.as_deref().map(Into::into);
        config.tls = tls(&self.target_ca, &self.target_cert, &self.target_client_key);
        // The source has accepted each entry and transaction, and `--max-bytes` bounds them.
        (config.txn.max_entry_bytes, config.txn.max_bytes) = (1 << 30, usize::MAX);
        config
    }
}

fn rename(text: &str) -> Result<(Key, Key), String> {
    match text.split_once('=').filter(|(_, new)| !new.contains('=')) {
        // With `--overwrite`, a shell variable that is not set would delete all other keys.
        Some((_, "")) => Err(r"NEW is missing; to remove the prefix, write 'OLD=\empty'".into()),
        Some((old, new)) => Ok((parse(old)?, parse(new)?)),
        None => Err(r"write OLD=NEW, such as shop/=restored/, and `=` in a key as \x3d".into()),
    }
}

fn barrier_ttl(text: &str) -> Result<Duration, String> {
    let ttl = Some(duration(text)?).filter(|ttl| !ttl.is_zero());
    ttl.ok_or_else(|| "it must be longer than zero".into())
}

fn rate(text: &str) -> Result<usize, String> {
    let rate = size(text.trim_end().trim_end_matches("/s"))?;
    let rate = Some(rate).filter(|rate| *rate > 0);
    rate.ok_or_else(|| "it must be more than zero".into())
}
