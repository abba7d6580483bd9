//! The record of a run, the serial model, and the verdict.

use std::fmt;

use crate::program::{
    Action, Call, Case, Data, Program, ROWS, Row, initial_data, name, written_value,
};

/// The meaning of an error to a program.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Refusal {
    Conflict,
    Deadlock,
    Locked,
    /// A read of `tikv-client` has met a lock whose primary is not prewritten yet.
    NoPrimary,
    Exists,
    /// A rollback has come too late.
    Committed,
    Other,
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum Ending {
    Committed,
    RolledBack,
    /// An optimistic transaction has inserted a row that exists.
    Duplicate,
    /// It has rolled back after a dropped commit.
    GaveUp,
    /// It has got an error after which programs for `tikv-client` do not retry.
    Failed,
    #[default]
    Hangs,
}

/// All that a program returns, confirms and does outside of TiKV.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Outcome {
    /// The results of the reads of its last attempt.
    pub reads: Vec<String>,
    /// The effects of all its attempts.
    pub effects: Vec<String>,
    pub ending: Ending,
}

impl Outcome {
    pub fn act(&mut self) {
        self.effects.push(self.reads.join(" "));
    }

    /// A pessimistic transaction goes on after a refused insertion, from which it has learnt
    /// that the row exists.
    pub fn on_duplicate(&mut self) {
        self.reads.push("duplicate".into());
    }

    /// A program that ends with an error returns none of its reads.
    fn agrees_with(&self, other: &Outcome) -> bool {
        let returns_reads = matches!(self.ending, Ending::Committed | Ending::RolledBack);
        self.ending == other.ending
            && self.effects == other.effects
            && (!returns_reads || self.reads == other.reads)
    }
}

pub struct Failure {
    pub call: Call,
    pub form: String,
}

/// The run of one program. The numbers of events are those of its last attempt.
#[derive(Default)]
pub struct Record {
    pub outcome: Outcome,
    pub failures: Vec<Failure>,
    began: u32,
    locked: [Option<u32>; 2],
    pub ended: Option<u32>,
}

impl Record {
    pub fn on_begin(&mut self, event: u32) {
        self.outcome.reads.clear();
        self.began = event;
        self.locked = [None; 2];
    }

    pub fn on_locked(&mut self, rows: &[Row], event: u32) {
        for &row in rows {
            self.locked[row as usize].get_or_insert(event);
        }
    }

    /// Whether programs can tell that this one is the earlier: it has ended before the other
    /// began, or has held a lock that the other has taken later.
    fn precedes(&self, other: &Record) -> bool {
        let mut locks = self.locked.iter().zip(other.locked);
        self.ended.is_some_and(|ended| ended < other.began)
            || locks.any(|(own, later)| own.zip(later).is_some_and(|(own, later)| own < later))
    }
}

pub struct Run {
    pub records: Vec<Record>,
    pub data: Data,
    /// Whether a call was blocked.
    pub has_waited: bool,
    pub log: String,
}

impl Run {
    fn agrees_with(&self, other: &Run) -> bool {
        let mut pairs = self.records.iter().zip(&other.records);
        self.data == other.data && pairs.all(|(a, b)| a.outcome.agrees_with(&b.outcome))
    }

    fn has_deadlock(&self) -> bool {
        let mut failures = self.records.iter().flat_map(|it| &it.failures);
        failures.any(|it| it.form.contains("deadlock"))
    }
}

impl fmt::Display for Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, record) in self.records.iter().enumerate() {
            let it = &record.outcome;
            write!(f, "{} {:?} after {:?}", name(index), it.ending, it.reads)?;
            if !it.effects.is_empty() {
                write!(f, " with the effects {:?}", it.effects)?;
            }
            f.write_str("; ")?;
        }
        write!(f, "stored {:?}", self.data)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    Equal,
    /// The outcomes differ, and a serial order gives that of the layer.
    Serial,
    /// A deadlock has occurred, and 0.4 has the layer's outcome in another schedule. The schedule
    /// does not fix the order after a deadlock: on 0.4, the survivor fails and begins again too.
    AfterDeadlock,
    /// Neither outcome is serial, no call has waited, and a program both scans and inserts. On 0.4,
    /// scans leave out inserted rows, and a row of a scan is a duplicate even if it was deleted.
    ScanWithInsert,
    Wrong(String),
}

