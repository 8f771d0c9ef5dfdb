# No alert fires while a service is updated, and flota is upgraded on the only manager.
rule_files: [rules.yml]
evaluation_interval: 15s
tests:
  - interval: 15s
    input_series:
      # The service lacks its replica for a moment, and the new task uses most of its memory while it starts.
      - series: 'flota_problems{instance="m1",code="service-replicas",severity="critical",state="pending",kind="service",name="web"}'
        values: _x8 1x3 stale
      - {series: 'container_memory_working_set_bytes{name="web.1.b"}', values: _x10 95x8 50x100}
      - {series: 'container_spec_memory_limit_bytes{name="web.1.b"}', values: _x10 100x110}
      # The log collector is updated too.
      - {series: 'flota_worker_log_collectors_away{instance="m1",driver="loki"}', values: 0x8 1x6 0x105}
      # The manager restarts: it misses two scrapes, holds an election, and its counters start again.
      - {series: 'up{job="flota-managers",instance="m1"}', values: 1x40 0 0 1x80}
      - {series: 'swarm_manager_leader{instance="m1"}', values: 1x40 stale _ 0 1x80}
      - {series: 'flota_problems{instance="m1"}', values: 0x40 stale _x3 0x80}
      - {series: 'flota_worker_session{instance="w1"}', values: 1x40 0x3 1x80}
      - {series: 'flota_raft_sync_failures_total{instance="m1"}', values: 2x40 stale _ 0x80}
      - {series: 'prometheus_sd_refresh_failures_total{mechanism="dockerswarm"}', values: 0x40 1 1 2x80}
      # Its first writes after the restart are slow.
      - {series: 'flota_raft_sync_seconds_bucket{instance="m1",le="0.01"}', values: 0+9x40 stale _ 0+9x80}
      - {series: 'flota_raft_sync_seconds_bucket{instance="m1",le="1.0"}', values: 0+9x40 stale _ 20+9x80}
      - {series: 'flota_raft_sync_seconds_bucket{instance="m1",le="+Inf"}', values: 0+9x40 stale _ 20+9x80}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[30m])', eval_time: 29m, exp_samples: []}
      # The update does meet the condition of every alert that has a delay.
      - expr: count(count by (alertname) (count_over_time(ALERTS{alertstate="pending"}[30m])))
        eval_time: 29m
        exp_samples: [{labels: "{}", value: 7}]
