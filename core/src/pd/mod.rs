//! The client of PD. Requests go to the leader; after a failure, the client looks for the leader
//! again, backs off and retries. (PD Go client: `client.go`)
//!
//! | file | contents |
//! |---|---|
//! | `client` | `PdClient`: sends a request, and retries it |
//! | `discovery`, `member_queries` | finding the leader; the requests for that |
//! | `leader`, `members` | `LeaderDiscovery`: the route to the leader; the list of members |
//! | `availability` | `Availability`: whether PD is lost, since when and why |
//! | `access`, `access_checks` | a disabled keyspace, and endpoints of another cluster |
//! | `confirmation`, `confirmation_checks` | a server's cluster, for requests without its id |
//! | `forwarding` | when requests go through another member |
//! | `reroute` | the search for another leader while a request waits for a connection |
//! | `errors` | which errors are final, and which are retried |
//! | `wrong_server` | which responses make the client open a new connection |
//! | `breaker` | the circuit breaker for region lookups |
//! | `checked`, `path_names` | the application's own requests; names that PD reads as paths |
//! | `timestamps`, `allocator` | new timestamps; the server that allocates them |
//! | `rejection_reports` | the rate limit for reports of rejected timestamps |
//! | `external` | the external and the minimum timestamp |
//! | `region_lookup`, `single_lookups` | region lookups by key and range; by id |
//! | `lookups`, `lookup_batch` | `RegionLookups`: their queues and their breaker; their batches |
//! | `query_region` | the application's own `QueryRegion`, which is never sent |
//! | `stores`, `keyspaces`, `metadata`, `resource_groups`, `scatter` | the requests for each of these |
//! | `http`, `resolved` | the HTTP API; its minimum resolved timestamps |
//! | `watch`, `config_watch`, `watcher` | the positions of watches; their streams |
//! | `gc`, `gc_settings` | safe points and barriers; `GcSettings`: those that apply to the client |
//!
//! A new request also needs its rows in `wire/command`. Its handler in PD must check that the
//! server has started: PD accepts requests before that, and a panic in a gRPC handler ends the
//! process.
//!
//! Tests: `cargo test --workspace --lib --test client pd::`

mod access;
mod access_checks;
mod allocator;
mod availability;
mod breaker;
#[macro_use]
mod client;
mod checked;
mod config_watch;
mod confirmation;
mod confirmation_checks;
mod discovery;
mod errors;
mod external;
mod forwarding;
mod gc;
mod gc_settings;
mod http;
mod keyspaces;
mod leader;
mod lookup_batch;
mod lookups;
mod member_queries;
mod members;
mod metadata;
mod path_names;
mod query_region;
mod region_lookup;
mod rejection_reports;
mod reroute;
mod resolved;
mod resource_groups;
mod scatter;
mod single_lookups;
mod stores;
#[cfg(test)]
mod tests;
mod timestamps;
mod watch;
mod watcher;
mod wrong_server;

pub(crate) use client::{BRIEF_PD_TIMEOUT, KeyspaceFound, PdClient, read};
use errors::is_unimplemented;
pub(crate) use errors::{is_final, is_lasting_refusal, is_not_pd};
pub use gc::BarrierInfo;
pub(crate) use gc::{Advanced, GcAdvance, GcState};
pub(crate) use keyspaces::keyspace_id;
pub(crate) use lookup_batch::PdRegion;
pub use resolved::MinResolved;
pub(crate) use resource_groups::DEFAULT_GROUP;
pub(crate) use timestamps::GrantedTimestamp;
pub(crate) use watch::{KeyspacesPosition, WatchPosition};
pub use watch::{MetadataChange, SafePointChange};
pub(crate) use watcher::Watcher;