/// `other_schedules` runs the same programs on 0.4, in all interleavings.
pub fn judge(
    case: &Case,
    original: &Run,
    layer: &Run,
    other_schedules: impl FnOnce() -> Vec<Run>,
) -> Verdict {
    for (program, record) in case.programs.iter().zip(&layer.records) {
        let is_unexpected = |it: &&Failure| !can_fail(program, it.call, &it.form);
        if let Some(Failure { call, form }) = record.failures.iter().find(is_unexpected) {
            return Verdict::Wrong(format!("{call:?} fails with {form}"));
        }
        if record.outcome.ending == Ending::Hangs {
            return Verdict::Wrong("a program hangs".into());
        }
    }
    let is_serial = |run| has_serial_order(case, run, &mut Vec::new(), &initial_data());
    let has_deadlock = original.has_deadlock() || layer.has_deadlock();
    let has_scan_with_insert = case.programs.iter().any(|it| scans_and_inserts(it));
    if layer.agrees_with(original) {
        Verdict::Equal
    } else if is_serial(layer) {
        Verdict::Serial
    } else if has_deadlock && other_schedules().iter().any(|it| layer.agrees_with(it)) {
        Verdict::AfterDeadlock
    } else if has_scan_with_insert && !layer.has_waited && !is_serial(original) {
        Verdict::ScanWithInsert
    } else {
        Verdict::Wrong("the outcome is neither serial nor that of 0.4".into())
    }
}

fn scans_and_inserts(program: &Program) -> bool {
    use Call::{Insert, Scan, ScanKeys, ScanKeysReverse, ScanReverse};
    let actions = || program.steps.iter().map(|it| it.action);
    let scans = [Scan, ScanKeys, ScanReverse, ScanKeysReverse].map(Action::Call);
    actions().any(|it| scans.contains(&it))
        && actions().any(|it| matches!(it, Action::Call(Insert(_))))
}

/// Whether a call of `tikv-client` can return an error of this form while all servers work.
fn can_fail(program: &Program, call: Call, form: &str) -> bool {
    const OF_LOCKS: [&str; 3] = ["Multiple(conflict)", "Multiple(deadlock)", "ResolveLock"];
    let inner = form
        .strip_prefix("Lock(")
        .and_then(|it| it.strip_suffix(')'));
    let locks = call.locks().len();
    match call {
        Call::Commit if program.is_pessimistic => false,
        Call::Commit => ["Multiple(conflict)", "Multiple(exists)", "ResolveLock"].contains(&form),
        // `tikv-client` does not wrap it. Released programs take other variants for proof that
        // nothing is committed, so the layer does.
        Call::Rollback => form == "Undetermined(Extracted(committed))",
        Call::Insert(_) if form == "Duplicate" => true,
        Call::Insert(_) if inner == Some("Multiple(exists)") => program.is_pessimistic,
        // It is not wrapped if another region has locked its keys.
        _ if program.is_pessimistic && locks > 1 => OF_LOCKS.contains(&inner.unwrap_or(form)),
        _ if program.is_pessimistic && locks == 1 => inner.is_some_and(|it| OF_LOCKS.contains(&it)),
        Call::GetForUpdate(_) | Call::BatchGetForUpdate => form == "ResolveLock",
        _ => locks == 0 && form == "ResolveLock",
    }
}

/// Whether the programs that are not in `order` yet can follow, one at a time, with the outcomes
/// of `run`.
fn has_serial_order(case: &Case, run: &Run, order: &mut Vec<usize>, data: &Data) -> bool {
    let rest = Vec::from_iter((0..case.programs.len()).filter(|it| !order.contains(it)));
    if rest.is_empty() {
        return *data == run.data;
    }
    rest.iter().any(|&next| {
        let record = &run.records[next];
        let is_earlier = |&other: &usize| other != next && run.records[other].precedes(record);
        let (mut outcome, mut after) = run_alone(next, &case.programs[next], data);
        if record.outcome.ending == Ending::GaveUp {
            (outcome.ending, after) = (Ending::GaveUp, data.clone());
        }
        if rest.iter().any(is_earlier) || !outcome.agrees_with(&record.outcome) {
            return false;
        }
        order.push(next);
        let is_possible = has_serial_order(case, run, order, &after);
        order.pop();
        is_possible
    })
}

