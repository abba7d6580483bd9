//! The options of `export`, `import` and `mirror`.

use std::path::PathBuf;
use std::time::Duration;

use tikv::Config;
use tikv::config::PageSizing;

use super::{FeedArgs, RangeArgs, address_pair, tls};
use crate::units::{duration, size};

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ExportArgs {
    #[command(flatten)]
    pub(crate) range: RangeArgs,
    /// The file to write, compressed if its name ends in .gz; `-` is standard output.
    #[arg(long, short, value_name = "FILE", default_value = "-")]
    pub(crate) output: PathBuf,
    /// Replace FILE if it exists, once the export is complete.
    #[arg(long)]
    pub(crate) overwrite: bool,
    /// How long an interrupted export can be resumed. It holds back garbage collection for up to a third longer.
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
    #[arg(long, conflicts_with = "overwrite")]
    pub(crate) verify: bool,
    /// Read rows of `tikv scan --json`, or a part of an export. They have no range, so no other key is compared or deleted.
    ///
    /// The rows may be in any order, but each key should occur once. Raw data needs --raw, and the
    /// rows of `scan` have no TTLs. If you edit a row, remove its `crc`.
    #[arg(long)]
    pub(crate) no_header: bool,
    #[command(flatten)]
    pub(crate) limit: LimitArgs,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct MirrorArgs {
    #[command(flatten)]
    pub(crate) range: RangeArgs,
    /// Let the first copy replace the data that the target has in the range, and DELETE the keys that the source lacks.
    #[arg(long)]
    pub(crate) overwrite: bool,
    /// End when the target has everything that was committed before this command began.
    #[arg(long)]
    pub(crate) once: bool,
    /// Remove the mirror's checkpoint from the target and its barrier from the source, and end. The data stays.
    #[arg(long)]
    pub(crate) forget: bool,
    /// How long a stopped mirror can be resumed. It holds back the source's garbage collection for up to a third longer.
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

#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct LimitArgs {
    /// Copy at most so many bytes of keys and values per second, such as 20MiB.
    #[arg(long, value_name = "BYTES", value_parser = rate)]
    pub(crate) rate: Option<usize>,
    /// Read so many rows at once, to limit the memory if very large rows follow small ones [default: about 4 MiB,
    /// judging by the rows so far]
    #[arg(long, value_name = "ROWS", value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub(crate) page_size: Option<u32>,
}

impl LimitArgs {
    pub(super) fn apply(self, config: &mut Config) {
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
    #[arg(long, value_name = "FILE")]
    target_ca: Option<PathBuf>,
    /// As --cert, for the target.
    #[arg(long, value_name = "FILE", requires_all = ["target_ca", "target_client_key"])]
    target_cert: Option<PathBuf>,
    /// As --client-key, for the target.
    #[arg(long, value_name = "FILE", requires = "target_cert")]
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

fn barrier_ttl(text: &str) -> Result<Duration, String> {
    let ttl = Some(duration(text)?).filter(|ttl| !ttl.is_zero());
    ttl.ok_or_else(|| "it must be longer than zero".into())
}

fn rate(text: &str) -> Result<usize, String> {
    let rate = size(text.trim_end().trim_end_matches("/s"))?;
    let rate = Some(rate).filter(|rate| *rate > 0);
    rate.ok_or_else(|| "it must be more than zero".into())
}
