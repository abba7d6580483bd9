//! Counts differences, decides whether a command may write them, and prints them.

use std::collections::BTreeMap;

use humantime::format_rfc3339_seconds;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tikv::error::Escaped;
use tikv::{Key, Timestamp};

use super::batch::unix_time;
use super::comparison::Difference;
use crate::failure::{Failure, ignore_closed_pipe};
use crate::key::word;
use crate::output::{Output, counted};

const DIFFERENCES_PRINTED: usize = 20;

/// The writes that make a cluster equal to the wanted rows.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tally {
    pub(crate) added: u64,
    pub(crate) replaced: u64,
    pub(crate) deleted: u64,
    /// Whether some keys have not been compared.
    pub(crate) is_partial: bool,
    /// The lowest keys that differ. Batches finish in any order.
    first: BTreeMap<Key, &'static str>,
    /// The lowest key that is replaced or deleted.
    first_destroyed: Option<Key>,
}

impl Tally {
    /// A tally that grows while a command writes.
    pub(crate) fn partial() -> Self {
        Tally {
            is_partial: true,
            ..Tally::default()
        }
    }

    pub(crate) fn add<'a>(&mut self, differences: impl IntoIterator<Item = &'a Difference>) {
        let now = unix_time();
        for difference in differences {
            let (count, name) = match difference {
                Difference::Missing(_) => (&mut self.added, "missing"),
                Difference::Changed(row) if row.is_expired(now) => (&mut self.deleted, "changed"),
                Difference::Changed(_) => (&mut self.replaced, "changed"),
                Difference::Extra(_) => (&mut self.deleted, "extra"),
            };
            *count += 1;
            // The keys are copied, so that they do not keep the pages of a scan in memory.
            let key = difference.key();
            if difference.destroys() && self.first_destroyed.as_ref().is_none_or(|it| key < it) {
                self.first_destroyed = Some(Key::from(&**key));
            }
            if self.first.len() < DIFFERENCES_PRINTED || self.first.keys().next_back() > Some(key) {
                self.first.insert(Key::from(&**key), name);
            }
            if self.first.len() > DIFFERENCES_PRINTED {
                self.first.pop_last();
            }
        }
    }

    pub(crate) fn written(&self) -> u64 {
        self.added + self.replaced
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.first.is_empty()
    }

    /// The lowest key that differs, as a message names it.
    pub(crate) fn first_key(&self) -> Option<String> {
        self.first
            .keys()
            .next()
            .map(|key| Escaped::new(word(key)).to_string())
    }

    /// Describes the data that would be destroyed.
    pub(crate) fn losses(&self) -> String {
        let bound = if self.is_partial { "at least " } else { "" };
        let (keys, values) = (
            counted(self.deleted, "key"),
            counted(self.replaced, "value"),
        );
        format!("delete {bound}{keys} and replace {bound}{values}")
    }

    /// Prints the first differences, and fails if there is one. `sides` says what differs.
    pub(crate) fn print_verification(
        &self,
        out: Output,
        sides: &str,
        rows: u64,
        as_of: Option<Timestamp>,
    ) -> Result<(), Failure> {
        self.print_first(out)?;
        if !self.is_empty() {
            let keys = counted(self.written() + self.deleted, "key");
            return Err(format!("{sides} at {keys}").into());
        }
        let mut text = format!("{}, no differences", counted(rows, "row"));
        let mut json = json!({ "rows": rows, "differences": 0 });
        if let Some(time) = as_of.map(|it| format_rfc3339_seconds(it.to_time())) {
            (text, json["as_of"]) = (format!("{text} as of {time}"), time.to_string().into());
        }
        print(out, "verified", &text, &json)
    }

    pub(crate) fn print_first(&self, out: Output) -> Result<(), Failure> {
        self.first.iter().try_for_each(|(key, name)| {
            let json = json!({ "difference": name, "key": key.to_string() });
            print(out, name, &word(key), &json)
        })
    }

    pub(crate) fn print_dry_run(&self, out: Output) -> Result<(), Failure> {
        let text = format!(
            "would add {}, {}",
            counted(self.added, "row"),
            self.losses()
        );
        let json = json!({
            "dry_run": true, "written": self.written(), "replaced": self.replaced, "deleted": self.deleted,
        });
        print(out, "dry-run", &text, &json)
    }
}

/// A closed output must not hide a failure that follows the line.
fn print(out: Output, name: &str, text: &str, json: &Value) -> Result<(), Failure> {
    ignore_closed_pipe(out.line(name, text, json).map_err(Into::into))
}

/// The data that the user allows a command to destroy. The checkpoint of a mirror stores it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Consent {
    pub(crate) overwrite: bool,
    pub(crate) max_deletes: Option<u64>,
}

/// A command would destroy data without consent.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct NoConsent(pub(crate) String);

impl Consent {
    /// Whether the differences need not be counted before the first write.
    pub(crate) fn is_unlimited(self) -> bool {
        self.overwrite && self.max_deletes.is_none()
    }

    /// `refusal` describes a key that needs `--overwrite`, and the effect of that option.
    pub(crate) fn check(
        self,
        tally: &Tally,
        refusal: impl FnOnce(&str) -> String,
    ) -> Result<(), Failure> {
        let cause = match (&tally.first_destroyed, self.max_deletes) {
            (Some(key), _) if !self.overwrite => refusal(&Escaped::new(word(key)).to_string()),
            (_, Some(limit)) if tally.deleted > limit => {
                format!("the copy exceeds `--max-deletes {limit}`")
            }
            _ => return Ok(()),
        };
        Err(NoConsent(format!("{cause}: it would {}", tally.losses())).into())
    }
}