/// Whether a program ends at a branch.
pub fn ends_at(branch: Action, index: usize, program: &Program, reads: &[String]) -> bool {
    let mut alone = Model::new(index, program, &initial_data());
    for step in program.steps.iter().take_while(|it| it.action != branch) {
        if let Action::Call(call) = step.action {
            alone.call(call);
        }
    }
    (alone.outcome.reads == reads) == (branch == Action::EndIfUnchanged)
}

/// The outcome of a program that no other disturbs, and the data after it.
fn run_alone(index: usize, program: &Program, before: &Data) -> (Outcome, Data) {
    let mut model = Model::new(index, program, before);
    for step in &program.steps {
        let ending = match step.action {
            Action::Call(call) => model.call(call),
            Action::Again | Action::GiveUp | Action::Restart => None,
            Action::Act => {
                model.outcome.act();
                None
            }
            branch => {
                ends_at(branch, index, program, &model.outcome.reads).then_some(Ending::RolledBack)
            }
        };
        if let Some(ending) = ending {
            model.outcome.ending = ending;
            break;
        }
    }
    match model.outcome.ending {
        Ending::Committed => (model.outcome, model.own),
        _ => (model.outcome, model.stored),
    }
}

struct Model {
    index: usize,
    is_pessimistic: bool,
    stored: Data,
    /// The stored data with the program's writes.
    own: Data,
    outcome: Outcome,
}

impl Model {
    fn new(index: usize, program: &Program, stored: &Data) -> Self {
        Model {
            index,
            is_pessimistic: program.is_pessimistic,
            stored: stored.clone(),
            own: stored.clone(),
            outcome: Outcome::default(),
        }
    }

    fn call(&mut self, call: Call) -> Option<Ending> {
        let value = Some(written_value(self.index, &self.outcome.reads));
        let last = ROWS
            .into_iter()
            .rfind(|&it| self.own[it as usize].is_some());
        match call {
            Call::Get(row) | Call::GetForUpdate(row) => self.read(&[row], call),
            Call::KeyExists(row) | Call::SnapshotGet(row) => self.read(&[row], call),
            Call::BatchGet | Call::BatchGetForUpdate => self.read(&ROWS, call),
            Call::Scan | Call::ScanKeys | Call::SnapshotScan => self.read(&ROWS, call),
            Call::ScanReverse | Call::ScanKeysReverse => self.read(last.as_slice(), call),
            Call::Insert(row) if self.own[row as usize].is_some() => match self.is_pessimistic {
                true => self.outcome.on_duplicate(),
                false => return Some(Ending::Duplicate),
            },
            Call::Put(row) | Call::Insert(row) => self.own[row as usize] = value,
            Call::Delete(row) => self.own[row as usize] = None,
            Call::BatchMutate => self.own = [None, value],
            Call::Begin | Call::Lock(_) | Call::LockBoth => {}
            Call::Commit => return Some(Ending::Committed),
            Call::Rollback => return Some(Ending::RolledBack),
        }
        None
    }

    fn read(&mut self, rows: &[Row], call: Call) {
        let data = match call {
            Call::SnapshotGet(_) | Call::SnapshotScan => &self.stored,
            _ => &self.own,
        };
        let has_values = !matches!(
            call,
            Call::KeyExists(_) | Call::ScanKeys | Call::ScanKeysReverse
        );
        let found = |&row: &Row| {
            let value = data[row as usize].clone()?;
            Some((row, has_values.then_some(value)))
        };
        let text = rows_text(rows.iter().filter_map(found));
        self.outcome.reads.push(text);
    }
}

/// Formats the rows that a read has found, with their values if it returns those. It sorts them,
/// since `batch_get` of `tikv-client` promises no order.
pub fn rows_text(rows: impl Iterator<Item = (Row, Option<String>)>) -> String {
    let text = |(row, value): (Row, Option<String>)| match value {
        Some(value) => format!("{row:?}={value}"),
        None => format!("{row:?}"),
    };
    let mut rows = Vec::from_iter(rows.map(text));
    rows.sort();
    format!("[{}]", rows.join(","))
}
