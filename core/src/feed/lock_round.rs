//! The requests for the locks that hold a feed back. A round removes those of transactions that
//! have ended or expired, and records the rollbacks of missing locks.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::StreamExt;
use tikv_proto::kvrpcpb::Op;

use super::lookups::FeedLookups;
use super::machine::{BlockingLock, LockFindings, LockRound, STALL_MAX, StalledPiece};
use crate::base::{Key, KeyRange, Result, Timestamp, Why, earliest};
use crate::call::Call;
use crate::task::{unordered, until};
use crate::txn::lock_scan::LockScanner;
use crate::txn::rollback_records::record_rollback;

/// The most regions, and the most transactions of each, that a round works on at once.
const CONCURRENCY: usize = 16;

impl FeedLookups {
    /// Resolves the locks of the round's pieces, unless the findings of the last round still apply.
    pub(super) async fn run_lock_round(
        &self,
        call: &mut Call<'_>,
        round: &LockRound,
    ) -> Result<LockFindings> {
        if let Some(previous) = &round.previous
            && self.are_still_open(call, previous).await?
        {
            return Ok(previous.clone());
        }

        // While PD is down, resolved timestamps stand still without a lock, and this fails.
        let at = self.handle.cluster.oracle.timestamp(call).await?;
        let least = round.least;
        let call = &*call;
        let pieces = round.pieces.clone().into_iter();
        let resolutions = pieces.map(|piece| self.resolve_piece(call, piece, at));
        let mut results = unordered(resolutions, CONCURRENCY);

        let mut oldest = None;
        let mut holders = BTreeMap::new();
        let mut failure = None;
        while let Some(result) = results.next().await {
            let lock = match result {
                Ok(Some(lock)) => lock,
                Ok(None) => continue,
                // The other pieces are still resolved.
                Err(error) => {
                    failure = Some(error);
                    continue;
                }
            };
            oldest = earliest(oldest, Some(lock.clone()));
            if lock.is_open && lock.start_ts <= least {
                holders.insert(lock.start_ts, lock);
            }
            // This transaction blocks the feed whatever the other pieces find, and it may have
            // locks in every region. An older transaction need not block it: the resolved timestamp
            // stops at the time of its write, not at its start.
            if holders.contains_key(&least) {
                failure = None;
                break;
            }
        }

        if let Some(error) = failure {
            return Err(error);
        }
        Ok(LockFindings {
            at,
            least,
            oldest,
            holders: holders.into_values().collect(),
        })
    }

    /// Whether all transactions that the `previous` round has found are still open. Resolves one
    /// lock of each, unless another feed has just done so.
    async fn are_still_open(&self, call: &Call<'_>, previous: &LockFindings) -> Result<bool> {
        let turn = self.feeds.recheck_turn.enter(1);
        // The wait is bounded: the check of another feed may hang on a region that this feed does
        // not need.
        let _ = until(
            call.io(),
            Some(call.now() + STALL_MAX),
            Why::ChangeFeed,
            turn.wait(),
        )
        .await;

        let open_transactions = &self.feeds.open_transactions;
        for lock in &previous.holders {
            if open_transactions.contains(lock.start_ts, call.now()) {
                continue;
            }
            let mut scanner = self.scanner(KeyRange::new(lock.key.clone(), Some(lock.key.next())));
            scanner.started_before = Some(previous.at);
            let mut locks = scanner.next_page().await?.unwrap_or_default();
            locks.retain(|it| it.txn == lock.start_ts);
            if locks.is_empty() {
                return Ok(false);
            }
            let removed = scanner.resolve(locks, false).await?;
            if !removed.is_empty() {
                return Ok(false);
            }
            open_transactions.insert(lock.start_ts, call.now());
        }
        Ok(true)
    }

    /// Resolves the locks of a piece, and returns the oldest one.
    async fn resolve_piece(
        &self,
        call: &Call<'_>,
        mut piece: StalledPiece,
        now: Timestamp,
    ) -> Result<Option<BlockingLock>> {
        let mut scanner = self.scanner(piece.range);
        scanner.started_before = Some(now);
        let mut oldest: Option<BlockingLock> = None;
        while let Some(mut locks) = scanner.next_page().await? {
            // A lock that the scan finds is not missing.
            for lock in &locks {
                if let Some(keys) = piece.suspects.get_mut(&lock.txn) {
                    keys.remove(&lock.key);
                }
            }

            // Other locks hold back no resolved timestamp.
            locks.retain(|lock| matches!(lock.op, Op::Put | Op::Del));
            let Some(first) = locks.iter().min_by_key(|lock| lock.txn).cloned() else {
                continue;
            };
            let removed = scanner.resolve(locks, false).await?;
            let lock = BlockingLock {
                start_ts: first.txn,
                region: piece.region,
                key: first.key,
                is_open: removed.iter().all(|lock| lock.txn != first.txn),
            };
            if lock.is_open && lock.start_ts <= piece.resolved {
                return Ok(earliest(oldest, Some(lock)));
            } else if lock.is_open {
                // Only older locks can matter now, so the scan skips this transaction's other
                // locks.
                scanner.started_before = Some(lock.start_ts);
                piece.suspects.remove(&lock.start_ts);
            }
            oldest = earliest(oldest, Some(lock));
        }

        self.record_rollbacks(call, piece.suspects).await?;
        Ok(oldest)
    }

    /// Records the rollbacks of locks that may be missing. This changes nothing for a key that is
    /// still locked, or that is committed by now.
    async fn record_rollbacks(
        &self,
        call: &Call<'_>,
        suspects: BTreeMap<Timestamp, BTreeSet<Key>>,
    ) -> Result<()> {
        let records = suspects.into_iter().map(|(start_ts, keys)| async move {
            let keys = Vec::from_iter(keys);
            record_rollback(&self.handle.cluster, &mut call.split(), start_ts, &keys)
                .await
                .map(drop)
        });
        let mut results = unordered(records, CONCURRENCY);
        while let Some(result) = results.next().await {
            result?;
        }
        Ok(())
    }

    fn scanner(&self, range: KeyRange) -> LockScanner {
        LockScanner::new(self.handle.clone(), self.services.resolver.clone(), range)
    }
}
