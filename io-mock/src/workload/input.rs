//! Decodes a run from the input of a fuzzer. Every byte string is a run.
//!
//! A new seed changes everything, so coverage can't guide a search for seeds. Here most bytes make
//! one decision each, and leave all other decisions as they are.
//!
//! # The header
//!
//! | byte | meaning |
//! |---|---|
//! | 0 | the workload, which decides the kinds of calls and the checks |
//! | 1 | the number of clients and of their operations, and whether messages take time |
//! | 2, 3 | the seed of the choices that the input leaves open |
//!
//! # The sections
//!
//! Each later byte of 128 or more begins a section, and the bytes below 128 after it are its
//! numbers. So a byte that is inserted or removed affects one section only.
//!
//! | first byte | section | numbers |
//! |---|---|---|
//! | 128 to 191 | choices of one of the [`STREAMS`], such as the calls of a client, the latencies that order the deliveries, or the order of tasks | a position in the stream, and the results of the draws from there on |
//! | 192 to 255 | events of one [`Fault`] | for each event, the number of messages, calls or ticks that pass before it |
//!
//! No other fault event happens. Without any, the run has the stricter checks of runs without
//! faults.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::Workload;
use crate::sim::choices::{self, CHOICE_BOUND, StreamChoices};
use crate::sim::{Failure, Fault, FaultEvent, Faults, Report, RunLimits, SeededRun};

const HEADER_BYTES: usize = 4;
const FIRST_FAULT_BYTE: u8 = 192;

/// Stands for the stream that has the name of the workload, and draws its sizes.
const OF_WORKLOAD: &str = "";

/// The streams that a section can choose for, and the number of draws that its positions span.
/// Changing this table changes the meaning of the corpus.
const STREAMS: [(&str, u64); 24] = [
    ("config", 32),
    ("regions", 32),
    ("versions", 16),
    ("timing", 4),
    ("parts of timing", 8),
    ("client options", 2),
    (OF_WORKLOAD, 16),
    ("cluster", 128),
    ("application", 128),
    ("scheduler", 512),
    ("network", 256),
    ("network", 2_048),
    ("batch streams", 256),
    ("tso streams", 128),
    ("service times", 256),
    ("client 1", 128),
    ("client 2", 128),
    ("client 3", 128),
    ("client 4", 128),
    ("calls of 1", 128),
    ("calls of 2", 128),
    ("calls of 3", 128),
    ("calls of 4", 128),
    ("watcher 1", 16),
];

/// The events of one fault that hits messages or calls, and of one that recurs. The checks of
/// liveness do not expect more: each change of PD's leader keeps locks alive for seconds longer.
const EVENTS_MAX: (usize, usize) = (32, 4);

impl Workload {
    /// Makes the run that the input of a fuzzer describes, with all checks. `prepare` can add an
    /// event log or a timeline.
    ///
    /// # Errors
    ///
    /// The failure of the run.
    #[doc(hidden)] // For the fuzz target of this workspace, and for the replay of its inputs.
    pub fn run_input(
        input: &[u8],
        prepare: impl FnOnce(Workload, SeededRun) -> SeededRun,
    ) -> Result<Report, Box<Failure>> {
        let DecodedRun {
            workload,
            seed,
            limits,
            choices,
        } = DecodedRun::of(input);
        choices::with(choices, || {
            let run = workload
                .simulation(seed, &limits)
                .without_chance_in_faults();
            workload.try_run(prepare(workload, run))
        })
    }
}

#[derive(Debug, PartialEq)]
struct DecodedRun {
    workload: Workload,
    seed: u64,
    limits: RunLimits,
    choices: BTreeMap<String, StreamChoices>,
}

impl DecodedRun {
    fn of(input: &[u8]) -> Self {
        let header = |index| input.get(index).copied().unwrap_or(0);
        // Not modulo the number of workloads, so that a new one does not change the corpus.
        let workload = Workload::ALL.get(usize::from(header(0) % 32));
        let workload = workload.copied().unwrap_or(Workload::Mixed);

        let (mut choices, mut events) = (BTreeMap::new(), BTreeSet::new());
        let body = input.get(HEADER_BYTES..).unwrap_or_default();
        for section in body.chunk_by(|_, next| *next < CHOICE_BOUND) {
            match section {
                [first @ (FIRST_FAULT_BYTE..), gaps @ ..] => {
                    add_events(&mut events, usize::from(first - FIRST_FAULT_BYTE), gaps);
                }
                [first @ (CHOICE_BOUND..), position, values @ ..] => {
                    let stream = usize::from(first - CHOICE_BOUND) % STREAMS.len();
                    add_choices(&mut choices, (workload, stream), *position, values);
                }
                _ => {}
            }
        }

        let sizes = header(1);
        // The parent module describes the meaning of a seed's last digit.
        let last_digit = match (events.is_empty(), sizes >> 5 == 7) {
            (_, true) => 6,
            (true, false) => 2,
            (false, false) => 0,
        };
        let faults = events.iter().map(|event: &FaultEvent| event.fault);
        DecodedRun {
            workload,
            seed: u64::from(u16::from_le_bytes([header(2), header(3)])) * 10 + last_digit,
            limits: RunLimits {
                faults: faults.fold(Faults::none(), Faults::with),
                // Small runs are fast, and their failures are easy to read.
                clients: Some([2, 3, 4, 3][usize::from(sizes % 4)]),
                operations: Some(u64::from(sizes / 4 % 8) + 2),
                fault_events: Some(events),
            },
            choices,
        }
    }
}

