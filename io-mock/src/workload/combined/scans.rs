//! The steps of a transaction that scan a range, with other steps between the rows.
//!
//! A scan counts as a read of each key that it returns, and of each key that it passes.

use std::collections::VecDeque;
use std::time::Duration;

use tikv_core::{Key, KeyRange, KvPair, Page};

use super::caller::{ScanCalls, StepResult, Txn};
use super::mix::{KEYS, Step, key};
use super::model::{Mark, Read, Seen, Version};
use crate::workload::calls::{call, set, start};

/// How often a scan goes on after a call has failed or was dropped.
const RETRIES: u32 = 3;
/// `skip_locked` waits for an async commit for 250 ms after its prewrite, with backoffs of 50 ms.
const SKIP_LOCKED_WAIT: Duration = Duration::from_millis(300);

/// The position of a scan.
struct Cursor {
    name: &'static str,
    range: KeyRange,
    reverse: bool,
    /// How many rows it may still return.
    limit: usize,
    /// The keys that it has not reached, in its order.
    ahead: VecDeque<Key>,
    /// The writes of the transaction when it began.
    since: Mark,
    retries: u32,
}

impl Txn {
    fn cursor(&self, name: &'static str) -> Cursor {
        let since = self.model().mark();
        let cursor = self.caller.draw(|rng, mix| {
            let first = rng.below(mix.hot).min(rng.below(mix.hot));
            let (last, reverse) = (rng.range(first..=KEYS - 1), rng.below(3) == 0);
            let mut ahead: Vec<Key> = (first..=last).map(key).collect();
            if reverse {
                ahead.reverse();
            }
            Cursor {
                name,
                range: KeyRange::from(key(first)..=key(last)),
                reverse,
                limit: match rng.bool() {
                    true => usize::MAX,
                    false => rng.range(1..=4) as usize,
                },
                ahead: ahead.into(),
                since,
                retries: 0,
            }
        });
        let (ahead, limit) = (&cursor.ahead, cursor.limit);
        self.log(|| format!("{name} of {ahead:?}, at most {limit} rows"));
        cursor
    }

    /// Moves a cursor behind a row, or to the end of the scan. Returns the keys that it has passed.
    fn advance(&self, cursor: &mut Cursor, row: Option<&Key>) -> Vec<Key> {
        let Some(row) = row else {
            let rest = std::mem::take(&mut cursor.ahead);
            return if cursor.limit > 0 {
                rest.into()
            } else {
                Vec::new()
            };
        };
        let index = cursor.ahead.iter().position(|key| key == row);
        let Some(index) = index.filter(|_| cursor.limit > 0) else {
            let what = format!(
                "`{}` returned {row:?} out of order or beyond its end",
                cursor.name
            );
            self.report("inconsistent snapshot", what);
            return Vec::new();
        };
        cursor.limit -= 1;
        cursor.ahead.drain(..=index).take(index).collect()
    }

    /// The value of each key, according to these rows of a scan.
    fn reads_of(&self, cursor: &mut Cursor, rows: Vec<KvPair>, is_end: bool) -> Vec<(Key, Seen)> {
        let absent = |key| (key, Seen::Value(None));
        let mut reads = Vec::new();
        for (key, value) in rows.into_iter().map(KvPair::into_parts) {
            reads.extend(self.advance(cursor, Some(&key)).into_iter().map(absent));
            reads.push((key, Seen::value(Some(value))));
        }
        if is_end {
            reads.extend(self.advance(cursor, None).into_iter().map(absent));
        }
        reads
    }

    /// Decides whether a scan goes on after a call. It must then lose no row, and have a new
    /// timeout.
    async fn or_retry<T>(
        &self,
        cursor: &mut Cursor,
        ended: StepResult<T>,
    ) -> StepResult<Option<T>> {
        if ended.is_ok() || cursor.retries == RETRIES {
            return ended.map(Some);
        }
        cursor.retries += 1;
        match self.limits.timeout.filter(|_| self.caller.one_in(2)) {
            Some(timeout) => self.caller.run.sim.sleep(timeout).await,
            None => self.caller.pause().await,
        }
        Ok(None)
    }

    /// Often changes the writes of the transaction while a scan holds rows.
    async fn between_rows(&self) -> StepResult {
        match self.caller.below(6) {
            0 => self.undo(),
            1 | 2 => {
                let is_short = |step| matches!(step, Step::Write | Step::Insert | Step::Savepoint);
                self.step(is_short).await?;
            }
            _ => {}
        }
        Ok(())
    }

