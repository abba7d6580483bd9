//! Draws the script of a seed.
//!
//! A script avoids the inputs on which the clients are known to differ, since their data would
//! differ from then on. The directed cases have those inputs.

use std::collections::BTreeSet;

use oorandom::Rand32;

const KEYS: [&str; 8] = ["a", "b", "c", "d", "e", "f", "g", "h"];
const ALL_KEYS: &str = "a,b,c,d,e,f,g,h";
const ACTIONS: usize = 50;

type Faults = &'static [&'static str];
const NOT_EXECUTED: Faults = &["20ms", "not_leader"];
const ANSWERED: Faults = &["20ms", "not_leader", "region_not_found", "stale_command"];
const ALL_FAULTS: Faults = &[
    "20ms",
    "not_leader",
    "region_not_found",
    "stale_command",
    "lose_reply",
];

pub fn script(seed: u64) -> Vec<String> {
    let mut script = Script {
        random: Rand32::new(seed),
        steps: Vec::new(),
        has_retries: seed % 4 != 3,
        open: Vec::new(),
    };
    match seed % 3 {
        0 => script.raw(),
        _ => script.transactions(),
    }
    script.steps
}

struct Script {
    random: Rand32,
    steps: Vec<String>,
    /// With retries, the calls must hide all faults. Without, they must fail alike.
    has_retries: bool,
    open: Vec<Txn>,
}

#[derive(Default)]
struct Txn {
    name: String,
    is_pessimistic: bool,
    /// The keys that it has written or locked.
    held: BTreeSet<&'static str>,
    has_scanned: bool,
    has_inserted: bool,
}

macro_rules! step {
    ($script:ident, $($format:tt)*) => {{
        let step = format!($($format)*);
        $script.steps.push(step)
    }};
}

impl Script {
    fn below(&mut self, count: usize) -> usize {
        self.random.rand_range(0..count as u32) as usize
    }

