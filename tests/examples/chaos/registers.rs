//! Checks that the calls on each key are linearizable, with the simulator's checker and with
//! Porcupine. `tests/peers/go/linearizable` describes the file that they share.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::json;
use tikv::{Key, Value};
use tikv_mock::check::linearizable::{Call, RegisterOp, SearchResult, search};

use crate::Result;

pub(crate) type Registers = BTreeMap<Key, Vec<Call>>;

/// The limit of the own checker's search for one key.
const SEARCH_STEPS: usize = 2_000_000;

/// Fails unless the program runs, so that this is known before the first round.
pub(crate) fn check_program(porcupine: &Path) -> Result {
    let started = Command::new(porcupine).output();
    started.map_err(|error| format!("{}: {error}", porcupine.display()))?;
    Ok(())
}

/// Writes the history to `dir`. Both checkers must accept it, and reject a forged copy.
pub(crate) fn check(registers: &Registers, porcupine: &Path, dir: &Path) -> Result {
    let verdicts = |registers: &Registers, file: &str| -> Result<[SearchResult; 2]> {
        let file = dir.join(file);
        fs::write(&file, to_lines(registers))?;
        Ok([own_verdict(registers), porcupine_verdict(porcupine, &file)?])
    };
    match verdicts(registers, "registers.jsonl")? {
        [SearchResult::Linearizable, SearchResult::Linearizable] => {}
        [own, other] => return Err(format!("own checker: {own:?}; Porcupine: {other:?}").into()),
    }
    let forged =
        forge(registers).ok_or("no read was followed by a write, so none can be forged")?;
    match verdicts(&forged, "forged.jsonl")? {
        [SearchResult::NotLinearizable, SearchResult::NotLinearizable] => Ok(()),
        found => Err(format!("the checkers have not rejected a forged history: {found:?}").into()),
    }
}

/// The worst result of any key.
pub(crate) fn own_verdict(registers: &Registers) -> SearchResult {
    let results = Vec::from_iter(registers.values().map(|calls| search(calls, SEARCH_STEPS)));
    let mut bad = [SearchResult::NotLinearizable, SearchResult::GaveUp].into_iter();
    let worst = bad.find(|result| results.contains(result));
    worst.unwrap_or(SearchResult::Linearizable)
}

pub(crate) fn porcupine_verdict(porcupine: &Path, file: &Path) -> Result<SearchResult> {
    let output = Command::new(porcupine).arg(file).output()?;
    match String::from_utf8_lossy(&output.stdout).trim() {
        "Ok" => Ok(SearchResult::Linearizable),
        "Illegal" => Ok(SearchResult::NotLinearizable),
        "Unknown" => Ok(SearchResult::GaveUp),
        _ => Err(format!("Porcupine: {}", String::from_utf8_lossy(&output.stderr)).into()),
    }
}

/// Returns the history of one key, in which an early read returns a value before it is written.
fn forge(registers: &Registers) -> Option<Registers> {
    registers.iter().find_map(|(key, calls)| {
        let read = calls
            .iter()
            .position(|it| matches!(it.what, RegisterOp::Read(_)))?;
        let later = calls
            .iter()
            .filter(|it| Some(it.invoked) > calls[read].answered);
        let mut writes = later.filter_map(|it| match &it.what {
            RegisterOp::Write(value) => value.clone(),
            _ => None,
        });
        let mut forged = calls.clone();
        forged[read].what = RegisterOp::Read(Some(writes.next()?));
        Some(Registers::from([(key.clone(), forged)]))
    })
}

pub(crate) fn to_lines(registers: &Registers) -> String {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let value = |value: &Option<Value>| value.as_deref().map(text);
    let line = |key: &Key, call: &Call| {
        let (op, from, to) = match &call.what {
            RegisterOp::Read(found) => ("read", value(found), None),
            RegisterOp::Write(to) => ("write", None, value(to)),
            RegisterOp::Swap {
                from,
                swapped: false,
                ..
            } => ("differ", value(from), None),
            RegisterOp::Swap { from, to, .. } => ("swap", value(from), value(to)),
        };
        let (called, returned) = (
            call.invoked.as_nanos(),
            call.answered.map(|at| at.as_nanos()),
        );
        let line = json!({
            "called": called, "from": from, "key": text(key), "op": op, "returned": returned, "to": to,
        });
        format!("{line}\n")
    };
    let lines = registers
        .iter()
        .flat_map(|(key, calls)| calls.iter().map(move |it| (key, it)));
    lines.map(|(key, call)| line(key, call)).collect()
}

#[cfg(test)]
mod tests {
    use tikv_core::driver::Instant;

    use super::*;

    /// The tests of `tests/peers/go/linearizable` give the same two files to Porcupine.
    #[test]
    fn a_forged_history_is_rejected() {
        let call = |invoked, answered: Option<u64>, what| Call {
            invoked: Instant::from_nanos(invoked),
            answered: answered.map(Instant::from_nanos),
            what,
        };
        let swap = |from: Option<&str>, to: Option<&str>, swapped| RegisterOp::Swap {
            from: from.map(Value::from),
            to: to.map(Value::from),
            swapped,
        };
        let calls = vec![
            call(1, Some(2), swap(None, Some("1"), true)),
            call(3, Some(4), RegisterOp::Read(Some("1".into()))),
            call(5, None, swap(Some("1"), None, true)),
            call(6, Some(8), RegisterOp::Write(Some("2".into()))),
            call(9, Some(10), swap(None, None, false)),
        ];
        let valid = Registers::from([("k".into(), calls)]);
        let forged = forge(&valid).unwrap();
        assert_eq!(own_verdict(&valid), SearchResult::Linearizable);
        assert_eq!(own_verdict(&forged), SearchResult::NotLinearizable);
        assert_eq!(
            to_lines(&valid),
            include_str!("../../peers/go/linearizable/testdata/valid.jsonl")
        );
        assert_eq!(
            to_lines(&forged),
            include_str!("../../peers/go/linearizable/testdata/forged.jsonl")
        );
    }
}
