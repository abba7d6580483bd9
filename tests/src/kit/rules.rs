//! The records and rules of a cluster. They share its only request hook.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};

use tikv_core::Key;
use tikv_core::wire::Command;
use tikv_mock::sim::Sim;
use tikv_mock::{Cluster, Failure};

use super::record::{Record, lock};
use super::request::{Request, check_names, command_name};

/// A simulation, or a cluster itself.
pub trait HasCluster {
    /// Returns the cluster.
    fn cluster(&self) -> &Cluster;
}

impl HasCluster for Sim {
    fn cluster(&self) -> &Cluster {
        Sim::cluster(self)
    }
}

impl HasCluster for Cluster {
    fn cluster(&self) -> &Cluster {
        self
    }
}

/// The requests that the servers of a cluster have received, including those that a rule failed.
/// Timestamps and streams are not among them; see [`ClientRecord`](super::ClientRecord).
///
/// Its methods panic once the cluster is dropped or [`Cluster::on_request`] has replaced the hook,
/// since the record would be incomplete.
#[derive(Clone)]
pub struct Requests {
    record: Record<Request>,
    hook: Weak<Mutex<Hook>>,
}

impl Requests {
    /// Records the requests from now on.
    pub fn record(on: &dyn HasCluster) -> Self {
        let (hook, record) = (hook_of(on), Record::default());
        lock(&hook).records.push(record.clone());
        let hook = Arc::downgrade(&hook);
        Requests { record, hook }
    }

    /// Counts the requests of a [name](command_name).
    #[track_caller]
    pub fn count(&self, name: &str) -> usize {
        self.count_any(&[name])
    }

    /// Counts the requests of any of these [names](command_name).
    #[track_caller]
    pub fn count_any(&self, names: &[&str]) -> usize {
        check_names(names);
        self.count_if(|request| names.contains(&request.message.label()))
    }

    /// Empties the record, and returns the messages that stores have received.
    pub fn take_at_stores(&self) -> Vec<Command> {
        let at_stores = self.take().into_iter().filter(|it| it.store.is_some());
        at_stores.map(|request| request.message).collect()
    }
}

impl std::ops::Deref for Requests {
    type Target = Record<Request>;

    fn deref(&self) -> &Record<Request> {
        assert!(
            self.hook.strong_count() > 0,
            "the record has ended: its cluster is gone, or `on_request` has replaced the hook"
        );
        &self.record
    }
}

/// Lets `rule` choose a failure for each request from now on. It must not use the cluster.
///
/// Rules run in the order in which they were added, until one returns a failure.
pub fn add_rule(
    on: &dyn HasCluster,
    rule: impl FnMut(&Request) -> Option<Failure> + Send + 'static,
) {
    lock(&hook_of(on)).rules.push(Box::new(rule));
}

/// Fails all requests of a [name](command_name).
#[track_caller]
pub fn fail(on: &dyn HasCluster, name: &'static str, failure: Failure) {
    command_name(name);
    add_rule(on, move |request| request.is(name).then(|| failure.clone()));
}

/// Fails all requests of a [name](command_name) that have `key` among their keys.
#[track_caller]
pub fn fail_for_key(on: &dyn HasCluster, name: &'static str, key: &str, failure: Failure) {
    let (name, key) = (command_name(name), Key::from(key.to_owned()));
    add_rule(on, move |request| {
        let fails = request.is(name) && request.keys.contains(&key);
        fails.then(|| failure.clone())
    });
}

/// Fails the next request of a [name](command_name) that no earlier rule fails.
#[track_caller]
pub fn fail_once(on: &dyn HasCluster, name: &'static str, failure: Failure) {
    command_name(name);
    let mut failure = Some(failure);
    add_rule(on, move |request| failure.take_if(|_| request.is(name)));
}

/// Panics when a request of one of these [names](command_name) arrives that no earlier rule fails.
#[track_caller]
pub fn forbid(on: &dyn HasCluster, names: &'static [&str]) {
    check_names(names);
    add_rule(on, move |request| {
        assert!(!request.is_any(names), "forbidden: {request:?}");
        None
    });
}

/// Removes all rules. Records continue.
pub fn clear_rules(on: &dyn HasCluster) {
    lock(&hook_of(on)).rules.clear();
}

type Rule = Box<dyn FnMut(&Request) -> Option<Failure> + Send>;

#[derive(Default)]
struct Hook {
    records: Vec<Record<Request>>,
    rules: Vec<Rule>,
}

/// Returns the hook of a cluster, and installs it at the first call.
fn hook_of(on: &dyn HasCluster) -> Arc<Mutex<Hook>> {
    // A cluster has no id, so the key is the address of its state. The state owns the hook, so an
    // entry is dead before another cluster can get its address.
    static HOOKS: Mutex<BTreeMap<usize, Weak<Mutex<Hook>>>> = Mutex::new(BTreeMap::new());

    let cluster = on.cluster();
    let address = cluster.with(|state, _| std::ptr::from_ref(state).addr());
    if let Some(hook) = lock(&HOOKS).get(&address).and_then(Weak::upgrade) {
        return hook;
    }
    let hook = Arc::<Mutex<Hook>>::default();
    lock(&HOOKS).insert(address, Arc::downgrade(&hook));
    let owned = hook.clone();
    cluster.on_request(move |request| {
        let (request, mut hook) = (Request::new(request), lock(&owned));
        for record in &hook.records {
            record.push(request.clone());
        }
        hook.rules.iter_mut().find_map(|rule| rule(&request))
    });
    hook
}