    fn pick(&mut self, words: &[&'static str]) -> &'static str {
        words[self.below(words.len())]
    }

    /// One to three different keys, in any order.
    fn keys(&mut self) -> Vec<&'static str> {
        let mut left = KEYS.to_vec();
        let count = 1 + self.below(3);
        let keys = (0..count).map(|_| left.remove(self.below(left.len())));
        keys.collect()
    }

    /// A value that no other step writes, or the empty one.
    fn value(&mut self) -> String {
        match self.below(12) {
            0 => "''".into(),
            1 => format!("v*{}", 300 + self.steps.len()),
            _ => self.steps.len().to_string(),
        }
    }

    fn bounded_range(&mut self) -> String {
        let first = self.below(KEYS.len() - 1);
        let (start, end) = (KEYS[first], self.pick(&KEYS[first + 1..]));
        match self.below(4) {
            0 => format!("..{end}"),
            1 => format!("{start}..={end}"),
            2 => format!("{start}~{end}"),
            _ => format!("{start}..{end}"),
        }
    }

    fn range(&mut self) -> String {
        match self.below(5) {
            0 => "..".into(),
            1 => format!("{}..", self.pick(&KEYS)),
            _ => self.bounded_range(),
        }
    }

    /// Changes regions or servers in a way that retries must hide.
    fn disturb(&mut self, split: &str, is_atomic: bool) {
        let (key, store) = (self.pick(&KEYS), 1 + self.below(3));
        // The layer does not repeat an atomic write whose region or connection is gone.
        match self.below(if is_atomic { 5 } else { 8 }) {
            0 | 1 => step!(self, "{split} {key}"),
            2..=4 => step!(self, "move_leader {key}"),
            5 => step!(self, "merge {key}"),
            6 => {
                step!(self, "stop_store {store}");
                step!(self, "fail_over {store}");
                step!(self, "start_store {store}");
            }
            _ => {
                // `tikv-client` connects to PD at most once in a second.
                step!(self, "sleep 1s");
                step!(self, "stop_pd");
                step!(self, "start_pd");
            }
        }
    }

    /// Adds a call, and sometimes a fault of its requests.
    fn call(&mut self, call: String, faults: Faults) {
        if faults.is_empty() || self.below(3) > 0 {
            return self.steps.push(call);
        }
        let failure = self.pick(faults);
        match self.has_retries {
            true => step!(self, "fail * {failure} times={}", 1 + self.below(2)),
            false => step!(self, "fail * {failure}"),
        }
        self.steps.extend([call, "heal".into()]);
    }

    fn raw(&mut self) {
        // A scan of `tikv-client` may never end in the last region.
        step!(self, "cluster ttl raw_split={},x,y", self.keys().join(","));
        step!(self, "connect raw");
        let is_atomic = self.below(3) == 0;
        let mode = if is_atomic { " atomic" } else { "" };
        let retries = if self.has_retries { "" } else { " no_backoff" };
        for _ in 0..ACTIONS {
            let (key, keys, value) = (self.pick(&KEYS), self.keys(), self.value());
            let pairs: Vec<_> = keys.iter().map(|key| format!("{key}={value}")).collect();
            let ttls = [(); 3].map(|()| self.pick(&["0", "1000", "3000"]));
            let (keys, pairs) = (keys.join(","), pairs.join(","));
            let call = match self.below(16) {
                0 => format!("get {key}"),
                1 => format!("batch_get {keys}"),
                2 => format!("ttl {key}"),
                3 => format!("put {key} {value}"),
                4 => format!("put {key} {value} {}", ttls[0]),
                5 => format!("batch_put {pairs}"),
                6 => format!("batch_put {pairs} {}", ttls.join(",")),
                7 => format!("delete {key}"),
                8 => format!("batch_delete {keys}"),
                9 => format!("delete_range {}", self.range()),
                10 => format!("cas {key} {} {value}", self.pick(&["-", "''", "1"])),
                11 => {
                    let (scan, range) =
                        (self.pick(&["batch_scan", "batch_scan_keys"]), self.range());
                    format!("{scan} {range} 100")
                }
                12 => {
                    // `tikv-client` does not repeat a scan whose connection has broken.
                    step!(self, "raw batch_get {ALL_KEYS}");
                    let (scan, range) = (self.pick(&["scan", "scan_keys"]), self.bounded_range());
                    step!(self, "raw {scan} {range} {}", self.below(6));
                    continue;
                }
                13 => {
                    step!(self, "advance 1000s");
                    continue;
                }
                _ if self.has_retries => {
                    self.disturb("raw_split", is_atomic);
                    continue;
                }
                _ => continue,
            };
            // Without retries, the regions that a failed write has reached are a matter of timing.
            let is_batch = call.starts_with("batch") || call.starts_with("delete_range");
            let faults = match (is_atomic, is_batch && !self.has_retries) {
                (true, true) => &[],
                (true, false) => NOT_EXECUTED,
                (false, true) => ANSWERED,
                (false, false) => ALL_FAULTS,
            };
            self.call(format!("raw{mode}{retries} {call}"), faults);
        }
        step!(self, "raw batch_get {ALL_KEYS}");
        self.steps.extend(KEYS.map(|key| format!("raw ttl {key}")));
    }

    fn transactions(&mut self) {
        step!(self, "cluster split={}", self.keys().join(","));
        step!(self, "connect");
        for key in self.keys() {
            step!(self, "write {key} 0");
        }
        step!(self, "mark start");
        for _ in 0..ACTIONS {
            if self.open.len() < 2 {
                self.begin();
            }
            let index = self.below(self.open.len());
            match self.below(24) {
                0 if self.open.len() < 4 => self.begin(),
                1..=4 => self.end(index, true),
                5 | 6 if self.has_retries => self.disturb("split", false),
                7 => self.snapshot(index),
                8 => self.maintain(index),
                9..=13 => self.read(index),
                _ => self.write(index),
            }
        }
        while !self.open.is_empty() {
            self.end(0, true);
        }
    }

    fn begin(&mut self) {
        let name = format!("t{}", self.steps.len());
        let kind = self.pick(&["optimistic", "optimistic", "pessimistic"]);
        let commit = self.pick(&["", "", " async", " 1pc", " async 1pc"]);
        // The holder of a lock makes no call meanwhile, so longer waits would change nothing.
        let retries = match self.has_retries {
            true => self.pick(&["no_resolve_locks", "one_lock_retry"]),
            false => "none",
        };
        step!(self, "begin {name} {kind}{commit} {retries} no_heartbeat");
        // Until a store has seen the start timestamp, a later async commit may be ordered before it.
        step!(self, "snapshot s {name}");
        step!(self, "s scan_keys .. 100");
        self.open.push(Txn {
            name,
            is_pessimistic: kind == "pessimistic",
            ..Txn::default()
        });
    }

    fn end(&mut self, index: usize, may_commit: bool) {
        let Txn { name, held, .. } = self.open.remove(index);
        let faults = if self.has_retries { ALL_FAULTS } else { &[] };
        if may_commit && self.below(5) > 0 {
            self.call(format!("{name} commit"), faults);
        }
        self.call(format!("{name} rollback"), faults);
        step!(self, "settle {name}");
        step!(self, "data {ALL_KEYS}");
        // Older transactions conflict with these records, of which the layer writes fewer.
        for key in held {
            step!(self, "mark_rolled_back {name} {key}");
        }
    }

    fn any_read(&mut self, may_scan: bool) -> String {
        let (scan, limit) = (self.pick(&["scan", "scan_keys"]), self.below(6));
        match self.below(if may_scan { 6 } else { 3 }) {
            0 => format!("get {}", self.pick(&KEYS)),
            1 => format!("key_exists {}", self.pick(&KEYS)),
            2 => format!("batch_get {}", self.keys().join(",")),
            3 => format!("{scan}_reverse {} {limit}", self.bounded_range()),
            _ => format!("{scan} {} {limit}", self.range()),
        }
    }

    fn read(&mut self, index: usize) {
        let read = self.any_read(!self.open[index].has_inserted);
        self.open[index].has_scanned |= read.starts_with("scan");
        let call = format!("{} {read}", self.open[index].name);
        // The caches decide whether there is a request that could fail.
        self.call(call, if self.has_retries { ALL_FAULTS } else { &[] });
    }

    fn snapshot(&mut self, index: usize) {
        let at = ["now", "start", &self.open[index].name.clone()].map(String::from);
        let (at, read) = (&at[self.below(3)], self.any_read(true));
        // `tikv-client` always retries a `get`.
        if self.has_retries || !read.starts_with("batch") {
            step!(self, "snapshot s {at}");
            self.call_with_retries(format!("s {read}"));
        } else {
            step!(self, "snapshot s {at} none");
            self.call(format!("s {read}"), ALL_FAULTS);
        }
    }

    fn call_with_retries(&mut self, call: String) {
        let had_retries = std::mem::replace(&mut self.has_retries, true);
        self.call(call, ALL_FAULTS);
        self.has_retries = had_retries;
    }

    fn maintain(&mut self, index: usize) {
        let (key, range) = (self.pick(&KEYS), self.range());
        let at = self.open[index].name.clone();
        match self.below(4) {
            0 => {
                step!(self, "client cleanup_locks {at} ..");
                step!(self, "locks");
                while let Some(index) = self.open.iter().position(|it| it.is_pessimistic) {
                    self.end(index, false);
                }
            }
            1 => {
                step!(self, "abandon {key} 1ms");
                step!(self, "advance 10ms");
                step!(self, "snapshot s now");
                self.call_with_retries(format!("s get {key}"));
                step!(self, "settle x");
            }
            _ => self.call_with_retries(format!("client scan_locks {at} {range} 100")),
        }
    }

    fn write(&mut self, index: usize) {
        let (choice, value, mut keys) = (self.below(10), self.value(), self.keys());
        let txn = &mut self.open[index];
        let is_new = !txn.held.contains(keys[0]);
        // A lock call of `tikv-client` that fails releases keys that earlier calls have locked.
        if txn.is_pessimistic && choice > 6 {
            keys.retain(|key| !txn.held.contains(key));
        }
        let Some(&key) = keys.first() else { return };
        // `tikv-client` cannot commit if it has inserted and deleted its primary.
        let may_delete = !txn.has_inserted;
        let call = match choice {
            0 if may_delete => format!("delete {key}"),
            1 if is_new && !txn.has_scanned => format!("insert {key} {value}"),
            2 if is_new || !txn.is_pessimistic => format!("get_for_update {key}"),
            7 => format!("lock_keys {}", keys.join(",")),
            8 => format!("batch_get_for_update {}", keys.join(",")),
            9 if may_delete => {
                let writes = keys.iter().zip([&value, "-", &value]);
                let writes: Vec<_> = writes.map(|(key, it)| format!("{key}={it}")).collect();
                format!("batch_mutate {}", writes.join(","))
            }
            _ => format!("put {key} {value}"),
        };
        txn.has_inserted |= call.starts_with("insert");
        txn.held.extend(if choice > 6 { &keys } else { &keys[..1] });
        // The layer sends no request for a lock that it holds.
        let faults = match (self.has_retries, txn.is_pessimistic && is_new) {
            (true, _) => ALL_FAULTS,
            (false, true) => ANSWERED,
            (false, false) => &[],
        };
        let call = format!("{} {call}", txn.name);
        self.call(call, faults);
        if self.open[index].is_pessimistic {
            step!(self, "locks");
        }
    }
}
