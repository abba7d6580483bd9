//! The cost of a process, measured from outside: its instructions or its CPU time.

use std::path::Path;
use std::process::Command;

use crate::Result;
use crate::numbers::processor_time_of;

/// The command that runs a program under callgrind, which counts instructions outside the kernel.
pub fn under_callgrind(program: &Path) -> Command {
    let mut command = Command::new("valgrind");
    // Without fair scheduling, a thread that spins keeps the others from running.
    command.args(["--tool=callgrind", "--fair-sched=yes"]);
    command.arg("--callgrind-out-file=/dev/null").arg(program);
    // callgrind can't follow the signals with which Go preempts goroutines.
    command.env("GODEBUG", "asyncpreemptoff=1");
    command
}

/// The number of instructions in what callgrind has printed.
pub fn instructions(printed: &str) -> Result<f64> {
    let count = printed.split_once("Collected :").map(|(_, rest)| rest);
    let count = count.and_then(|rest| rest.split_whitespace().next()?.parse().ok());
    Ok(count.ok_or(format!("callgrind has printed no count:\n{printed}"))?)
}

/// The CPU time of a process so far, in µs.
pub fn processor_micros(pid: u32) -> Result<f64> {
    let time = processor_time_of(&pid.to_string());
    Ok(time
        .ok_or(format!("no process {pid} in /proc"))?
        .as_secs_f64()
        * 1e6)
}
