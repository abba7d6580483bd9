//! The programs that are tried. Each family has all combinations of its lists, and each of those
//! runs in all interleavings.
//!
//! An effect outside of TiKV follows the last lock call of a pessimistic program. Anywhere else, a
//! retry repeats it on `tikv-client` too.

use std::sync::Arc;

use crate::program::{Case, Program};

const READS: &str = "get x,get y,key_exists x,key_exists y,batch_get,scan,scan_keys,scan_reverse,\
    scan_keys_reverse,snapshot_get x,snapshot_scan";
const LOCK_CALLS: &str = "get_for_update x,get_for_update y,batch_get_for_update,lock x,lock y,\
    lock_both,put x,put y,insert x,insert y,delete x,delete y,batch_mutate";

/// Cases that have failed, one for each cause. Each sample includes them.
pub const KNOWN: [&str; 7] = [
    // The conflict of a dropped lock call was lost.
    "pessimistic: get x; put x dropped; again; commit | pessimistic: put x; commit @ BAAAABA",
    // A read through a snapshot was not checked.
    "pessimistic: snapshot_get x; put x; put x; commit | pessimistic: put x; commit @ BAABAA",
    // One reader has pushed a commit, and the other has not noticed its lock.
    "pessimistic: begin; get x; put x; commit | pessimistic: put x; commit slow=decision \
    | optimistic: get x; rollback @ BBACABAAC",
    // A waiter has rolled back after an outdated read.
    "pessimistic: lock y; get x; end_if_unchanged; commit | pessimistic: lock y; put x; commit \
    @ BABBAA",
    // A dropped commit has kept its latch.
    "optimistic: batch_get; put x; commit dropped; restart | optimistic: put x; commit slow=x \
    @ BBAAAABA latches",
    // A repeated commit has reported a deadlock.
    "optimistic: batch_get; batch_mutate; commit slow=y dropped; again slow=y \
    | pessimistic: put y; put x; commit @ AAAAABBBA",
    // A dropped commit has released its locks before it was repeated, so an effect was repeated.
    "pessimistic: get_for_update x; end_if_changed; put x; act; commit slow=x dropped; again \
    | pessimistic: get_for_update x; end_if_changed; put x; act; commit @ AAABAABB",
];

