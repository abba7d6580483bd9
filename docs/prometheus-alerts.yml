# Alert rules for applications that use this client with the feature `metrics` and the default
# prefix. Add the file to `rule_files`, and scrape at least every 30 seconds.
#
# Conflicts between transactions are normal, and raise no alert.
#
# `increase()` misses the events in the first sample of a series. So each driver writes these
# counters every second, at first as 0, and an idle timeout does not remove them:
#
#   calls_total         all results of the common types and of the types that have been used;
#                       `undetermined` for all types of writes
#   rpc_err_total       `broken` and `connect`, for each known store
#   region_err_total    `disk_full` and `server_is_busy`, for each known store
#   gc_rounds_total     all results
#   feed_errors_total   `final`
#
# An event can still precede the first scrape. So the rules for which one event is enough also look
# for a sample in the five minutes before their window. If there is none, the series is new, and its
# whole value counts. They may therefore report old events once, when Prometheus begins to scrape a
# running process, or resumes after more than five minutes.
groups:
  - name: tikv-client
    rules:
      - alert: TikvStoreUnreachable
        # Fires when a store has failed its health checks for 30 s. A client checks a store when a
        # request to it fails, or when PD has had no heartbeat of it for 20 s.
        # One alert for each store, however many clients have lost it.
        expr: |
          count by (job, store) (tikv_client_store_liveness_state > 0)
            * on (job, store) group_right
          max by (job, store, address) (tikv_client_store_info > 0)
        for: 30s
        labels:
          severity: warning
        annotations:
          summary: "TiKV store {{ $labels.store }} at {{ $labels.address }} does not respond"
          description: >-
            {{ $value }} clients of {{ $labels.job }} can't reach it. `tikv stores` shows whether PD
            considers it down, too.

      - alert: TikvPdUnreachable
        # Fires when PD has not responded, or has had no leader, for 30 s.
        expr: count by (job) (tikv_client_pd_liveness_state > 0)
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "PD does not respond, or has no leader"
          description: >-
            {{ $value }} clients of {{ $labels.job }} get no timestamps, so their transactions can't
            begin or commit. The log event `PD is unavailable` has the cause.

      - alert: TikvCallsFailing
        # Fires when more than 5 % of the calls have timed out or failed, for 30 s.
        expr: |
          sum by (job) (
            tikv_client_calls_total{result=~"timeout|unavailable|undetermined|error"}
              unless last_over_time(tikv_client_calls_total{result=~"timeout|unavailable|undetermined|error"}[5m] offset 1m)
              or
            increase(tikv_client_calls_total{result=~"timeout|unavailable|undetermined|error"}[1m])
          )
            /
          sum by (job) (
            tikv_client_calls_total
              unless last_over_time(tikv_client_calls_total[5m] offset 1m)
              or
            increase(tikv_client_calls_total[1m])
          )
            > 0.05
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "{{ $value | humanizePercentage }} of the TiKV calls of {{ $labels.job }} fail"
          description: >-
            If no store or PD is unreachable, look at the region errors and the backoff time in the
            dashboard, and at the log event `slow call`.

      - alert: TikvUndeterminedWrites
        # Fires when, in the last two minutes, a write has ended as `Undetermined` and a connection
        # to a store has failed. `calls_total` shows all undetermined writes.
        # Contention alone can leave a write undetermined, when the caller's timeout passes during
        # its commit. So this also needs a lost connection. `transact` repeats its commit's result.
        expr: |
          sum by (job) (
            increase(tikv_client_calls_total{result="undetermined", type!="transact"}[2m]) > 0
              or
            tikv_client_calls_total{result="undetermined", type!="transact"} > 0
              unless tikv_client_calls_total{result="undetermined", type!="transact"}
                == last_over_time(tikv_client_calls_total{result="undetermined", type!="transact"}[5m] offset 2m)
          )
            and
          sum by (job) (
            increase(tikv_client_rpc_err_total{type=~"broken|connect", store!="0"}[2m]) > 0
              or
            tikv_client_rpc_err_total{type=~"broken|connect", store!="0"} > 0
              unless tikv_client_rpc_err_total{type=~"broken|connect", store!="0"}
                == last_over_time(tikv_client_rpc_err_total{type=~"broken|connect", store!="0"}[5m] offset 2m)
          )
        labels:
          severity: warning
        annotations:
          summary: "Writes of {{ $labels.job }} have ended with an unknown outcome during an outage"
          description: "Each of them may have been applied. The application got `Error::Undetermined`."

      - alert: TikvStoreRefusesRequests
        # Fires when a store that is busy or out of disk space has refused more than one request per
        # second, for five minutes.
        expr: |
          sum by (job, store, type) (rate(tikv_client_region_err_total{type=~"disk_full|server_is_busy"}[1m])) > 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "TiKV store {{ $labels.store }} refuses requests with {{ $labels.type }}"
          description: "It refuses {{ $value | humanize }} requests of {{ $labels.job }} per second."

      - alert: TikvGarbageCollectionFailing
        # Fires when rounds have kept failing for 20 minutes. A worker retries after a minute.
        expr: sum by (job) (increase(tikv_client_gc_rounds_total{result="error"}[10m])) > 0
        for: 20m
        labels:
          severity: warning
        annotations:
          summary: "Garbage collection in {{ $labels.job }} keeps failing"
          description: "The log event `garbage collection failed` has the cause."

      - alert: TikvGarbageCollectionStalled
        # Fires when the GC safe point has been over six hours old for 15 minutes.
        # Only applications that run a GC worker have this series.
        expr: time() - max by (job) (tikv_client_gc_safe_point_timestamp_seconds > 0) > 6 * 3600
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "The GC safe point is {{ $value | humanizeDuration }} old"
          description: >-
            Old versions fill the disks of TiKV. `tikv gc --status` lists the barriers that hold the
            safe point back. Raise the limit of this rule if you keep versions for hours.

      - alert: TikvChangeFeedFailed
        # Fires when a change feed has ended with an error in the last ten minutes.
        # A feed that has ended has no lag.
        expr: |
          sum by (job) (
            increase(tikv_client_feed_errors_total{type="final"}[10m]) > 0
              or
            tikv_client_feed_errors_total{type="final"} > 0
              unless tikv_client_feed_errors_total{type="final"}
                == last_over_time(tikv_client_feed_errors_total{type="final"}[5m] offset 10m)
          )
        labels:
          severity: warning
        annotations:
          summary: "A change feed of {{ $labels.job }} has ended with an error"
          description: >-
            The application has the error. After `SnapshotTooOld` or `ChangesTooLarge`, a restart
            from the same checkpoint fails again.

      - alert: TikvChangeFeedBehind
        # Fires when the last batch that the application has taken from a change feed has been over
        # a minute old for two minutes.
        # It must fire before GC passes the feed, which ends it: by default after ten minutes.
        expr: max by (job) (tikv_client_feed_lag_seconds) > 60
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "A change feed of {{ $labels.job }} is {{ $value | humanizeDuration }} behind"
          description: >-
            The application takes its batches too slowly, a region is unavailable, or a long
            transaction holds the feed back. The log event `change feed is behind` names the cause,
            as does `tikv_client_feed_behind_total`.
