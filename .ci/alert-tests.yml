# Tests of docs/prometheus-alerts.yml, which `.ci/release-check alerts` runs with promtool.
#
# Each check lists all alerts that fire. Most events happen at sample 80, after 20 minutes. `1x4` is
# five samples of 1, `_x4` is four missing samples, and `stale` ends a series.
rule_files: [../docs/prometheus-alerts.yml]
evaluation_interval: 15s

tests:
  - name: a healthy client
    interval: 15s
    input_series:
      - series: 'tikv_client_calls_total{job="shop", instance="a", type="get", result="ok"}'
        values: '0+1000x200'
      - series: 'tikv_client_store_info{job="shop", instance="a", store="1", address="tikv1:20160"}'
        values: '1x200'
      - series: 'tikv_client_store_liveness_state{job="shop", instance="a", store="1"}'
        values: '0x200'
      - series: 'tikv_client_pd_liveness_state{job="shop", instance="a"}'
        values: '0x200'
      - series: 'tikv_client_calls_total{job="shop", instance="a", type="commit", result="undetermined"}'
        values: '0x200'
      - series: 'tikv_client_rpc_err_total{job="shop", instance="a", type="broken", store="1"}'
        values: '0x200'
      - series: 'tikv_client_feed_errors_total{job="shop", instance="a", type="final"}'
        values: '0x200'
      - series: 'tikv_client_calls_total{job="shop", instance="a", type="commit", result="conflict"}'
        values: '0+1000x200'
      - series: 'tikv_client_region_err_total{job="shop", instance="a", type="disk_full", store="1"}'
        values: '0x200'
      - series: 'tikv_client_gc_rounds_total{job="shop", instance="a", result="error"}'
        values: '0x200'
      - series: 'tikv_client_gc_safe_point_timestamp_seconds{job="shop", instance="a"}'
        values: '1+15x200'
      - series: 'tikv_client_feed_lag_seconds{job="shop", instance="a"}'
        values: '1x200'
    promql_expr_test:
      - { expr: &firing 'count by (alertname) (ALERTS{alertstate="firing"})', eval_time: 15s, exp_samples: [] }
      - { expr: *firing, eval_time: 1m, exp_samples: [] }
      - { expr: *firing, eval_time: 45m, exp_samples: [] }

  - name: a store is unreachable
    interval: 15s
    input_series:
      - series: 'tikv_client_store_info{job="shop", instance="a", store="1", address="tikv1:20160"}'
        values: '1x200'
      - series: 'tikv_client_store_liveness_state{job="shop", instance="a", store="1"}'
        values: '0x79 1x8 0x20'
    promql_expr_test:
      - { expr: *firing, eval_time: 20m15s, exp_samples: [] }
      - expr: *firing
        eval_time: 20m30s
        exp_samples: [{ labels: '{alertname="TikvStoreUnreachable"}', value: 1 }]
      - { expr: *firing, eval_time: 23m, exp_samples: [] }

  - name: PD is unreachable
    interval: 15s
    input_series:
      - series: 'tikv_client_pd_liveness_state{job="shop", instance="a"}'
        values: '0x79 1x8 0x20'
    promql_expr_test:
      - { expr: *firing, eval_time: 20m15s, exp_samples: [] }
      - expr: *firing
        eval_time: 20m30s
        exp_samples: [{ labels: '{alertname="TikvPdUnreachable"}', value: 1 }]
      - { expr: *firing, eval_time: 23m, exp_samples: [] }

  - name: the only call fails
    interval: 15s
    input_series:
      - series: 'tikv_client_calls_total{job="shop", instance="a", type="split", result="error"}'
        values: '0x79 1x120'
    promql_expr_test:
      - { expr: *firing, eval_time: 19m45s, exp_samples: [] }
      - expr: *firing
        eval_time: 20m30s
        exp_samples: [{ labels: '{alertname="TikvCallsFailing"}', value: 1 }]
      - { expr: *firing, eval_time: 22m, exp_samples: [] }

  - name: the first call of its type fails
    interval: 15s
    input_series:
      - series: 'tikv_client_calls_total{job="shop", instance="a", type="get", result="ok"}'
        values: '1000x200'
      - series: 'tikv_client_calls_total{job="shop", instance="a", type="split", result="error"}'
        values: '_x80 1x120'
    promql_expr_test:
      - { expr: *firing, eval_time: 19m45s, exp_samples: [] }
      - expr: *firing
        eval_time: 20m30s
        exp_samples: [{ labels: '{alertname="TikvCallsFailing"}', value: 1 }]
      - { expr: *firing, eval_time: 22m, exp_samples: [] }

  - name: few calls fail
    interval: 15s
    input_series:
      - series: 'tikv_client_calls_total{job="shop", instance="a", type="get", result="ok"}'
        values: '0+1000x200'
      - series: 'tikv_client_calls_total{job="shop", instance="a", type="split", result="error"}'
        values: '_x80 1x120'
    promql_expr_test:
      - { expr: *firing, eval_time: 20m30s, exp_samples: [] }

  - name: few calls fail before the first scrape
    interval: 15s
    input_series:
      - series: 'tikv_client_calls_total{job="shop", instance="a", type="get", result="ok"}'
        values: '_x80 1000x120'
      - series: 'tikv_client_calls_total{job="shop", instance="a", type="split", result="error"}'
        values: '_x80 1x120'
    promql_expr_test:
      - { expr: *firing, eval_time: 20m30s, exp_samples: [] }

  - name: a write is undetermined
    interval: 15s
    input_series:
      - series: 'tikv_client_calls_total{job="shop", instance="a", type="get", result="ok"}'
        values: '0+1000x200'
      - series: 'tikv_client_calls_total{job="shop", instance="a", type="commit", result="undetermined"}'
        values: '0x79 1x120'
      - series: 'tikv_client_rpc_err_total{job="shop", instance="a", type="broken", store="1"}'
        values: '0x79 1x120'
    promql_expr_test:
      - { expr: *firing, eval_time: 19m45s, exp_samples: [] }
      - expr: *firing
        eval_time: 20m
        exp_samples: [{ labels: '{alertname="TikvUndeterminedWrites"}', value: 1 }]
      - { expr: *firing, eval_time: 23m, exp_samples: [] }

  - name: a write is undetermined at a new store
    interval: 15s
    input_series:
      - series: 'tikv_client_calls_total{job="shop", instance="a", type="get", result="ok"}'
        values: '0+1000x200'
      - series: 'tikv_client_calls_total{job="shop", instance="a", type="commit", result="undetermined"}'
        values: '0x79 1x120'
      - series: 'tikv_client_rpc_err_total{job="shop", instance="a", type="connect", store="1"}'
        values: '_x80 1x120'
    promql_expr_test:
      - { expr: *firing, eval_time: 19m45s, exp_samples: [] }
      - expr: *firing
        eval_time: 20m
        exp_samples: [{ labels: '{alertname="TikvUndeterminedWrites"}', value: 1 }]
      - { expr: *firing, eval_time: 23m, exp_samples: [] }

  - name: a write is undetermined before the first scrape
    interval: 15s
    input_series:
      - series: 'tikv_client_calls_total{job="shop", instance="a", type="get", result="ok"}'
        values: '0+1000x200'
      - series: 'tikv_client_calls_total{job="shop", instance="a", type="commit", result="undetermined"}'
        values: '_x80 1x120'
      - series: 'tikv_client_rpc_err_total{job="shop", instance="a", type="broken", store="1"}'
        values: '_x80 1x120'
    promql_expr_test:
      - { expr: *firing, eval_time: 19m45s, exp_samples: [] }
      - expr: *firing
        eval_time: 20m
        exp_samples: [{ labels: '{alertname="TikvUndeterminedWrites"}', value: 1 }]
      - { expr: *firing, eval_time: 23m, exp_samples: [] }

  - name: a write is undetermined after an idle timeout
    interval: 15s
    input_series:
      - series: 'tikv_client_calls_total{job="shop", instance="a", type="get", result="ok"}'
        values: '0+1000x200'
      - series: 'tikv_client_calls_total{job="shop", instance="a", type="commit", result="undetermined"}'
        values: '1x10 stale _x68 1x120'
      - series: 'tikv_client_rpc_err_total{job="shop", instance="a", type="broken", store="1"}'
        values: '1x10 stale _x68 1x120'
    promql_expr_test:
      - { expr: *firing, eval_time: 19m45s, exp_samples: [] }
      - expr: *firing
        eval_time: 20m
        exp_samples: [{ labels: '{alertname="TikvUndeterminedWrites"}', value: 1 }]
      - { expr: *firing, eval_time: 23m, exp_samples: [] }

  - name: a write is undetermined while scrapes fail
    interval: 15s
    input_series:
      - series: 'tikv_client_calls_total{job="shop", instance="a", type="get", result="ok"}'
        values: '0+1000x200'
      - series: 'tikv_client_calls_total{job="shop", instance="a", type="commit", result="undetermined"}'
        values: '0x69 stale _x9 1x120'
      - series: 'tikv_client_rpc_err_total{job="shop", instance="a", type="broken", store="1"}'
        values: '0x69 stale _x9 1x120'
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples: [{ labels: '{alertname="TikvUndeterminedWrites"}', value: 1 }]
      - { expr: *firing, eval_time: 23m, exp_samples: [] }

  - name: a write is undetermined without a lost connection to a store
    interval: 15s
    input_series:
      - series: 'tikv_client_calls_total{job="shop", instance="a", type="get", result="ok"}'
        values: '0+1000x200'
      - series: 'tikv_client_calls_total{job="shop", instance="a", type="commit", result="undetermined"}'
        values: '0x79 1x120'
      - series: 'tikv_client_rpc_err_total{job="shop", instance="a", type="broken", store="1"}'
        values: '0x200'
      - series: 'tikv_client_rpc_err_total{job="shop", instance="a", type="broken", store="0"}'
        values: '_x80 1x120'
    promql_expr_test:
      - { expr: *firing, eval_time: 20m, exp_samples: [] }

  - name: a connection is lost without an undetermined write
    interval: 15s
    input_series:
      - series: 'tikv_client_calls_total{job="shop", instance="a", type="get", result="ok"}'
        values: '0+1000x200'
      - series: 'tikv_client_calls_total{job="shop", instance="a", type="commit", result="undetermined"}'
        values: '_x80 0x120'
      - series: 'tikv_client_rpc_err_total{job="shop", instance="a", type="broken", store="1"}'
        values: '_x80 1x120'
    promql_expr_test:
      - { expr: *firing, eval_time: 20m, exp_samples: [] }

  - name: failed scrapes do not repeat old events
    interval: 15s
    input_series:
      - series: 'tikv_client_calls_total{job="shop", instance="a", type="commit", result="undetermined"}'
        values: '1x79 stale _x3 1x120'
      - series: 'tikv_client_rpc_err_total{job="shop", instance="a", type="broken", store="1"}'
        values: '1x79 stale _x3 1x120'
      - series: 'tikv_client_feed_errors_total{job="shop", instance="a", type="final"}'
        values: '1x79 stale _x3 1x120'
    promql_expr_test:
      - { expr: *firing, eval_time: 21m, exp_samples: [] }
      - { expr: *firing, eval_time: 21m45s, exp_samples: [] }
      - { expr: *firing, eval_time: 22m15s, exp_samples: [] }
      - { expr: *firing, eval_time: 30m15s, exp_samples: [] }

  - name: a store refuses requests
    interval: 15s
    input_series:
      - series: 'tikv_client_region_err_total{job="shop", instance="a", type="disk_full", store="1"}'
        values: '0x79 100+100x30 3100x20'
    promql_expr_test:
      - { expr: *firing, eval_time: 24m45s, exp_samples: [] }
      - expr: *firing
        eval_time: 25m
        exp_samples: [{ labels: '{alertname="TikvStoreRefusesRequests"}', value: 1 }]
      - { expr: *firing, eval_time: 30m, exp_samples: [] }

  - name: a store refuses a few requests
    interval: 15s
    input_series:
      - series: 'tikv_client_region_err_total{job="shop", instance="a", type="server_is_busy", store="1"}'
        values: '0+1x200'
    promql_expr_test:
      - { expr: *firing, eval_time: 25m, exp_samples: [] }

  - name: garbage collection keeps failing
    interval: 15s
    input_series:
      - series: 'tikv_client_gc_rounds_total{job="shop", instance="a", result="error"}'
        values: '0x79 1+1x120'
    promql_expr_test:
      - { expr: *firing, eval_time: 39m45s, exp_samples: [] }
      - expr: *firing
        eval_time: 40m
        exp_samples: [{ labels: '{alertname="TikvGarbageCollectionFailing"}', value: 1 }]

  - name: garbage collection fails once
    interval: 15s
    input_series:
      - series: 'tikv_client_gc_rounds_total{job="shop", instance="a", result="error"}'
        values: '0x79 1x120'
    promql_expr_test:
      - { expr: *firing, eval_time: 40m, exp_samples: [] }

  - name: garbage collection stalls
    interval: 15s
    input_series:
      - series: 'tikv_client_gc_safe_point_timestamp_seconds{job="shop", instance="a"}'
        values: '1x1510'
    promql_expr_test:
      - { expr: *firing, eval_time: 6h15m, exp_samples: [] }
      - expr: *firing
        eval_time: 6h15m15s
        exp_samples: [{ labels: '{alertname="TikvGarbageCollectionStalled"}', value: 1 }]

  - name: a feed fails
    interval: 15s
    input_series:
      - series: 'tikv_client_feed_errors_total{job="shop", instance="a", type="final"}'
        values: '0x79 1x120'
    promql_expr_test:
      - { expr: *firing, eval_time: 19m45s, exp_samples: [] }
      - expr: *firing
        eval_time: 20m
        exp_samples: [{ labels: '{alertname="TikvChangeFeedFailed"}', value: 1 }]
      - { expr: *firing, eval_time: 31m, exp_samples: [] }

  - name: a feed fails before the first scrape
    interval: 15s
    input_series:
      - series: 'tikv_client_feed_errors_total{job="shop", instance="a", type="final"}'
        values: '_x80 1x120'
    promql_expr_test:
      - { expr: *firing, eval_time: 19m45s, exp_samples: [] }
      - expr: *firing
        eval_time: 20m
        exp_samples: [{ labels: '{alertname="TikvChangeFeedFailed"}', value: 1 }]
      - { expr: *firing, eval_time: 31m, exp_samples: [] }

  - name: a feed fails after an idle timeout
    interval: 15s
    input_series:
      - series: 'tikv_client_feed_errors_total{job="shop", instance="a", type="final"}'
        values: '1x10 stale _x68 1x120'
    promql_expr_test:
      - { expr: *firing, eval_time: 19m45s, exp_samples: [] }
      - expr: *firing
        eval_time: 20m
        exp_samples: [{ labels: '{alertname="TikvChangeFeedFailed"}', value: 1 }]
      - { expr: *firing, eval_time: 31m, exp_samples: [] }

  - name: a feed fails while another process has had failures
    interval: 15s
    input_series:
      - series: 'tikv_client_feed_errors_total{job="shop", instance="a", type="final"}'
        values: '_x80 1x120'
      - series: 'tikv_client_feed_errors_total{job="shop", instance="b", type="final"}'
        values: '1x200'
    promql_expr_test:
      - { expr: *firing, eval_time: 19m45s, exp_samples: [] }
      - expr: *firing
        eval_time: 20m
        exp_samples: [{ labels: '{alertname="TikvChangeFeedFailed"}', value: 1 }]
      - { expr: *firing, eval_time: 31m, exp_samples: [] }

  - name: a feed is behind
    interval: 15s
    input_series:
      - series: 'tikv_client_feed_lag_seconds{job="shop", instance="a"}'
        values: '1x79 61x12 1x20'
    promql_expr_test:
      - { expr: *firing, eval_time: 21m45s, exp_samples: [] }
      - expr: *firing
        eval_time: 22m
        exp_samples: [{ labels: '{alertname="TikvChangeFeedBehind"}', value: 1 }]
      - { expr: *firing, eval_time: 24m, exp_samples: [] }