pub fn all() -> Vec<Family> {
    let pairs = format!("{{{READS}}}; {{{LOCK_CALLS}}}");
    let reversed_pairs = format!("{{{LOCK_CALLS}}}; {{{READS}}}");
    let holders = [
        "pessimistic: lock y; put x; commit",
        "pessimistic: {put x,insert y}; commit",
        "pessimistic: batch_mutate; {commit,rollback}",
    ];
    let ends = "{put x; commit,end_if_unchanged; commit,end_if_changed; put x; act; commit}";
    vec![
        Family::new("a read and a lock call").with(&[
            &[
                &format!("pessimistic: {pairs}; put x; commit"),
                &format!("pessimistic: {reversed_pairs}; {ends}"),
            ],
            &holders,
        ]),
        Family::new("optimistic calls")
            .with(&[
                &[&format!("optimistic: {pairs}; commit")],
                &[
                    "{pessimistic,optimistic}: batch_mutate; commit",
                    "optimistic: {put x,lock x}; {commit,rollback}",
                ],
            ])
            .and_latches(),
        Family::new("two lock calls").with(&[
            &[&format!(
                "pessimistic: {{{LOCK_CALLS}}}; {{{LOCK_CALLS}}}; batch_get; commit"
            )],
            &[
                "pessimistic: lock y; {put x,delete x}; commit",
                "pessimistic: lock x; insert y; commit",
            ],
        ]),
        Family::new("short programs on both sides").with(&[
            &["{pessimistic,optimistic}: {get x,scan,get_for_update x,lock y}; \
                {put x,put y,get x}; {put x,insert y}; commit"],
            &["{pessimistic,optimistic}: {get x,get y,get_for_update y}; {put x,put y}; commit"],
        ]),
        Family::new("programs that repeat only the lock call").with(&[
            &[&format!(
                "pessimistic retry_call: {{begin,get x,snapshot_get x}}; \
                {{lock y,get_for_update x,lock_both}}; {{get x,get_for_update x}}; {ends}"
            )],
            &holders,
        ]),
        Family::new("dropped lock calls").with(&[
            &[
                &format!(
                    "pessimistic: {{get x,scan_keys,snapshot_get x}}; {{{LOCK_CALLS}}} dropped; \
                    again; commit"
                ),
                &format!(
                    "pessimistic: {{{LOCK_CALLS}}} dropped; again; {{get x,snapshot_get x}}; \
                    end_if_unchanged; commit"
                ),
                "pessimistic: get x; {lock y,lock_both,lock y slow=y} dropped; put x; commit",
                "pessimistic: {lock y,lock_both,lock y slow=y} dropped; get x; put x; commit",
            ],
            &[
                "pessimistic: lock y; put x; commit",
                "pessimistic: {put x,batch_mutate}; {commit,rollback}",
            ],
        ]),
        Family::new("slow requests")
            .with(&[
                &[&format!(
                    "{{pessimistic,optimistic}}: {{{READS}}}; {{put x,lock y}}; commit"
                )],
                &["{pessimistic,optimistic}: {put x,batch_mutate}; commit {slow=x,slow=decision}"],
            ])
            .with(&[
                &[
                    "pessimistic: {get x,snapshot_get x}; {put x slow=x,lock_both slow=y}; commit",
                    "pessimistic: {lock y slow=y,lock_both slow=x}; get x; put x; commit",
                ],
                &holders,
            ]),
        Family::new("dropped commits")
            .with(&[
                &["optimistic: batch_get; {put x,batch_mutate}; commit {dropped,slow=y dropped}; \
                    {again,again slow=y,give_up,restart}"],
                &[
                    "pessimistic: put y; put x; {commit,rollback}",
                    "optimistic: put x; commit {slow=x,slow=decision}",
                ],
            ])
            .and_latches()
            .with(&[
                &["optimistic: batch_mutate; commit slow=y dropped; again slow=y dropped; \
                    {again,give_up,restart}"],
                &["{pessimistic,optimistic}: put x; commit"],
            ])
            .with(&[
                &[
                    "optimistic: get x; put x; commit slow=decision dropped; {again,give_up}",
                    "pessimistic: {get_for_update x,lock y; get x}; end_if_changed; put x; act; \
                    commit {slow=x,slow=decision} dropped; again",
                    "pessimistic: get_for_update x; put x; commit {slow=x,slow=decision} dropped; \
                    give_up",
                ],
                &[
                    "pessimistic: {get_for_update x,lock y; get x}; end_if_changed; put x; act; \
                    commit",
                    "optimistic: get x; put x; commit",
                ],
            ]),
        Family::new("three programs")
            .with(&[
                &[
                    "pessimistic: {get x,snapshot_get x}; put x; commit",
                    "pessimistic: lock y; {get x,snapshot_get x}; end_if_unchanged; commit",
                    "pessimistic: insert x; lock y; commit",
                ],
                &["pessimistic: {batch_mutate,lock y}; {commit,rollback}"],
                &[
                    "{pessimistic,optimistic}: {put x,delete x}; commit",
                    "pessimistic: lock y; put x; commit",
                ],
            ])
            .with(&[
                &["pessimistic: begin; {get x,scan}; put x; commit"],
                &["{pessimistic,optimistic}: put x; commit slow=decision"],
                &["optimistic: get x; rollback"],
            ]),
        Family::new("async and one-phase commits").with(&[
            &[
                "{pessimistic,optimistic} {async,one_pc}: {begin; get x,get_for_update x}; put x; commit",
                "pessimistic {async,one_pc}: lock y; get x; put x; commit",
            ],
            &["{pessimistic,optimistic} {async,one_pc}: {put x,batch_mutate}; commit"],
        ]),
    ]
}

pub struct Family {
    pub name: &'static str,
    groups: Vec<Group>,
}

/// Programs that run together.
#[derive(Clone)]
struct Group {
    programs: Vec<Arc<Program>>,
    has_latches: bool,
}

impl Family {
    fn new(name: &'static str) -> Self {
        let groups = Vec::new();
        Family { name, groups }
    }

    /// Adds all groups with one program of each list. `{a,b}` in a program stands for `a` and for
    /// `b`.
    fn with(mut self, lists: &[&[&str]]) -> Self {
        let mut groups = vec![Vec::new()];
        for list in lists {
            let texts = list.iter().flat_map(|it| expand(it));
            let programs = Vec::from_iter(texts.map(|it| Program::parse(&it)));
            let extend = |group: Vec<_>| {
                let longer = programs.iter().map(std::slice::from_ref);
                longer.map(move |last| [&group, last].concat())
            };
            groups = groups.into_iter().flat_map(extend).collect();
        }
        self.groups.extend(groups.into_iter().map(|programs| Group {
            programs,
            has_latches: false,
        }));
        self
    }

