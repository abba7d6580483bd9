//! The options of `get`, `put`, `delete` and `scan`.

use std::path::PathBuf;
use std::time::Duration;

use clap::ValueHint::FilePath;
use tikv::Key;

use super::RangeArgs;
use crate::key::parse;
use crate::start::Start;
use crate::units::duration;

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct GetArgs {
    #[arg(required = true, value_parser = parse)]
    pub(crate) keys: Vec<Key>,
    /// Print nothing for a missing key, and do not fail.
    #[arg(long)]
    pub(crate) allow_missing: bool,
    /// Write the bytes of one key's value to this file as they are; `-` is standard output.
    #[arg(long, value_name = "FILE", value_hint = FilePath, conflicts_with = "allow_missing")]
    pub(crate) value_file: Option<PathBuf>,
    /// Read an earlier state that GC still has: a timestamp, a time such as 2026-01-31T09:00:00Z, or a time ago such as 10m.
    #[arg(long, value_name = "TIME", value_parser = Start::parse_snapshot, allow_hyphen_values = true)]
    pub(crate) at: Option<Start>,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct PutArgs {
    #[arg(value_parser = parse)]
    pub(crate) key: Key,
    /// The value, in which a backslash begins an escape. For JSON and other data, use --value-file.
    #[arg(value_parser = parse, required_unless_present = "value_file")]
    pub(crate) value: Option<Key>,
    /// Write the bytes of this file as they are, with any final newline; `-` is standard input.
    #[arg(long, value_name = "FILE", value_hint = FilePath, conflicts_with = "value")]
    pub(crate) value_file: Option<PathBuf>,
    /// After which time the value disappears, or up to a second earlier. Needs --raw, and TTL enabled in TiKV.
    #[arg(long, value_parser = duration)]
    pub(crate) ttl: Option<Duration>,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct DeleteArgs {
    #[arg(required_unless_present = "prefix", value_parser = parse)]
    pub(crate) keys: Vec<Key>,
    /// Delete all keys that begin like this. Asks first, and needs --yes in a script.
    #[arg(long, value_parser = parse, conflicts_with = "keys")]
    pub(crate) prefix: Option<Key>,
    /// Do not ask for confirmation.
    #[arg(long, short)]
    pub(crate) yes: bool,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ScanArgs {
    #[command(flatten)]
    pub(crate) range: RangeArgs,
    /// Print no more rows than this.
    #[arg(long, default_value = "100", default_value_if("count", "true", None))]
    pub(crate) limit: Option<usize>,
    /// Print all rows, without a limit.
    #[arg(long, conflicts_with = "limit")]
    pub(crate) all: bool,
    /// Begin with the last row. --from is still the lowest key.
    #[arg(long)]
    pub(crate) reverse: bool,
    /// Print no values.
    #[arg(long)]
    pub(crate) keys_only: bool,
    /// Print only the number of rows. It counts all of them, unless you pass --limit.
    #[arg(long)]
    pub(crate) count: bool,
    /// Read an earlier state that GC still has: a timestamp, a time such as 2026-01-31T09:00:00Z, or a time ago such as 10m.
    #[arg(long, value_name = "TIME", value_parser = Start::parse_snapshot, allow_hyphen_values = true)]
    pub(crate) at: Option<Start>,
}
