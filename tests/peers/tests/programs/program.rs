//! Programs and cases, and their text.
//!
//! A case is `PROGRAM | PROGRAM @ SCHEDULE`, with `latches` at its end if the layer has local
//! latches. The programs are named `A`, `B` and `C`. Each letter of the schedule gives its program
//! one [slot](crate::schedule). A program is `OPTIONS: STEP; STEP`.
//!
//! | option | meaning |
//! |---|---|
//! | `pessimistic`, `optimistic`, `async`, `one_pc` | the options of its transactions |
//! | `retry_call` | it repeats a lock call that has a conflict, where others begin again |
//!
//! There are two rows in two regions. `x` exists at the start, and `y` does not. A program writes
//! its name and all that it has read, so the stored values show each lost update.

use std::fmt;
use std::sync::Arc;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Row {
    X,
    Y,
}

pub const ROWS: [Row; 2] = [Row::X, Row::Y];

/// The values of both rows.
pub type Data = [Option<String>; 2];

pub fn initial_data() -> Data {
    [Some("0".into()), None]
}

/// The calls without a row take both. Reverse scans have a limit of one row.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Call {
    /// Only begins the transaction. Without it, the first step does that.
    Begin,
    Get(Row),
    KeyExists(Row),
    BatchGet,
    Scan,
    ScanKeys,
    ScanReverse,
    ScanKeysReverse,
    /// Reads through a snapshot at the start timestamp.
    SnapshotGet(Row),
    SnapshotScan,
    GetForUpdate(Row),
    BatchGetForUpdate,
    Lock(Row),
    LockBoth,
    Put(Row),
    Insert(Row),
    Delete(Row),
    /// Deletes `x`, and writes `y`.
    BatchMutate,
    Commit,
    Rollback,
}

impl Call {
    /// The rows that it locks in a pessimistic transaction.
    pub fn locks(self) -> &'static [Row] {
        use Call::*;
        match self {
            GetForUpdate(row) | Lock(row) | Put(row) | Insert(row) | Delete(row) => match row {
                Row::X => &[Row::X],
                Row::Y => &[Row::Y],
            },
            BatchGetForUpdate | LockBoth | BatchMutate => &ROWS,
            _ => &[],
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Action {
    Call(Call),
    /// Repeats the previous call, if that was dropped.
    Again,
    /// If the commit was dropped, rolls back and ends.
    GiveUp,
    /// If the commit was dropped, begins again, and keeps the old transaction in scope.
    Restart,
    /// Has an effect outside of TiKV, which depends on the reads.
    Act,
    /// Rolls back and ends if the reads are those of a program that runs alone.
    EndIfUnchanged,
    /// Rolls back and ends otherwise.
    EndIfChanged,
}

/// The request of a call that is slow. It arrives in the step's last slot.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Slow {
    /// The first that locks or prewrites this row.
    Locking(Row),
    /// The commit of the primary, so that the commit stops between its phases.
    Decision,
}

#[derive(Clone, Copy, Debug)]
pub struct Step {
    pub action: Action,
    pub slow: Option<Slow>,
    /// Whether the call is dropped in the step's last slot, if it has not returned by then.
    pub is_dropped: bool,
}

impl Step {
    /// A step without slots runs in the first slot of the next one.
    pub fn slots(&self) -> usize {
        match self.action {
            Action::Act | Action::EndIfUnchanged | Action::EndIfChanged => 0,
            _ => 1 + usize::from(self.slow.is_some() || self.is_dropped),
        }
    }

