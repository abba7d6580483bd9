//! Reads as in TiKV's tests of its readers, with the result in one line.

use bytes::Bytes;
use tikv_proto::kvrpcpb::{Context, GetRequest, IsolationLevel, KvPair, ScanRequest};

use super::test_helpers::error_name;
use super::{NOW, TestCluster};
use crate::cluster::types::StoreId;

/// A read at a version.
#[derive(Clone, Default)]
pub(super) struct Look {
    ts: u64,
    context: Context,
    commit_ts: bool,
}

/// Reads at a version with isolation level SI.
pub(super) fn at(ts: u64) -> Look {
    Look {
        ts,
        ..Look::default()
    }
}

impl Look {
    /// Reads with isolation level RC.
    pub(super) fn rc(mut self) -> Self {
        self.context.set_isolation_level(IsolationLevel::Rc);
        self
    }

    /// Reads with isolation level RCCheckTS.
    pub(super) fn rc_check(mut self) -> Self {
        self.context.set_isolation_level(IsolationLevel::RcCheckTs);
        self
    }

    /// Ignores the locks of these transactions.
    pub(super) fn bypass(mut self, locks: &[u64]) -> Self {
        self.context.resolved_locks = locks.to_vec();
        self
    }

    /// Reads the locks of these transactions.
    pub(super) fn access(mut self, locks: &[u64]) -> Self {
        self.context.committed_locks = locks.to_vec();
        self
    }

    /// Returns the commit version too.
    pub(super) fn with_commit_ts(mut self) -> Self {
        self.commit_ts = true;
        self
    }

    /// A context with the parameters of this read.
    pub(super) fn context(&self, route: Option<Box<Context>>) -> Option<Box<Context>> {
        route.map(|route| {
            Box::new(Context {
                isolation_level: self.context.isolation_level,
                resolved_locks: self.context.resolved_locks.clone(),
                committed_locks: self.context.committed_locks.clone(),
                ..*route
            })
        })
    }
}

/// The bounds of a scan as user keys, both optional.
pub(super) type Bounds<'a> = (&'a str, &'a str);

impl TestCluster {
    /// The value and commit version, or the name of the error.
    pub(super) fn entry(
        &mut self,
        k: &[u8],
        look: &Look,
    ) -> Result<Option<(Bytes, u64)>, &'static str> {
        let (context, store) = self.to(k);
        let request = GetRequest {
            context: look.context(context),
            key: Bytes::copy_from_slice(k),
            version: look.ts,
            need_commit_ts: look.commit_ts,
        };
        let response = self.cluster.kv_get(NOW, store, request);
        assert_eq!(response.region_error, None);
        match response.error {
            Some(error) => Err(error_name(Some(&error))),
            None if response.not_found => Ok(None),
            None => Ok(Some((response.value, response.commit_ts))),
        }
    }

    /// The value as text: empty if there is none, the error's name after `!`.
    pub(super) fn see(&mut self, k: &[u8], look: &Look) -> String {
        match self.entry(k, look) {
            Ok(Some((value, _))) => text(&value),
            Ok(None) => String::new(),
            Err(word) => format!("!{word}"),
        }
    }

    /// The result of a forward scan: `a=1 b!locked c=3`.
    pub(super) fn rows(&mut self, look: &Look, (start, end): Bounds<'_>) -> String {
        self.scan(look, start, end, false)
    }

    /// The result of a backward scan from the upper bound.
    pub(super) fn rows_down(&mut self, look: &Look, (start, end): Bounds<'_>) -> String {
        // A backward scan excludes its start key, so start above all keys.
        let upper = if end.is_empty() { "\u{10ffff}" } else { end };
        self.scan(look, upper, start, true)
    }

    fn scan(&mut self, look: &Look, start: &str, end: &str, reverse: bool) -> String {
        let (context, store): (_, StoreId) = self.to(b"");
        let request = ScanRequest {
            context: look.context(context),
            start_key: start.to_owned().into(),
            end_key: end.to_owned().into(),
            version: look.ts,
            limit: 100,
            reverse,
            ..Default::default()
        };
        let response = self.cluster.kv_scan(NOW, store, request);
        assert_eq!(response.region_error, None);
        let rows: Vec<String> = response.pairs.iter().map(row).collect();
        rows.join(" ")
    }
}

/// A pair of a response as one word.
pub(super) fn row(pair: &KvPair) -> String {
    match &pair.error {
        Some(error) => {
            let key = error.locked.as_ref().map(|lock| text(&lock.key));
            format!("{}!{}", key.unwrap_or_default(), error_name(Some(error)))
        }
        None => format!("{}={}", text(&pair.key), text(&pair.value)),
    }
}

/// Bytes as text.
pub(super) fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
