//! The keys and values of a call, as its requests and their responses show them.

use bytes::Bytes;
use tikv_core::wire::{Command, Response};
use tikv_core::{Key, Value};
use tikv_proto::kvrpcpb::{KvPair, Mutation, Op, PessimisticLockRequest, PessimisticLockResponse};

use crate::cluster::request_hook;
use crate::request::region_error;
use crate::sim::fault_plan::aims::Moment;

/// The use of one key by a call.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum KeyUse {
    /// It is requested, and no value was returned.
    Requested,
    ScanStart,
    Found(Option<Bytes>),
    /// `None` is a deletion.
    Written(Option<Bytes>),
    Locked,
    /// A compare-and-swap has found this value instead of the expected one.
    NotSwapped(Option<Bytes>),
}

/// The moment at which a request is sent; `None` unless it reads or writes the application's data.
pub(crate) fn moment_of(command: &Command) -> Option<Moment> {
    use Command::*;
    match command {
        // The client tests routes with reads at this version.
        Get(get) if get.version == 1 => None,
        Get(_) | BatchGet(_) | Scan(_) | PessimisticLock(_) | RawGet(_) | RawBatchGet(_)
        | RawScan(_) => Some(Moment::Read),
        Prewrite(_) | Commit(_) | Flush(_) | RawPut(_) | RawBatchPut(_) | RawDelete(_)
        | RawBatchDelete(_) | RawCompareAndSwap(_) => Some(Moment::Write),
        _ => None,
    }
}

/// The uses of keys that a request shows.
pub(super) fn of_request(command: &Command) -> Vec<(Bytes, KeyUse)> {
    let written = |value: &Bytes| KeyUse::Written(Some(value.clone()));
    let of_mutation = |mutation: &Mutation| {
        let used = match mutation.op() {
            Op::Put | Op::Insert => written(&mutation.value),
            Op::Del => KeyUse::Written(None),
            _ => KeyUse::Locked,
        };
        (mutation.key.clone(), used)
    };
    match command {
        Command::Prewrite(prewrite) => prewrite.mutations.iter().map(of_mutation).collect(),
        Command::Flush(flush) => flush.mutations.iter().map(of_mutation).collect(),
        Command::Commit(_) => Vec::new(),
        Command::RawBatchPut(put) => {
            let pairs = put.pairs.iter();
            pairs
                .map(|it| (it.key.clone(), written(&it.value)))
                .collect()
        }
        Command::RawPut(put) => each_key(command, written(&put.value)),
        Command::RawCompareAndSwap(swap) if !swap.delete => each_key(command, written(&swap.value)),
        Command::RawDelete(_) | Command::RawBatchDelete(_) | Command::RawCompareAndSwap(_) => {
            each_key(command, KeyUse::Written(None))
        }
        Command::Scan(_) | Command::RawScan(_) => each_key(command, KeyUse::ScanStart),
        _ => each_key(command, KeyUse::Requested),
    }
}

/// The uses of keys that a response shows. A later one replaces an earlier one of the same key.
pub(super) fn of_response(command: &Command, response: &Response) -> Vec<(Bytes, KeyUse)> {
    let rows = |pairs: &[KvPair]| -> Vec<_> {
        let row = |pair: &KvPair| match pair.error {
            None => of_row(pair.key.clone(), &pair.value),
            Some(_) => (pair.key.clone(), KeyUse::Requested),
        };
        let named = pairs.iter().filter(|pair| !pair.key.is_empty());
        named.map(row).collect()
    };
    let batch = |pairs| [each_key(command, KeyUse::Found(None)), rows(pairs)].concat();
    match (command, response) {
        _ if moment_of(command).is_none() || region_error(response).is_some() => Vec::new(),
        (_, Response::Get(get)) if get.error.is_none() => {
            each_key(command, KeyUse::Found(unless(get.not_found, &get.value)))
        }
        (_, Response::RawGet(get)) => {
            each_key(command, KeyUse::Found(unless(get.not_found, &get.value)))
        }
        (_, Response::BatchGet(get)) if get.error.is_none() => batch(&get.pairs),
        (_, Response::RawBatchGet(get)) => batch(&get.pairs),
        (_, Response::Scan(scan)) => rows(&scan.pairs),
        (_, Response::ScanPage(_) | Response::RawScanPage(_)) => {
            let decoded = command.decode_response(response.encode());
            decoded.map_or(Vec::new(), |it| of_response(command, &it))
        }
        (_, Response::RawScan(scan)) => rows(&scan.kvs),
        (_, Response::RawCompareAndSwap(swap)) if !swap.succeed && swap.error.is_empty() => {
            let found = unless(swap.previous_not_exist, &swap.previous_value);
            each_key(command, KeyUse::NotSwapped(found))
        }
        (Command::PessimisticLock(request), Response::PessimisticLock(response)) => {
            locked_values(request, response)
        }
        _ => Vec::new(),
    }
}