fn add_events(events: &mut BTreeSet<FaultEvent>, fault: usize, gaps: &[u8]) {
    let Some(&fault) = Fault::ALL.get(fault) else {
        return;
    };
    let limit = match fault.recurs() {
        false => EVENTS_MAX.0,
        true => EVENTS_MAX.1,
    };
    let room = limit - events.iter().filter(|it| it.fault == fault).count();
    let mut next = 0;
    for gap in gaps.iter().take(room) {
        let number = next + u64::from(*gap);
        events.insert(FaultEvent { fault, number });
        next = number + 1;
    }
}

fn add_choices(
    choices: &mut BTreeMap<String, StreamChoices>,
    (workload, stream): (Workload, usize),
    position: u8,
    values: &[u8],
) {
    let (name, span) = match STREAMS[stream] {
        (OF_WORKLOAD, span) => (workload.name().replace('-', " "), span),
        (name, span) => (name.to_owned(), span),
    };
    let first = u64::from(position) * span / u64::from(CHOICE_BOUND);
    let of_stream = Arc::make_mut(choices.entry(name).or_default());
    of_stream.extend((first..).zip(values.iter().copied()));
}

#[cfg(test)]
mod tests {
    use std::io::{self, Write};
    use std::sync::Mutex;

    use super::*;

    /// `mixed`, with three clients of four operations each.
    const HEADER: [u8; 4] = [1, 9, 3, 0];

    fn fault(fault: Fault) -> u8 {
        FIRST_FAULT_BYTE + fault as u8
    }

    fn stream(name: &str) -> u8 {
        let index = STREAMS.iter().position(|(stream, _)| *stream == name);
        CHOICE_BOUND + index.unwrap() as u8
    }

    #[derive(Clone, Default)]
    struct Log(Arc<Mutex<Vec<u8>>>);

    impl Write for Log {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    /// The lines of the event log of `HEADER` and these sections.
    fn events(sections: &[u8]) -> Vec<String> {
        let (input, log) = ([&HEADER, sections].concat(), Log::default());
        Workload::run_input(&input, |_, run| run.event_log(log.clone())).unwrap();
        let text = String::from_utf8(log.0.lock().unwrap().clone()).unwrap();
        text.lines().map(str::to_owned).collect()
    }

    #[test]
    fn sections_list_fault_events_and_choices() {
        let (lost, split) = (fault(Fault::DropResponse), fault(Fault::Split));
        let sections: [&[u8]; 6] = [
            &[5, 5],
            &[lost, 3, 0, 10],
            &[stream("client 2"), 7, 1, 2],
            &[split, 0, 0, 0, 0, 0, 0],
            &[stream(OF_WORKLOAD), 16, 9],
            &[255, 1],
        ];
        let run = DecodedRun::of(&[&HEADER[..], &sections.concat()].concat());
        assert_eq!((run.workload, run.seed), (Workload::Mixed, 30));
        assert_eq!(
            run.limits.to_string(),
            " --faults drop-response,split --max-clients 3 --max-operations 4 --fault-events \
             drop-response:3,drop-response:4,drop-response:15,split:0,split:1,split:2,split:3"
        );
        assert_eq!(
            format!("{:?}", run.choices),
            r#"{"client 2": {7: 1, 8: 2}, "mixed": {2: 9}}"#
        );
        assert_eq!(DecodedRun::of(&[]), DecodedRun::of(&[0; HEADER_BYTES]));
    }

    #[test]
    fn a_byte_changes_the_run_only_from_its_decision_on() {
        let lost = fault(Fault::DropResponse);
        let base = events(&[lost, 100]);
        assert_eq!(events(&[lost, 100]), base);
        let start_of_faults = base.iter().position(|it| it.contains("faults begin"));
        for change in [
            &[lost, 20, 0][..],
            &[stream("network"), 100, 0, 0],
            &[stream("client 1"), 6, 1],
        ] {
            let changed = events(&[&[lost, 100][..], change].concat());
            let first_difference = base.iter().zip(&changed).position(|(a, b)| a != b);
            assert!(first_difference > start_of_faults, "{change:?}");
        }
    }

    #[test]
    fn choices_end_with_their_run() {
        let digest = || {
            Workload::Bank
                .run(32, &RunLimits::default())
                .unwrap()
                .digest
        };
        let before = digest();
        events(&[stream("config"), 0, 1, 2, 3, 4]);
        assert_eq!(digest(), before);
    }
}
