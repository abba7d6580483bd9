//! Counts instructions by running this program again under valgrind's callgrind.
//!
//! Callgrind recognizes the three marker functions by their names, which needs no unsafe code. Each
//! ends with another constant, so that the compiler neither merges them nor makes a tail call.

use std::any::type_name_of_val as name_of;
use std::collections::BTreeSet;
use std::hint::black_box;
use std::process::Command;
use std::{env, fs, io};

/// Counts the instructions of `work`.
#[inline(never)]
pub(crate) fn count(work: &mut dyn FnMut()) {
    work();
    black_box("count");
}

/// Leaves out the instructions of `work`. Call it only within [`count`].
#[inline(never)]
pub(crate) fn skip(work: &mut dyn FnMut()) {
    work();
    black_box("skip");
}

/// Writes a numbered profile, and resets the counts.
#[inline(never)]
fn dump() {
    black_box("dump");
}

/// Gives `work` a profile of its own.
pub(crate) fn section<T>(work: impl FnOnce() -> T) -> T {
    dump();
    let output = work();
    dump();
    output
}

pub(crate) fn is_installed() -> bool {
    Command::new("valgrind").arg("--version").output().is_ok()
}

/// Whether [`run`] has started this process.
pub(crate) fn is_child() -> bool {
    env::var_os(CHILD_VARIABLE).is_some()
}

/// Returns the instructions of each [`section`]. Their profiles stay in a folder beside the
/// program, under `names`.
pub(crate) fn run(names: &[&str]) -> io::Result<Vec<u64>> {
    let program = env::current_exe()?;
    let folder = program.with_extension("callgrind");
    if folder.exists() {
        fs::remove_dir_all(&folder)?;
    }
    fs::create_dir(&folder)?;
    let status = Command::new("valgrind")
        .args(["--tool=callgrind", "--quiet", "--collect-atstart=no"])
        .args(["--dump-instr=yes", "--dump-line=no", "--compress-pos=no"])
        .args(["--compress-strings=no", "--callgrind-out-file=part"])
        .arg(format!("--toggle-collect={}", name_of(&count)))
        .arg(format!("--toggle-collect={}", name_of(&skip)))
        .arg(format!("--dump-before={}", name_of(&dump)))
        .arg(program)
        .args(env::args_os().skip(1))
        .env(CHILD_VARIABLE, "1")
        .current_dir(&folder)
        .status()?;
    if !status.success() {
        return Err(io::Error::other(status.to_string()));
    }
    eprintln!("profiles for callgrind_annotate: {}", folder.display());

    fs::remove_file(folder.join("part"))?;
    let part = |number: usize| folder.join(format!("part.{number}"));
    let mut counts = Vec::new();
    for (index, name) in names.iter().enumerate() {
        let profile = fs::read_to_string(part(2 * index + 2))?;
        fs::remove_file(part(2 * index + 1))?;
        fs::remove_file(part(2 * index + 2))?;
        // callgrind_annotate misreads the calls that began before the section.
        fs::write(folder.join(name), profile.replace("calls=0 ", "calls=1 "))?;
        let is_client_alone = profile.contains("tikv_core::") && !profile.contains("Servers::");
        let count = instructions(&profile).filter(|_| is_client_alone);
        let invalid = || io::Error::other(format!("`{name}` is no profile of the client alone"));
        counts.push(count.ok_or_else(invalid)?);
    }
    Ok(counts)
}

/// The total of a profile, with a fixed cost for each call of the allocator. Its real cost depends
/// on the state of the heap, which the simulated cluster and earlier sections change.
fn instructions(profile: &str) -> Option<u64> {
    let cost = |line: &str| line.split(' ').nth(1).unwrap_or("0").parse::<u64>().ok();
    let (mut lines, mut function, mut callee) = (profile.lines(), "", "");
    let (mut total, mut real_cost) = (None, 0);
    // A profile's numbers of calls include the uncounted code. The executions of a function's
    // first instruction do not.
    let (mut entry_points, mut executions) = (BTreeSet::new(), Vec::new());
    while let Some(line) = lines.next() {
        match line.split_once(['=', ' ']) {
            Some(("totals:", _)) => total = cost(line),
            Some(("fn", name)) => function = name,
            Some(("cfn", name)) => callee = name,
            // `calls=COUNT ENTRY_POINT`, and then `ADDRESS INCLUSIVE_COST`.
            Some(("calls", call)) => {
                let inclusive = cost(lines.next()?)?;
                if ALLOCATOR.contains(&callee) && !ALLOCATOR.contains(&function) {
                    entry_points.insert(call.split(' ').nth(1)?);
                    real_cost += inclusive;
                }
            }
            Some((address, _)) if address.starts_with("0x") && ALLOCATOR.contains(&function) => {
                executions.push((address, cost(line)?));
            }
            _ => {}
        }
    }
    executions.retain(|(address, _)| entry_points.contains(address));
    let calls: u64 = executions.iter().map(|(_, count)| count).sum();
    Some(total?.checked_sub(real_cost)? + calls * ALLOCATOR_COST)
}

const CHILD_VARIABLE: &str = "SPEED_UNDER_CALLGRIND";
const ALLOCATOR: [&str; 5] = ["malloc", "calloc", "realloc", "posix_memalign", "free"];
/// About the mean of glibc's allocator in these profiles.
const ALLOCATOR_COST: u64 = 80;
