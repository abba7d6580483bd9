//! The request source: a label that distinguishes requests in TiKV's metrics and limits.

use std::fmt;

use crate::wire::Command;

/// The type of the coprocessor requests that collect statistics of tables.
const ANALYZE: i64 = 104;

/// The source of requests: a label in TiKV's metrics. TiKV also uses its last part to recognise the
/// background tasks of a resource group (client-go: `util.RequestSource`).
///
/// ```
/// use tikv_core::RequestSource;
///
/// assert_eq!(RequestSource::from("ddl").to_string(), "external_ddl");
/// let analyze = RequestSource::internal("stats").task("background");
/// assert_eq!(analyze.to_string(), "internal_stats_background");
/// assert!(analyze.is_internal() && !RequestSource::from("ddl").is_internal());
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RequestSource {
    is_internal: bool,
    kind: String,
    task: String,
}

impl RequestSource {
    /// A source for requests caused by the application's users. A plain name, such as `"ddl"`,
    /// converts to this.
    pub fn external(kind: impl Into<String>) -> Self {
        RequestSource {
            is_internal: false,
            kind: kind.into(),
            task: String::new(),
        }
    }

    /// A source for the application's own maintenance, such as `"gc"`.
    pub fn internal(kind: impl Into<String>) -> Self {
        RequestSource {
            is_internal: true,
            ..RequestSource::external(kind)
        }
    }

    /// Sets the task that the requests belong to, such as `"import"` (client-go:
    /// `ExplicitRequestSourceType`).
    pub fn task(mut self, task: impl Into<String>) -> Self {
        self.task = task.into();
        self
    }

    /// Whether its label marks requests as [internal](Self::internal) (client-go:
    /// `IsRequestSourceInternal`).
    pub fn is_internal(&self) -> bool {
        is_internal(&self.to_string())
    }
}

impl<T: Into<String>> From<T> for RequestSource {
    fn from(kind: T) -> Self {
        RequestSource::external(kind)
    }
}

/// The label, as TiKV gets it.
impl fmt::Display for RequestSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const UNKNOWN: &str = "unknown";
        let RequestSource {
            is_internal,
            kind,
            task,
        } = self;
        if kind.is_empty() && task.is_empty() {
            return f.write_str(UNKNOWN);
        }
        let origin = if *is_internal { "internal" } else { "external" };
        let kind_label = if kind.is_empty() { UNKNOWN } else { kind };
        write!(f, "{origin}_{kind_label}")?;
        if !task.is_empty() && task != kind {
            write!(f, "_{task}")?;
        }
        Ok(())
    }
}

/// Whether a label names an internal source.
pub(crate) fn is_internal(label: &str) -> bool {
    label.starts_with("internal_")
}

/// Whether a request from this source uses no request units. Administrative requests, such as those
/// of user management, are exempt: otherwise a group without units could not be reconfigured.
/// (client-go: `shouldBypass`)
pub(crate) fn is_exempt(source: &str, command: &Command, next_gen: bool) -> bool {
    let is_analyze = match command {
        Command::Coprocessor(request) | Command::CoprocessorStream(request) => {
            request.tp == ANALYZE
        }
        Command::BatchCoprocessor(request) => request.tp == ANALYZE,
        _ => false,
    };
    source.contains("internal_others") || (next_gen && is_analyze && source.contains("stats"))
}

/// The target replica and the kind of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReadTarget {
    pub(crate) is_leader: bool,
    pub(crate) is_stale: bool,
}

impl ReadTarget {
    fn replica(self) -> &'static str {
        if self.is_leader { "leader" } else { "follower" }
    }
}

/// The label of a read from `source`: with the replica that it is sent to, and for a retry also the
/// first target. (client-go: `patchRequestSource`)
pub(crate) fn label_of_read(source: &str, first: ReadTarget, retry: Option<ReadTarget>) -> String {
    let stale = if first.is_stale { "stale_" } else { "" };
    let replica = first.replica();
    match retry {
        None => format!("{stale}{replica}_{source}"),
        Some(retry) => format!("retry_{stale}{replica}_{}_{source}", retry.replica()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn get_request_source() {
        let internal = RequestSource::internal;
        for (source, expected) in [
            (internal("test").task("import"), "internal_test_import"),
            (
                RequestSource::from("test").task("import"),
                "external_test_import",
            ),
            (RequestSource::from("test"), "external_test"),
            (RequestSource::from("test").task("test"), "external_test"),
            (
                RequestSource::from("").task("import"),
                "external_unknown_import",
            ),
            (RequestSource::from(""), "unknown"),
            (internal(""), "unknown"),
        ] {
            assert_eq!(source.to_string(), expected);
        }
    }

    #[test]
    fn the_label_of_a_retry_names_both_targets() {
        let target = |name: &str| ReadTarget {
            is_leader: name.ends_with("leader"),
            is_stale: name.starts_with("stale"),
        };
        for first in ["leader", "follower", "stale_follower", "stale_leader"] {
            let label = label_of_read("test", target(first), None);
            assert_eq!(label, format!("{first}_test"));
            for retry in ["leader", "follower"] {
                let label = label_of_read("test", target(first), Some(target(retry)));
                assert_eq!(label, format!("retry_{first}_{retry}_test"));
            }
        }
    }
}
