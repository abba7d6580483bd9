//! Writes the measurements of the faults as tab-separated values, from which `just charts` draws.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;
use std::time::Duration;

use super::Result;
use super::clients::Program;
use super::faults::FaultRun;
use super::statistics::{Statistics, late_failures};

const COLUMNS: &str = "event\ttimeout_s\tround\tclient\tcalls\tfailed\tlate_failures\tslowest_s\t\
                       waiting_s\tstore_requests\tpd_requests";

/// The file of `--raw`. Without that option, it discards its lines.
pub struct RawFile(Box<dyn Write>);

impl RawFile {
    pub fn create(path: Option<&Path>) -> Result<Self> {
        let mut file: Box<dyn Write> = match path {
            Some(path) => {
                let file = File::create(path);
                Box::new(file.map_err(|error| format!("{}: {error}", path.display()))?)
            }
            None => Box::new(io::sink()),
        };
        writeln!(file, "{COLUMNS}")?;
        Ok(RawFile(file))
    }

    /// Writes one line for each client. Only a stall has a number of late failures.
    pub fn write(
        &mut self,
        event: &str,
        timeout: Duration,
        round: u8,
        programs: &[Program],
        run: &FaultRun,
    ) -> io::Result<()> {
        for (program, measured) in programs.iter().zip(&run.measured) {
            let statistics = Statistics::of(&measured.calls);
            let late = run.moved_at.map(|at| late_failures(&measured.calls, at));
            let [to_stores, to_pd] = measured.requests;
            writeln!(
                self.0,
                "{event}\t{}\t{round}\t{}\t{}\t{}\t{}\t{:.2}\t{:.2}\t{to_stores}\t{to_pd}",
                timeout.as_secs_f64(),
                program.title,
                measured.calls.len(),
                statistics.failed,
                late.map(|count| count.to_string()).unwrap_or_default(),
                statistics.slowest.as_secs_f64(),
                statistics.waiting.as_secs_f64(),
            )?;
        }
        Ok(())
    }
}
