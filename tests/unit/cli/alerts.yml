# What promtool plays to the alert rules: series, and which alerts follow from them.
rule_files: [rules.yml]
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      - {series: 'swarm_manager_leader{instance="m1"}', values: "1x30"}
      # Six days: two are left of one, and one of the other.
      - {series: 'flota_certificate_start_timestamp_seconds{instance="m1",host="fine",secret="a"}', values: "-345600x30"}
      - {series: 'flota_certificate_expiry_timestamp_seconds{instance="m1",host="fine",secret="a"}', values: "172800x30"}
      - {series: 'flota_certificate_start_timestamp_seconds{instance="m1",host="late",secret="b"}', values: "-431400x30"}
      - {series: 'flota_certificate_expiry_timestamp_seconds{instance="m1",host="late",secret="b"}', values: "87000x30"}
      - {series: 'flota_certificate_start_timestamp_seconds{instance="m1",host="over",secret="c"}', values: "-518400x30"}
      - {series: 'flota_certificate_expiry_timestamp_seconds{instance="m1",host="over",secret="c"}', values: "60x30"}
    alert_rule_test:
      - eval_time: 10m
        alertname: CertificateExpires
        exp_alerts:
          - exp_labels: {severity: warning, instance: m1, host: late, secret: b}
            exp_annotations:
              summary: The certificate of late expires in 1d 0h 0m 0s
              description: flota doctor says why b is not renewed, if it comes from an ACME server.
      - eval_time: 10m
        alertname: CertificateExpired
        exp_alerts:
          - exp_labels: {severity: critical, instance: m1, host: over, secret: c}
            exp_annotations: {summary: The certificate of over has expired}
  - interval: 1m
    input_series:
      - {series: 'swarm_manager_leader{instance="m1"}', values: "1x30"}
      - {series: 'swarm_manager_leader{instance="m2"}', values: "0x30"}
      - {series: 'flota_service_replicas_desired{instance="m1",service_name="web"}', values: "3x30"}
      - {series: 'flota_service_replicas_running{instance="m1",service_name="web"}', values: "3x10 2x20"}
      # A manager that lags behind knows less than the leader.
      - {series: 'flota_service_replicas_desired{instance="m2",service_name="old"}', values: "3x30"}
      - {series: 'flota_service_replicas_running{instance="m2",service_name="old"}', values: "0x30"}
      - {series: 'flota_service_update_state{instance="m1",service_name="web",state="paused"}', values: "1x30"}
      - {series: 'swarm_manager_nodes{instance="m1",state="down"}', values: "0x20 1x10"}
      - {series: 'up{job="flota-managers",instance="m1"}', values: "1x30"}
      - {series: 'up{job="flota-managers",instance="m2"}', values: "1x30"}
      - {series: 'up{job="flota-managers",instance="m3"}', values: "1x10 0x20"}
      - {series: 'container_memory_working_set_bytes{name="web.1.a"}', values: "95x30"}
      - {series: 'container_spec_memory_limit_bytes{name="web.1.a"}', values: "100x30"}
      - {series: 'container_memory_working_set_bytes{name="free.1.a"}', values: "95x30"}
      - {series: 'container_spec_memory_limit_bytes{name="free.1.a"}', values: "0x30"}
      - {series: 'flota_worker_tasks_ended_total{instance="m1",state="failed"}', values: "0x10 0+2x20"}
      - {series: 'flota_worker_session{instance="m2"}', values: "1x10 0x20"}
      - {series: 'flota_raft_sync_failures_total{instance="m1"}', values: "0x25 1x5"}
      - {series: 'flota_worker_log_collectors_away{instance="m1",driver="loki"}', values: "0x5 1x25"}
    alert_rule_test:
      - {eval_time: 10m, alertname: ServiceShortOfReplicas, exp_alerts: []}
      - eval_time: 20m
        alertname: ServiceShortOfReplicas
        exp_alerts:
          - exp_labels: {severity: critical, instance: m1, service_name: web}
            exp_annotations:
              summary: web is 1 short of the replicas that it is to have
              description: flota service ps web says what keeps them; flota service explain why.
      - eval_time: 5m
        alertname: ServiceUpdatePaused
        exp_alerts:
          - exp_labels: {severity: warning, instance: m1, service_name: web, state: paused}
            exp_annotations:
              summary: The update of web is paused
              description: flota service inspect --pretty web says why.
      - {eval_time: 20m, alertname: NodeDown, exp_alerts: []}
      - eval_time: 25m
        alertname: NodeDown
        exp_alerts:
          - exp_labels: {severity: critical, instance: m1, state: down}
            exp_annotations: {summary: 1 nodes are down, description: flota node ls says which.}
      - {eval_time: 10m, alertname: NodeNotReached, exp_alerts: []}
      - eval_time: 15m
        alertname: NodeNotReached
        exp_alerts:
          - exp_labels: {severity: critical, instance: m3, job: flota-managers}
            exp_annotations: {summary: m3 does not answer Prometheus (flota-managers)}
      - {eval_time: 10m, alertname: OneManagerFromStandstill, exp_alerts: []}
      - eval_time: 20m
        alertname: OneManagerFromStandstill
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations: {summary: "2 managers are left: when one more goes, nothing can be changed"}
      - eval_time: 15m
        alertname: ContainerNearItsMemoryLimit
        exp_alerts:
          - exp_labels: {severity: warning, name: web.1.a}
            exp_annotations: {summary: web.1.a uses 95% of its memory limit}
      - {eval_time: 10m, alertname: TasksFail, exp_alerts: []}
      - eval_time: 25m
        alertname: TasksFail
        exp_alerts:
          - exp_labels: {severity: warning, instance: m1}
            exp_annotations: {summary: 20 tasks failed on m1 within 10 minutes}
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
              summary: Prometheus does not hear of new nodes any longer
              description: "The daemon of its node was started anew: flota service update --force on Prometheus' service."
  - interval: 1m
    input_series:
      - {series: 'swarm_manager_leader{instance="m1"}', values: 1x5}
      - {series: 'flota_schedule_last_run_failed{instance="m1", service_name="report"}', values: 0 0 1 1}
    alert_rule_test:
      - {eval_time: 1m, alertname: ScheduledRunFailed, exp_alerts: []}
      - eval_time: 3m
        alertname: ScheduledRunFailed
        exp_alerts:
          - exp_labels: {severity: warning, instance: m1, service_name: report}
            exp_annotations:
              summary: The last run of report has failed, or was missed
              description: flota service runs report says why.
  - interval: 1m
    input_series:
      - {series: 'flota_volume_copies_behind{instance="m1",volume="fine"}', values: "0x4 1 0x10"}
      - {series: 'flota_volume_copies_behind{instance="m1",volume="late"}', values: "0x2 1x12"}
      - {series: 'flota_volume_copies_behind{instance="m2",volume="late"}', values: "0x2 1x12"}
    alert_rule_test:
      - eval_time: 6m
        alertname: VolumeCopyBehind
        exp_alerts:
          - exp_labels: {severity: warning, volume: late}
            exp_annotations:
              summary: "The copies of volume late are behind: the loss of its node would cost more writes"
              description: flota volume inspect late says why.
  - interval: 1m
    input_series:
      - {series: 'swarm_manager_leader{instance="m1"}', values: "1x30"}
      - {series: 'flota_backup_failed{instance="m1",volume="db",target="nas"}', values: "1x30"}
      - {series: 'flota_backup_failed{instance="m1",volume="fine",target="nas"}', values: "0x30"}
      - {series: 'flota_backup_overdue{instance="m1",target="nas"}', values: "1x30"}
    alert_rule_test:
      - eval_time: 10m
        alertname: BackupFailed
        exp_alerts:
          - exp_labels: {severity: warning, instance: m1, volume: db, target: nas}
            exp_annotations:
              summary: The backup of db to nas has failed
              description: flota volume backup ls says why.
      - eval_time: 10m
        alertname: BackupOverdue
        exp_alerts:
          - exp_labels: {severity: critical, instance: m1, target: nas}
            exp_annotations:
              summary: The backup of the swarm to nas is overdue
              description: flota volume backup ls says when the last one was made.
