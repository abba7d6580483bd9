//! Seeds that failed once. They stay in the file, with one line why, and are run for ever.

use tikv_mock::ServerVersion;
use tikv_mock::sim::Faults;
use tikv_mock::workload::Workload;

/// A seed that failed once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KnownSeed {
    /// The seed.
    pub seed: u64,
    /// What it ran.
    pub workload: Workload,
    /// Which faults may happen in it.
    pub faults: Faults,
    /// The version of all servers; `None` if the seed draws versions.
    pub version: Option<ServerVersion>,
    /// `Some(false)` if it failed on servers that take no time.
    pub server_timing: Option<bool>,
    /// What went wrong.
    pub why: String,
}

/// The seeds of `tests/seeds.txt`.
///
/// # Errors
///
/// A line that is none.
pub fn known() -> Result<Vec<KnownSeed>, String> {
    parse(include_str!("../seeds.txt"))
}

/// Lines of `seed workload [faults] [@version] # why`: the faults that may happen, separated by commas;
/// without them, all. Without a version, the seed draws versions. Empty lines and comments are skipped.
///
/// A line `+ faults` takes these faults from the seeds above it, whose runs they would change.
/// `+ server-timing` does the same for the timing of real servers.
fn parse(text: &str) -> Result<Vec<KnownSeed>, String> {
    let mut known: Vec<KnownSeed> = Vec::new();
    for line in text.lines() {
        if line == "+ server-timing" {
            for seed in &mut known {
                seed.server_timing = Some(false);
            }
        } else if let Some(added) = line.strip_prefix('+') {
            let added: Faults = added.trim().parse()?;
            for seed in &mut known {
                seed.faults = added.iter().fold(seed.faults, Faults::without);
            }
        } else if !line.trim().is_empty() && !line.starts_with('#') {
            known.push(parse_seed(line)?);
        }
    }
    Ok(known)
}

fn parse_seed(line: &str) -> Result<KnownSeed, String> {
    let (what, why) = line
        .split_once('#')
        .ok_or_else(|| format!("{line:?} does not say why"))?;
    let (what, version) = match what.split_once('@') {
        Some((what, version)) => (what, Some(version.trim().parse::<ServerVersion>())),
        None => (what, None),
    };
    let mut words = what.split_whitespace();
    let (Some(seed), Some(workload), faults, None) =
        (words.next(), words.next(), words.next(), words.next())
    else {
        return Err(format!(
            "{line:?} is not `seed workload [faults] [@version] # why`"
        ));
    };
    Ok(KnownSeed {
        seed: seed.parse().map_err(|error| format!("{seed:?}: {error}"))?,
        workload: workload.parse()?,
        faults: faults.map_or(Ok(Faults::all()), str::parse)?,
        version: version.transpose().map_err(|error| error.to_string())?,
        server_timing: None,
        why: why.trim().to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_can_be_read() {
        known().unwrap();
    }

    #[test]
    fn added_faults_leave_earlier_seeds_alone() {
        let known = parse("7 bank split,merge # a\n+ merge\n8 bank # b\n").unwrap();
        assert_eq!(known[0].faults.to_string(), "split");
        assert_eq!(known[1].faults, Faults::all());
        let known = parse("7 bank # a\n+ server-timing\n8 bank # b\n").unwrap();
        assert_eq!(known[0].server_timing, Some(false));
        assert_eq!(known[1].server_timing, None);
    }

    #[test]
    fn each_line_says_seed_workload_and_why() {
        let known = parse("# a comment\n\n7 bank # lost update\n").unwrap();
        assert_eq!(known.len(), 1);
        assert_eq!((known[0].seed, known[0].workload), (7, Workload::Bank));
        assert_eq!(known[0].why, "lost update");
        assert_eq!(known[0].faults, Faults::all());
        let known = parse("8 write-skew link-partition,split # lost\n").unwrap();
        assert_eq!(known[0].faults.to_string(), "link-partition,split");
        assert_eq!(known[0].version, None);
        let known = parse("9 gc split @master # lost\n").unwrap();
        assert_eq!(known[0].version, Some(ServerVersion::MASTER));
        for wrong in [
            "7 bank",
            "x bank # why",
            "7 shop # why",
            "7 # why",
            "7 bank splat # why",
            "7 bank @8.5 # why",
        ] {
            assert!(parse(wrong).is_err(), "{wrong:?}");
        }
    }
}
