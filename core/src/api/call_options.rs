//! The call options that every handle has, each defined once: `with_x` of clients and snapshots
//! returns a changed clone, `set_x` changes a running transaction, and `x` is set on a request.
//!
//! `timeout` is defined by each handle, since it has a different meaning for each.

macro_rules! call_options {
    ($form:ident $change:ident) => {
        setters! { $form $change
            /// a priority for its requests, which affects their order in the queues in this process
            /// and in TiKV (client-go: `SetPriority`).
            with_priority set_priority priority
            (to: crate::base::config::Priority) call_options => call_options.set_priority(to);

            /// a source for its requests: a name, such as `"ddl"`, that labels them in TiKV's
            /// metrics. For reads the label also has the type of replica, and whether the request
            /// is a retry (client-go: `SetRequestSourceType`).
            with_request_source set_request_source request_source
            (source: impl Into<crate::call::RequestSource>) call_options => call_options.set_source(&source.into());

            /// the resource group whose request units its requests use
            /// (client-go: `SetResourceGroupName`).
            ///
            /// Requests wait while the group has no request units left, and fail with
            /// [`Error::Throttled`](crate::Error::Throttled) if that would exceed the call's
            /// timeout, or 30 s without one. If PD does not know the group, the first call fails.
            /// An empty name turns this off.
            ///
            /// Pessimistic lock requests, commits after the prewrite, rollbacks, lock resolution,
            /// status checks and heartbeats do not wait for units, because other transactions would
            /// wait for their locks. While PD is unreachable, each client that already uses the
            /// group continues at the group's full rate.
            with_resource_group set_resource_group resource_group
            (name: impl Into<String>) call_options => call_options.set_resource_group(name.into());

            /// a resource tag for its requests, by which TiKV aggregates their cost in its top
            /// statements. It can be any bytes, such as the digest of a statement
            /// (client-go: `SetResourceGroupTag`).
            with_resource_tag set_resource_tag resource_tag
            (tag: impl Into<bytes::Bytes>) call_options => {
                let tag = tag.into();
                call_options.set_context(|context| context.resource_group_tag = tag);
            };

            /// the trace that its requests belong to (client-go: `ContextWithTraceID`).
            with_trace set_trace trace
            (trace: crate::call::TraceContext) call_options => call_options.set_context(|context| {
                context.trace_id = trace.id;
                context.trace_control_flags = trace.flags;
            });

            /// a multiplier of the backoff budget of its calls, which overrides the client's
            /// [`backoff_weight`](crate::ProtocolConfig::backoff_weight)
            /// (client-go: `Variables.BackOffWeight`). The budget then applies even with a timeout.
            with_backoff_weight set_backoff_weight backoff_weight
            (weight: std::num::NonZeroU32) call_options => {
                std::sync::Arc::make_mut(&mut call_options.config).backoff_weight = weight;
                call_options.has_own_weight = true;
            };

            /// retries after a backoff turned on or off. Default on (client-go: `NewNoopBackoff`).
            ///
            /// Without retries, a call fails with [`Error::Unavailable`](crate::Error::Unavailable)
            /// or [`Error::Locked`](crate::Error::Locked) where it would back off, and a commit
            /// whose response is lost is [undetermined](crate::Error::is_undetermined). It still
            /// follows a new leader or a split, and tries other replicas, if that needs no backoff.
            /// After a failure, the next call reloads the region from PD in the background.
            ///
            /// Background work, pessimistic lock waits and the wait for `set_commit_after` are not
            /// affected. `transact` still starts again after a conflict, but returns these errors,
            /// also for a live lock.
            with_retries set_retries retries
            (on: bool) call_options => call_options.retries = on;

            /// a limit on the time for which each request is retried, from its first failure on. It
            /// also limits each wait for work that calls share, such as a region lookup, even if
            /// no request has failed. So keep it above PD's latency.
            ///
            /// Unlike a timeout, it does not limit the number of successful requests that a call
            /// makes. At the limit, a call fails as it does without
            /// [retries](crate::TransactionClient::with_retries), or with
            /// [`Error::DeadlineExceeded`](crate::Error::DeadlineExceeded) if it was waiting. It
            /// replaces the default backoff budget, and background work is not affected.
            with_retry_timeout set_retry_timeout retry_timeout
            (limit: std::time::Duration) call_options => call_options.retry_timeout = Some(limit);

            /// an additional [`Interceptor`](crate::interceptor::Interceptor) of its requests. It
            /// is the innermost: it sees requests after the existing interceptors, and responses
            /// before them (client-go: `AddRPCInterceptor`).
            with_interceptor add_interceptor interceptor
            (interceptor: impl crate::interceptor::Interceptor) call_options => {
                call_options.set_observers(|observers| observers.add_interceptor(interceptor));
            };

            /// [`Stats`](crate::stats::Stats) that collect the cost of its calls, and replace any
            /// earlier ones (client-go: `SetRuntimeStats`).
            with_stats set_stats stats
            (stats: &crate::telemetry::stats::Stats) call_options => {
                call_options.set_observers(|observers| observers.set_stats(stats));
            };
        }
    };
}

