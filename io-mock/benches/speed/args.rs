//! The command line.

use std::time::Duration;

pub(crate) const USAGE: &str = "\
usage: cargo bench -p tikv-mock --bench speed -- [OPTION...] [FILTER...]

  FILTER           a part of `calls/NAME` or `busy/NAME`, such as `calls/` or `busy/put 64x1`
  --seeds N        the runs of each cell of busy keys (default: more for a cell that varies more)
  --first-seed N   the seed of the first run (default: 1)
  --seconds N      the measured virtual time of each run (default: 2)
  --tsv            prints the lines of .ci/measure instead of tables";

/// The options that [`USAGE`] describes.
pub(crate) struct Args {
    filters: Vec<String>,
    pub(crate) seeds: Option<u64>,
    pub(crate) first_seed: u64,
    pub(crate) time: Duration,
    pub(crate) is_tsv: bool,
}

impl Args {
    pub(crate) fn parse() -> Result<Args, String> {
        let mut args = Args {
            filters: Vec::new(),
            seeds: None,
            first_seed: 1,
            time: Duration::from_secs(2),
            is_tsv: false,
        };
        let mut words = std::env::args().skip(1);
        while let Some(word) = words.next() {
            let mut number = || match words.next().map(|it| it.parse()) {
                Some(Ok(number @ 1..=1000)) => Ok(number),
                _ => Err(format!("{word} needs a number from 1 to 1000")),
            };
            match word.as_str() {
                "--bench" => {}
                "--seeds" => args.seeds = Some(number()?),
                "--first-seed" => args.first_seed = number()?,
                "--seconds" => args.time = Duration::from_secs(number()?),
                "--tsv" => args.is_tsv = true,
                _ if word.starts_with('-') => return Err(format!("no option {word}\n{USAGE}")),
                _ => args.filters.push(word),
            }
        }
        Ok(args)
    }

    pub(crate) fn selects(&self, part: &str, name: &str) -> bool {
        let path = format!("{part}/{name}");
        self.filters.is_empty() || self.filters.iter().any(|filter| path.contains(filter))
    }
}
