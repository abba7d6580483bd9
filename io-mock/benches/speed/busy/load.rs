//! The load of a cell, parsed from its name.

use std::ops::Range;
use std::time::Duration;

use tikv_core::Key;

use crate::model::Random;

#[derive(Clone)]
pub(crate) struct Cell {
    pub(super) name: &'static str,
    pub(super) groups: Vec<Group>,
    pub(super) regions: u64,
}

impl Cell {
    pub(super) fn parse(name: &'static str) -> Option<Cell> {
        let (texts, keys) = name.split_once(": ")?;
        // Either all keys are in one region, or each of the first ten has its own.
        let (keys, regions) = match keys {
            "one" => (Keys::One, 1),
            "ten" => (Keys::Ten, 11),
            "zipf" => (Keys::Zipf, 11),
            "pairs" => (Keys::Pairs, 11),
            "near pairs" => (Keys::Pairs, 1),
            "near five" => (Keys::Five, 1),
            "near star" => (Keys::Star, 1),
            _ => return None,
        };
        let mut cell = Cell {
            name,
            groups: Vec::new(),
            regions,
        };
        for text in texts.split(" + ") {
            cell.groups.push(Group::parse(text, keys, cell.clients())?);
        }
        Some(cell)
    }

    pub(super) fn clients(&self) -> usize {
        let ends = self.groups.iter().map(|group| group.clients.end);
        ends.max().unwrap_or(0)
    }
}

/// Callers that all make the same kind of call.
#[derive(Clone)]
pub(super) struct Group {
    pub(super) name: &'static str,
    pub(super) kind: Kind,
    keys: Keys,
    /// The indexes of its clients within the cell.
    pub(super) clients: Range<usize>,
    /// The callers of all these clients together.
    pub(super) callers: usize,
    pub(super) arrival: Arrival,
    /// The mean time before a caller's next call.
    pub(super) interval: Option<Duration>,
    pub(super) work: Duration,
    pub(super) timeout: Option<Duration>,
}

impl Group {
    fn parse(name: &'static str, keys: Keys, earlier_clients: usize) -> Option<Group> {
        let mut words = name.split(' ');
        let (kind, size) = (Kind::parse(words.next()?)?, words.next()?);
        let (first, size) = size
            .strip_prefix('=')
            .map_or((earlier_clients, size), |it| (0, it));
        let (clients, number) = size.split_once(['x', '@', '*'])?;
        let (clients, number): (usize, usize) = (clients.parse().ok()?, number.parse().ok()?);
        let mut group = Group {
            name,
            kind,
            keys,
            clients: first..first + clients,
            callers: clients * number,
            arrival: Arrival::ClosedLoop,
            interval: None,
            work: Duration::ZERO,
            timeout: None,
        };
        if size.contains('*') {
            group.arrival = Arrival::Once;
        } else if size.contains('@') {
            group.arrival = Arrival::OpenLoop;
            group.callers = clients;
            group.interval = Some(Duration::from_secs(clients as u64) / number as u32);
            group.timeout = Some(Duration::from_millis(500));
        }
        for word in words {
            let (letter, millis) = word.split_at_checked(1)?;
            let time = Duration::from_millis(millis.parse().ok()?);
            match letter {
                "w" => group.work = time,
                "p" => group.interval = Some(time),
                "t" => group.timeout = Some(time),
                _ => return None,
            }
        }
        Some(group)
    }

    /// Draws the keys of one call, in ascending order.
    pub(super) fn draw_keys(&self, random: &Random) -> Vec<Key> {
        let mut indexes = match self.keys {
            Keys::One => vec![0],
            Keys::Ten => vec![random.below(10)],
            Keys::Zipf => {
                let uniform = random.below(1 << 20) as f64 / f64::from(1 << 20);
                vec![((201_f64.powf(uniform) - 1.0) / 2.0) as u64]
            }
            Keys::Pairs => {
                let first = random.below(10);
                vec![first, (first + 1 + random.below(9)) % 10]
            }
            Keys::Five => (0..5).map(|_| random.below(100)).collect(),
            Keys::Star if self.kind == Kind::Update => vec![random.below(100)],
            Keys::Star => vec![random.below(100), 100],
        };
        indexes.sort_unstable();
        indexes.dedup();
        indexes.into_iter().map(key).collect()
    }
}

/// The call that a group makes. Unless stated, it adds one to each of its keys.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Kind {
    Update,
    /// `put`, or `batch_put` with several keys. It writes a constant.
    Put,
    Transact,
    /// A program's own retry loop: `begin`, and at once again after each conflict.
    Own,
    /// The same with a backoff of up to 100 ms.
    OwnSlow,
    /// A pessimistic `transact`.
    Pessimistic,
    /// `get`, which only reads.
    Get,
    /// An `update` that decides on `Keep`, and so only reads.
    Keep,
    /// A `transact` whose closure hangs for seconds, unless it runs early in the call.
    Stuck,
    /// A serializable `transact` that counts the bookings of a flight, and adds one if it can.
    Book,
    /// The same, after a `get_for_update` of a common key.
    BookKey,
}

impl Kind {
    fn parse(word: &str) -> Option<Kind> {
        Some(match word {
            "update" => Kind::Update,
            "put" => Kind::Put,
            "transact" => Kind::Transact,
            "own" => Kind::Own,
            "ownslow" => Kind::OwnSlow,
            "pessimistic" => Kind::Pessimistic,
            "get" => Kind::Get,
            "keep" => Kind::Keep,
            "stuck" => Kind::Stuck,
            "book" => Kind::Book,
            "bookkey" => Kind::BookKey,
            _ => return None,
        })
    }

    pub(super) fn writes(self) -> bool {
        !matches!(self, Kind::Get | Kind::Keep)
    }
}

/// The keys of each call. With `near` in the name of the cell, they are in one region.
#[derive(Clone, Copy)]
pub(super) enum Keys {
    One,
    /// One of ten.
    Ten,
    /// One of 100, with a probability that falls with its rank. The first gets a fifth.
    Zipf,
    /// Two of ten.
    Pairs,
    /// Up to five of 100.
    Five,
    /// One of 100 quiet keys. A transaction also writes one busy key, which sorts after them.
    Star,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Arrival {
    /// A caller waits for each call before it makes the next one.
    ClosedLoop,
    /// Calls arrive although earlier ones are in flight.
    OpenLoop,
    /// Each caller makes one call.
    Once,
}

pub(super) fn key(index: u64) -> Key {
    format!("{PREFIX}{index:03}").into()
}

/// The prefix of all keys.
pub(super) const PREFIX: &str = "k";
