# What promtool plays to the alert rules: series, and which alerts follow from them.
rule_files: [rules.yml]
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      # The leader changes, and the new one reports the same problem.
      - {series: 'flota_problems{instance="m1",code="node-down",severity="critical",state="active",kind="node",name="w1"}', values: 1x5 stale}
      - {series: 'flota_problems{instance="m2",code="node-down",severity="critical",state="active",kind="node",name="w1"}', values: _x6 1x4 stale}
      - {series: 'flota_problems{instance="m2",code="node-down",severity="critical",state="acknowledged",kind="node",name="w2"}', values: 1x30}
      - {series: 'flota_problems{instance="m2",code="service-replicas",severity="critical",state="active",kind="service",name="db",cause="node-down"}', values: 1x30}
      - {series: 'flota_problems{instance="m2",code="node-down",severity="critical",state="pending",kind="node",name="w3"}', values: 1x30}
      - {series: 'flota_problems{instance="m2",code="no-notifier",severity="advice",state="active",kind="swarm",name="swarm"}', values: 1x30}
      - {series: 'swarm_manager_leader{instance="m2"}', values: 1x30}
      - {series: 'swarm_manager_leader{instance="m3"}', values: 0x15 1x15}
    alert_rule_test:
      - eval_time: 6m
        alertname: FlotaProblem
        exp_alerts:
          - exp_labels: {code: node-down, severity: critical, kind: node, name: w1}
            exp_annotations: {summary: "node-down: node w1", description: flota status shows the cause and the fix.}
      - {eval_time: 13m, alertname: FlotaProblem, exp_alerts: []}
      - {eval_time: 15m, alertname: ProblemListMissing, exp_alerts: []}
      - eval_time: 25m
        alertname: ProblemListMissing
        exp_alerts:
          - exp_labels: {severity: warning, instance: m3}
            exp_annotations:
              summary: The leader m3 does not report problems
              description: Upgrade flota on it, or read its log.
  - interval: 1m
    input_series:
      - {series: 'swarm_manager_leader{instance="m1"}', values: "1x30"}
      - {series: 'swarm_manager_leader{instance="m2"}', values: "0x30"}
      - {series: 'up{job="flota-managers",instance="m1"}', values: "1x30"}
      - {series: 'up{job="flota-managers",instance="m2"}', values: "1x30"}
      - {series: 'up{job="flota-managers",instance="m3"}', values: "1x10 0x20"}
      - {series: 'container_memory_working_set_bytes{name="web.1.a"}', values: "95x30"}
      - {series: 'container_spec_memory_limit_bytes{name="web.1.a"}', values: "100x30"}
      - {series: 'container_memory_working_set_bytes{name="free.1.a"}', values: "95x30"}
      - {series: 'container_spec_memory_limit_bytes{name="free.1.a"}', values: "0x30"}
      - {series: 'flota_worker_session{instance="m2"}', values: "1x10 0x20"}
      - {series: 'flota_raft_sync_failures_total{instance="m1"}', values: "0x25 1x5"}
      - {series: 'flota_worker_log_collectors_away{instance="m1",driver="loki"}', values: "0x5 1x25"}
    alert_rule_test:
      - {eval_time: 10m, alertname: NodeNotReached, exp_alerts: []}
      - eval_time: 15m
        alertname: NodeNotReached
        exp_alerts:
          - exp_labels: {severity: critical, instance: m3, job: flota-managers}
            exp_annotations: {summary: m3 does not answer Prometheus (flota-managers)}
      - eval_time: 15m
        alertname: ContainerNearItsMemoryLimit
        exp_alerts:
          - exp_labels: {severity: warning, name: web.1.a}
            exp_annotations: {summary: web.1.a uses 95% of its memory limit}
      - eval_time: 15m
        alertname: NodeWithoutSession
        exp_alerts:
          - exp_labels: {severity: warning, instance: m2}
            exp_annotations: {summary: m2 reaches no manager}
      - {eval_time: 20m, alertname: ManagerDiskFails, exp_alerts: []}
      - eval_time: 15m
        alertname: LogsHeldUp
        exp_alerts:
          - exp_labels: {severity: warning, instance: m1, driver: loki}
            exp_annotations: {summary: Logs of m1 wait for their collector (loki)}
      - eval_time: 28m
        alertname: ManagerDiskFails
        exp_alerts:
          - exp_labels: {severity: critical, instance: m1}
            exp_annotations: {summary: The disk of manager m1 refuses writes}
      - {eval_time: 10m, alertname: NoLeader, exp_alerts: []}
  - interval: 1m
    input_series:
      - {series: 'swarm_manager_leader{instance="m1"}', values: "0x30"}
      - {series: 'flota_raft_sync_seconds_bucket{instance="m1",le="0.01"}', values: "0x30"}
      - {series: 'flota_raft_sync_seconds_bucket{instance="m1",le="1.0"}', values: "0+60x30"}
      - {series: 'flota_raft_sync_seconds_bucket{instance="m1",le="+Inf"}', values: "0+60x30"}
      - {series: 'prometheus_sd_refresh_failures_total{mechanism="dockerswarm"}', values: "0x5 0+1x25"}
    alert_rule_test:
      - eval_time: 5m
        alertname: NoLeader
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations: {summary: "No manager leads: containers run on, nothing can be changed"}
      - eval_time: 25m
        alertname: ManagerDiskSlow
        exp_alerts:
          - exp_labels: {severity: warning, instance: m1}
            exp_annotations: {summary: The disk of manager m1 takes 990.1ms for a write}
      - eval_time: 25m
        alertname: NodesNotFound
        exp_alerts:
          - exp_labels: {severity: warning, mechanism: dockerswarm}
            exp_annotations:
              summary: Prometheus no longer discovers new nodes
              description: "The daemon of its node was restarted: flota service update --force on Prometheus' service."
  # The only manager dies, and its series with it.
  - interval: 1m
    input_series:
      - {series: 'swarm_manager_leader{instance="m1"}', values: 1 1 stale}
    alert_rule_test:
      - eval_time: 3m
        alertname: NoLeader
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations: {summary: "No manager leads: containers run on, nothing can be changed"}