/// Defines a method for each row of a table of options. Each method passes a closure to the
/// handle's method `$change`. `$form` is `clone`, `transaction` or `request`.
///
/// A row has, in this order:
///
/// - the documentation, which continues "Returns a clone with" or "Sets";
/// - the method's name in each of the three forms;
/// - its type parameters in brackets, if any, and its argument;
/// - `options => expression`: the parameter and the body of the closure.
macro_rules! setters {
    ($form:ident $change:ident $(
        #[doc = $first:literal] $(#[$rest:meta])*
        $with:ident $set:ident $bare:ident $([$($T:ident: $Bound:path),*])?
        ($arg:ident: $type:ty) $options:ident => $body:expr;
    )*) => {$(
        setters! { @$form $change $first [$(#[$rest])*] $with $set $bare
            [$($($T: $Bound),*)?] [$arg: $type] |$options| { $body; } }
    )*};
    (@clone $change:ident $first:literal [$($docs:tt)*] $with:ident $set:ident $bare:ident
        [$($generics:tt)*] [$($arg:tt)*] $closure:expr) => {
        #[doc = concat!(" Returns a clone with", $first)]
        $($docs)*
        pub fn $with<$($generics)*>(&self, $($arg)*) -> Self {
            self.$change($closure)
        }
    };
    (@transaction $change:ident $first:literal [$($docs:tt)*] $with:ident $set:ident $bare:ident
        [$($generics:tt)*] [$($arg:tt)*] $closure:expr) => {
        #[doc = concat!(" Sets", $first)]
        $($docs)*
        pub fn $set<$($generics)*>(&self, $($arg)*) {
            self.$change($closure)
        }
    };
    (@request $change:ident $first:literal [$($docs:tt)*] $with:ident $set:ident $bare:ident
        [$($generics:tt)*] [$($arg:tt)*] $closure:expr) => {
        #[doc = concat!(" Sets", $first)]
        $($docs)*
        pub fn $bare<$($generics)*>(self, $($arg)*) -> Self {
            self.$change($closure)
        }
    };
}

/// The methods that both clients have, and no other handle.
macro_rules! client_methods {
    ($Client:ident) => {
        /// # Request options
        impl $Client {
            call_options!(clone with);
        }

        /// # The cluster, closing and defaults for writes
        impl $Client {
            /// Returns the id of the cluster, which PD reported when the client connected
            /// (client-go: `ClusterID`, `GetClusterID`).
            pub fn cluster_id(&self) -> u64 {
                self.handle.cluster.pd.cluster_id()
            }

            /// Returns whether [`close`](Self::close) was called on this client or a clone
            /// (client-go: `IsClose`).
            pub fn is_closed(&self) -> bool {
                self.handle.cluster.background.is_closed()
            }

            /// Waits until the client [is closed](Self::is_closed), but not for its background
            /// work. Sends no request (client-go: `Closed`).
            ///
            /// # Dropping the future
            ///
            /// Harmless.
            pub async fn closed(&self) {
                self.handle.cluster.background.closed().await;
            }

            /// Returns a [`Backoff`](crate::Backoff) for a retry loop of the application, whose
            /// delays add up to at most `budget`. The budget is not a deadline, since it excludes
            /// the time of the attempts. The client's timeout and `backoff_weight` do not apply to
            /// it (client-go: `NewBackoffer`).
            #[doc(alias = "NewBackoffer")]
            pub fn backoff(&self, budget: std::time::Duration) -> crate::api::Backoff {
                crate::api::Backoff::new(self.handle.clone(), budget)
            }

            /// Returns the conversion between this client's keys and those that TiKV and PD have
            /// (client-go: `GetCodec`).
            pub fn codec(&self) -> crate::base::KeyspaceCodec {
                crate::base::KeyspaceCodec(self.handle.cluster.regions.codec())
            }

            /// Returns a clone with a policy for its writes while TiKV's disks are almost full. A
            /// transaction may set its own. Raw requests carry it too, but TiKV 8.5 allows raw
            /// writes with either policy (client-go: `SetDiskFullOpt`).
            ///
            /// Without a policy, the only transactional writes that such disks accept are the
            /// client's own `delete` and `delete_range_in_batches`.
            pub fn with_disk_full(&self, policy: crate::api::DiskFullPolicy) -> Self {
                self.with(|call_options| {
                    call_options.has_disk_policy = true;
                    call_options.set_context(|it| it.set_disk_full_opt(policy.to_wire()));
                })
            }

            /// Returns a clone whose requests carry this source. TiKV stores it with the writes of
            /// transactions, for TiCDC, but not with raw writes. A transaction may set its own
            /// (client-go: `SetTxnSource`). **From 256 on, change feeds miss the writes.**
            pub fn with_txn_source(&self, source: u64) -> Self {
                self.with(|call_options| call_options.set_context(|it| it.txn_source = source))
            }
        }
    };
}

#[cfg(test)]
mod tests {
    use tikv_proto::kvrpcpb::{self, CommandPri};

    use crate::api::tests::connect;
    use crate::api::{Transaction, TransactionClient};
    use crate::driver::test_driver::{TestDriver, one_region};
    use crate::interceptor::{Interceptor, RequestInfo};
    use crate::wire::{Command, Response};
    use crate::{Priority, ProtocolConfig, RequestSource, Result, Timestamp, TraceContext};

    #[test]
    fn the_call_options_of_each_handle_are_set_in_the_request_context() {
        let driver = TestDriver::with_one_region();
        let client = connect(&driver);
        let last = || driver.last_context().unwrap().to_message();
        let trace = || TraceContext::new("id").flags(TraceContext::READ_DETAILS);
        driver.block_on(async {
            let changed = client
                .with_priority(Priority::Low)
                .with_request_source("ddl")
                .with_resource_tag("digest")
                .with_trace(trace());
            let txn = changed.begin().await.unwrap();
            txn.get("k").await.unwrap();
            let read = last();
            assert_eq!(read.priority(), CommandPri::Low);
            assert_eq!(read.request_source, "leader_external_ddl");
            assert_eq!(read.resource_group_tag, "digest");
            assert_eq!(read.trace_id, "id");
            assert_eq!(read.trace_control_flags, 8);

            txn.set_request_source(RequestSource::internal("gc"));
            txn.set_priority(Priority::High);
            txn.put("k", "v").await.unwrap();
            txn.commit().await.unwrap();
            let write = last();
            assert_eq!(write.request_source, "internal_gc");
            assert_eq!(write.priority(), CommandPri::High);
            assert_eq!(write.resource_group_tag, "digest");

            let snapshot = client.snapshot_at(Timestamp::MAX);
            snapshot.with_request_source("br").get("k").await.unwrap();
            assert_eq!(last().request_source, "leader_external_br");
            snapshot.get("k").await.unwrap();
            assert_eq!(last().request_source, "");
        });
    }

    /// The request contexts of a get, a batch get and a scan of a transaction.
    fn contexts_of_reads(set: impl Fn(&Transaction)) -> Vec<kvrpcpb::Context> {
        let (read, reads) = std::sync::mpsc::channel();
        let driver = TestDriver::new(move |command| {
            let (name, response) = match command {
                Command::Get(_) => ("Get", one_region(command)),
                Command::BatchGet(_) => ("BatchGet", Response::BatchGet(Default::default())),
                Command::Scan(_) => ("Scan", Response::Scan(Default::default())),
                other => return one_region(other),
            };
            read.send(name).unwrap();
            response
        });
        let config = ProtocolConfig {
            resource_control: false,
            ..Default::default()
        };
        driver.block_on(async {
            let client = TransactionClient::connect_on(driver.clone(), "pd:1", config);
            let txn = client.await.unwrap().begin().await.unwrap();
            set(&txn);
            let last = || driver.last_context().unwrap().to_message();
            txn.get("k").await.unwrap();
            let get = last();
            txn.batch_get(["l", "m"]).await.unwrap();
            let batch_get = last();
            txn.scan("a".."z").into_vec().await.unwrap();
            assert_eq!(
                Vec::from_iter(reads.try_iter()),
                ["Get", "BatchGet", "Scan"]
            );
            vec![get, batch_get, last()]
        })
    }

    #[test]
    fn resource_group_name() {
        for context in contexts_of_reads(|txn| txn.set_resource_group("test")) {
            let control = context.resource_control_context.unwrap();
            assert_eq!(control.resource_group_name, "test");
        }
    }

    #[test]
    fn resource_group_tag() {
        /// Tags the requests that have no tag.
        struct Tagger;
        impl Interceptor for Tagger {
            fn on_request(&self, request: &mut RequestInfo) -> Result<()> {
                if request.resource_tag.is_empty() {
                    request.resource_tag = "tagger".into();
                }
                Ok(())
            }
        }
        for (has_tag, has_tagger, expected) in [
            (true, false, "tag"),
            (false, true, "tagger"),
            (true, true, "tag"),
        ] {
            let set = |txn: &Transaction| {
                if has_tag {
                    txn.set_resource_tag("tag");
                }
                if has_tagger {
                    txn.add_interceptor(Tagger);
                }
            };
            for context in contexts_of_reads(set) {
                assert_eq!(context.resource_group_tag, expected);
            }
        }
    }

    #[test]
    fn the_context_of_a_message_overrides_the_options_of_its_request() {
        let driver = TestDriver::with_one_region();
        let client = connect(&driver);
        let message = kvrpcpb::GetRequest {
            context: Some(Box::new(kvrpcpb::Context {
                request_source: "own".into(),
                ..Default::default()
            })),
            ..Default::default()
        };
        for (message, expected) in [
            (message, "own"),
            (kvrpcpb::GetRequest::default(), "leader_external_ddl"),
        ] {
            let request = client.send(message).to_key("k").request_source("ddl");
            let request = request.resource_tag("digest");
            driver.block_on(request.into_future()).unwrap();
            let sent = driver.last_context().unwrap().to_message();
            assert_eq!(sent.request_source, expected);
            assert_eq!(sent.resource_group_tag, "digest");
        }
    }
}