    fn parse(text: &str) -> Self {
        let mut words = Vec::from_iter(text.split_whitespace());
        let is_dropped = words.pop_if(|word| *word == "dropped").is_some();
        let slow = words.pop_if(|word| word.starts_with("slow="));
        let slow = slow.map(|word| match &word["slow=".len()..] {
            "decision" => Slow::Decision,
            name => Slow::Locking(parse_row(name)),
        });
        let action = match words[..] {
            ["again"] => Action::Again,
            ["give_up"] => Action::GiveUp,
            ["restart"] => Action::Restart,
            ["act"] => Action::Act,
            ["end_if_unchanged"] => Action::EndIfUnchanged,
            ["end_if_changed"] => Action::EndIfChanged,
            _ => Action::Call(parse_call(&words)),
        };
        Step {
            action,
            slow,
            is_dropped,
        }
    }
}

fn parse_call(words: &[&str]) -> Call {
    match *words {
        ["begin"] => Call::Begin,
        ["get", row] => Call::Get(parse_row(row)),
        ["key_exists", row] => Call::KeyExists(parse_row(row)),
        ["batch_get"] => Call::BatchGet,
        ["scan"] => Call::Scan,
        ["scan_keys"] => Call::ScanKeys,
        ["scan_reverse"] => Call::ScanReverse,
        ["scan_keys_reverse"] => Call::ScanKeysReverse,
        ["snapshot_get", row] => Call::SnapshotGet(parse_row(row)),
        ["snapshot_scan"] => Call::SnapshotScan,
        ["get_for_update", row] => Call::GetForUpdate(parse_row(row)),
        ["batch_get_for_update"] => Call::BatchGetForUpdate,
        ["lock", row] => Call::Lock(parse_row(row)),
        ["lock_both"] => Call::LockBoth,
        ["put", row] => Call::Put(parse_row(row)),
        ["insert", row] => Call::Insert(parse_row(row)),
        ["delete", row] => Call::Delete(parse_row(row)),
        ["batch_mutate"] => Call::BatchMutate,
        ["commit"] => Call::Commit,
        ["rollback"] => Call::Rollback,
        _ => panic!("unknown step {words:?}"),
    }
}

fn parse_row(name: &str) -> Row {
    match name {
        "x" => Row::X,
        "y" => Row::Y,
        _ => panic!("unknown row {name:?}"),
    }
}

#[derive(Debug)]
pub struct Program {
    pub text: String,
    pub is_pessimistic: bool,
    pub is_async: bool,
    pub is_one_pc: bool,
    pub retries_call: bool,
    pub steps: Vec<Step>,
}

impl Program {
    pub fn parse(text: &str) -> Arc<Self> {
        let (options, steps) = text.split_once(':').expect("a program has options");
        let has = |name| options.split_whitespace().any(|it| it == name);
        assert_ne!(has("pessimistic"), has("optimistic"), "{text}");
        Arc::new(Program {
            text: text.trim().into(),
            is_pessimistic: has("pessimistic"),
            is_async: has("async"),
            is_one_pc: has("one_pc"),
            retries_call: has("retry_call"),
            steps: steps.split(';').map(Step::parse).collect(),
        })
    }

    pub fn slots(&self) -> usize {
        self.steps.iter().map(Step::slots).sum()
    }
}

/// The name of the program with this index.
pub fn name(index: usize) -> char {
    ['A', 'B', 'C'][index]
}

/// The value that a program writes after these reads.
pub fn written_value(index: usize, reads: &[String]) -> String {
    format!("{}({})", name(index), reads.join(" "))
}

#[derive(Clone, Debug)]
pub struct Case {
    pub programs: Vec<Arc<Program>>,
    /// Indexes of programs.
    pub schedule: Vec<usize>,
    pub has_latches: bool,
}

impl Case {
    pub fn parse(text: &str) -> Self {
        let (programs, rest) = text.split_once('@').expect("a case has a schedule");
        let schedule = rest.trim().trim_end_matches(" latches").bytes();
        Case {
            programs: programs.split('|').map(Program::parse).collect(),
            schedule: schedule.map(|name| usize::from(name - b'A')).collect(),
            has_latches: rest.contains("latches"),
        }
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let programs = Vec::from_iter(self.programs.iter().map(|it| &*it.text));
        let schedule = String::from_iter(self.schedule.iter().copied().map(name));
        let latches = if self.has_latches { " latches" } else { "" };
        write!(f, "{} @ {schedule}{latches}", programs.join(" | "))
    }
}