    /// Scans the transaction or its snapshot.
    pub(super) async fn scan(&self) -> StepResult {
        const NAME: &str = "scan";
        let mut cursor = self.cursor(NAME);
        let snapshot = self.caller.one_in(4).then(|| self.snapshot());
        let scan = match &snapshot {
            Some((snapshot, _)) => snapshot.scan(cursor.range.clone()),
            None => self.inner.scan(cursor.range.clone()),
        };
        let scan = scan.limit(cursor.limit);
        // With the defaults, it reads several regions at once.
        let scan = match self.caller.below(8) {
            rows @ 0..4 => scan.page_size(1 + rows as u32),
            _ => scan,
        };
        let scan = match self.caller.below(3) {
            0 => scan,
            pages => scan.prefetch(pages as usize),
        };
        let mut scan = if cursor.reverse { scan.reverse() } else { scan };
        let saw = |cursor: &mut Cursor, rows, is_end| {
            for (key, seen) in self.reads_of(cursor, rows, is_end) {
                match snapshot {
                    Some((_, reads)) => {
                        self.saw_stored(Read::new(NAME, &key, seen, self.version_of(reads)));
                    }
                    // A page has the writes of the time when it was fetched.
                    None => self.saw(cursor.since, NAME, &key, seen, self.at_start()),
                }
            }
        };
        if self.caller.one_in(3) {
            let rows = call!(self, scan.into_vec()).await?;
            saw(&mut cursor, rows, true);
            return Ok(());
        }
        let mut calls = ScanCalls::new(self);
        loop {
            let next = match self.caller.one_in(3) {
                true => {
                    let page = call!(calls, scan.next_page()).await;
                    page.map(|page| page.map(Page::into_vec))
                }
                false => {
                    let row = call!(calls, scan.try_next()).await;
                    row.map(|row| row.map(|row| vec![row]))
                }
            };
            match self.or_retry(&mut cursor, next).await? {
                Some(Some(rows)) => saw(&mut cursor, rows, false),
                Some(None) => break,
                None => {}
            }
            self.between_rows().await?;
        }
        saw(&mut cursor, Vec::new(), true);
        Ok(())
    }

    pub(super) async fn scan_for_update(&self) -> StepResult {
        const NAME: &str = "scan_for_update";
        let mut cursor = self.cursor(NAME);
        let skips = self.is_pessimistic() && self.caller.one_in(3);
        let txn = &self.inner;
        let scan = start!(
            self.caller.run.sim,
            txn.scan_for_update(cursor.range.clone())
        );
        let sim = &self.caller.run.sim;
        let mut scan = set!(sim, scan.limit(cursor.limit));
        if cursor.reverse {
            scan = set!(sim, scan.reverse());
        }
        if skips {
            scan = set!(sim, scan.skip_locked());
        }
        self.log(|| format!("{scan:?}"));
        let saw = |cursor: &mut Cursor, call_began, rows, is_end| {
            for (key, seen) in self.reads_of(cursor, rows, is_end) {
                if !seen.matches(None) {
                    // Unlike a page of a scan, each row has the writes of the time when it is
                    // returned.
                    self.saw(call_began, NAME, &key, seen, self.for_update());
                    self.locked(&key);
                } else if !self.is_pessimistic() {
                    self.saw(cursor.since, NAME, &key, seen, self.at_start());
                } else if !skips {
                    // Gaps are not locked.
                    self.saw(cursor.since, NAME, &key, seen, Version::Newer);
                }
            }
        };
        let wait = || self.lock_wait(SKIP_LOCKED_WAIT).filter(|_| skips);
        if self.caller.one_in(4) {
            let (began, rows) = (cursor.since, call!(self, scan.into_vec()));
            let rows = self.waits_at_most("skip_locked", wait(), rows).await?;
            saw(&mut cursor, began, rows, true);
            return Ok(());
        }
        let mut calls = ScanCalls::new(self);
        loop {
            let began = self.model().mark();
            let next = call!(calls, scan.try_next());
            let next = self.waits_at_most("skip_locked", wait(), next).await;
            match self.or_retry(&mut cursor, next).await? {
                Some(Some(row)) => saw(&mut cursor, began, vec![row], false),
                Some(None) => {
                    saw(&mut cursor, began, Vec::new(), true);
                    return Ok(());
                }
                None => {}
            }
            self.between_rows().await?;
        }
    }
}