    /// Repeats the groups so far with local latches, if they have several optimistic programs.
    fn and_latches(mut self) -> Self {
        for mut group in self.groups.clone() {
            if group.programs.iter().all(|it| !it.is_pessimistic) {
                group.has_latches = true;
                self.groups.push(group);
            }
        }
        self
    }

    pub fn contains(&self, case: &Case) -> bool {
        let texts =
            |programs: &[Arc<Program>]| Vec::from_iter(programs.iter().map(|it| it.text.clone()));
        let uses = |index| case.schedule.iter().filter(|it| **it == index).count();
        let slots = Vec::from_iter((0..case.programs.len()).map(uses));
        self.groups.iter().any(|group| {
            group.has_latches == case.has_latches
                && group.slots() == slots
                && texts(&group.programs) == texts(&case.programs)
        })
    }

    pub fn case_count(&self) -> usize {
        let count = |group: &Group| interleavings(&group.slots());
        self.groups.iter().map(count).sum()
    }

    pub fn cases(&self) -> impl Iterator<Item = Case> {
        self.groups.iter().flat_map(Group::cases)
    }

    /// Random cases, without an end.
    pub fn sample(&self, seed: u64) -> impl Iterator<Item = Case> {
        let mut random = oorandom::Rand32::new(seed);
        let mut below = move |count: usize| random.rand_range(0..count as u32) as usize;
        std::iter::repeat_with(move || {
            let group = &self.groups[below(self.groups.len())];
            group.case(below(interleavings(&group.slots())))
        })
    }
}

/// The programs of a case in all interleavings.
pub fn all_schedules_of(case: &Case) -> Vec<Case> {
    let group = Group {
        programs: case.programs.clone(),
        has_latches: case.has_latches,
    };
    group.cases().collect()
}

impl Group {
    fn cases(&self) -> impl Iterator<Item = Case> {
        (0..interleavings(&self.slots())).map(|number| self.case(number))
    }

    fn slots(&self) -> Vec<usize> {
        self.programs.iter().map(|it| it.slots()).collect()
    }

    /// The case whose schedule has this number in lexical order.
    fn case(&self, mut number: usize) -> Case {
        let (mut slots, mut schedule) = (self.slots(), Vec::new());
        while slots.iter().any(|&left| left > 0) {
            for index in 0..slots.len() {
                if slots[index] == 0 {
                    continue;
                }
                slots[index] -= 1;
                let with_this_next = interleavings(&slots);
                if number < with_this_next {
                    schedule.push(index);
                    break;
                }
                number -= with_this_next;
                slots[index] += 1;
            }
        }
        Case {
            programs: self.programs.clone(),
            schedule,
            has_latches: self.has_latches,
        }
    }
}

/// The number of schedules of programs with these numbers of slots.
fn interleavings(slots: &[usize]) -> usize {
    let factorial = |number: usize| (1..=number).product::<usize>();
    let orders_within: usize = slots.iter().copied().map(factorial).product();
    factorial(slots.iter().sum()) / orders_within
}

fn expand(text: &str) -> Vec<String> {
    let Some((before, rest)) = text.split_once('{') else {
        return vec![text.into()];
    };
    let (choices, after) = rest.split_once('}').expect("braces are closed");
    let with = |choice| expand(&format!("{before}{choice}{after}"));
    choices.split(',').flat_map(with).collect()
}

#[test]
fn a_family_has_each_interleaving_of_each_group_once() {
    let programs: [&[&str]; 2] = [
        &["pessimistic: {get x,get y}; act; commit"],
        &["optimistic: commit slow=x"],
    ];
    let family = Family::new("").with(&programs);
    let cases = Vec::from_iter(family.cases().map(|case| case.to_string()));
    assert_eq!((cases.len(), family.case_count()), (12, 12));
    let schedules = cases[6..].iter().map(|it| it.split(" @ ").nth(1).unwrap());
    let expected = ["AABB", "ABAB", "ABBA", "BAAB", "BABA", "BBAA"];
    assert_eq!(Vec::from_iter(schedules), expected);
    assert_eq!(Case::parse(&cases[7]).to_string(), cases[7]);
}