/// The use of a key that a read has returned. A scan of keys returns no values.
pub(crate) fn of_row(key: Bytes, value: &[u8]) -> (Bytes, KeyUse) {
    if value.is_empty() {
        return (key, KeyUse::Requested);
    }
    (key, KeyUse::Found(Some(Bytes::copy_from_slice(value))))
}

/// The use of a key whose new value a change feed has returned.
pub(crate) fn of_change(key: &Key, value: Option<&Value>, format: KeyFormat) -> (Bytes, KeyUse) {
    let value = value.map(|value| Bytes::copy_from_slice(value));
    (format.with_prefix(key), KeyUse::Found(value))
}

fn locked_values(
    request: &PessimisticLockRequest,
    response: &PessimisticLockResponse,
) -> Vec<(Bytes, KeyUse)> {
    if !request.return_values || !response.errors.is_empty() {
        return Vec::new();
    }
    // The request's wake-up mode decides which of the two lists is used.
    let results = response.results.iter().map(|result| &result.value);
    let values = response.values.iter().chain(results);
    let found = values.map(|value| KeyUse::Found(unless(value.is_empty(), value)));
    let keys = request.mutations.iter().map(|it| it.key.clone());
    keys.zip(found).collect()
}

fn each_key(command: &Command, used: KeyUse) -> Vec<(Bytes, KeyUse)> {
    let keys = request_hook::keys(command).into_iter();
    keys.map(|key| (key, used.clone())).collect()
}

fn unless(is_missing: bool, value: &Bytes) -> Option<Bytes> {
    (!is_missing).then(|| value.clone())
}

/// Prints keys as the application has them.
#[derive(Clone, Copy)]
pub(crate) struct KeyFormat {
    pub(crate) has_keyspaces: bool,
}

impl KeyFormat {
    /// The key without the prefix of its keyspace.
    pub(crate) fn strip(self, key: &[u8]) -> &[u8] {
        key.get(self.prefix_len()..).unwrap_or_default()
    }

    /// A key of the application in the form of those in requests. The prefix is never shown, so
    /// only its length matters.
    pub(crate) fn with_prefix(self, key: &[u8]) -> Bytes {
        [&vec![0; self.prefix_len()], key].concat().into()
    }

    fn prefix_len(self) -> usize {
        if self.has_keyspaces { 4 } else { 0 }
    }

    pub(crate) fn show(self, key: &[u8]) -> String {
        quoted(self.strip(key))
    }

    pub(super) fn show_use(self, key: &[u8], used: &KeyUse) -> String {
        let key = self.show(key);
        let show = |value: &Option<Bytes>| value.as_deref().map_or("missing".into(), quoted);
        match used {
            KeyUse::Requested => key,
            KeyUse::ScanStart => format!("(from {key})"),
            KeyUse::Found(value) => format!("{key} is {}", show(value)),
            KeyUse::Written(Some(value)) => format!("{key} = {}", quoted(value)),
            KeyUse::Written(None) => format!("{key} = nothing"),
            KeyUse::Locked => format!("lock {key}"),
            KeyUse::NotSwapped(value) => format!("no swap, since {key} is {}", show(value)),
        }
    }
}

/// The start of a key or a value, escaped.
fn quoted(bytes: &[u8]) -> String {
    const BYTES_MAX: usize = 40;
    let start = Key::from(&bytes[..bytes.len().min(BYTES_MAX)]);
    let rest = if bytes.len() > BYTES_MAX { "…" } else { "" };
    format!("{start:?}{rest}")
}
