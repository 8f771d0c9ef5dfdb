# Alerts about the swarm. Written by `flota monitoring export`.
groups:
  - name: flota-services
    rules:
      - alert: ServiceShortOfReplicas
        expr: >-
          flota_service_replicas_desired - flota_service_replicas_running > 0
          and on (instance) swarm_manager_leader == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.service_name }} is {{ $value }} short of the replicas that it is to have"
          description: "flota service ps {{ $labels.service_name }} says what keeps them; flota service explain why."
      - alert: ServiceUpdatePaused
        expr: >-
          flota_service_update_state{state=~"paused|rollback_paused"} == 1
          and on (instance) swarm_manager_leader == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The update of {{ $labels.service_name }} is {{ $labels.state }}"
          description: "flota service inspect --pretty {{ $labels.service_name }} says why."
      - alert: ScheduledRunFailed
        expr: flota_schedule_last_run_failed == 1 and on (instance) swarm_manager_leader == 1
        labels: {severity: warning}
        annotations:
          summary: "The last run of {{ $labels.service_name }} has failed, or was missed"
          description: "flota service runs {{ $labels.service_name }} says why."
      - alert: TasksFail
        expr: sum by (instance) (increase(flota_worker_tasks_ended_total{state=~"failed|rejected"}[10m])) > 5
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanize }} tasks failed on {{ $labels.instance }} within 10 minutes"
      - alert: ContainerNearItsMemoryLimit
        expr: container_memory_working_set_bytes / (container_spec_memory_limit_bytes > 0) > 0.9
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.name }} uses {{ $value | humanizePercentage }} of its memory limit"

  - name: flota-certificates
    rules:
      - alert: CertificateExpires
        expr: >-
          flota_certificate_expiry_timestamp_seconds - time() > 0
          < clamp_max(
          (flota_certificate_expiry_timestamp_seconds - flota_certificate_start_timestamp_seconds) / 4, 21 * 86400)
          and on (instance) swarm_manager_leader == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.host }} expires in {{ $value | humanizeDuration }}"
          description: "flota doctor says why {{ $labels.secret }} is not renewed, if it comes from an ACME server."
      - alert: CertificateExpired
        expr: flota_certificate_expiry_timestamp_seconds <= time() and on (instance) swarm_manager_leader == 1
        labels: {severity: critical}
        annotations:
          summary: "The certificate of {{ $labels.host }} has expired"

  - name: flota-backups
    rules:
      - alert: BackupFailed
        expr: flota_backup_failed == 1 and on (instance) swarm_manager_leader == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The backup of {{ or $labels.volume `the swarm` }} to {{ $labels.target }} has failed"
          description: "flota volume backup ls says why."
      - alert: BackupOverdue
        expr: flota_backup_overdue == 1 and on (instance) swarm_manager_leader == 1
        labels: {severity: critical}
        annotations:
          summary: "The backup of {{ or $labels.volume `the swarm` }} to {{ $labels.target }} is overdue"
          description: "flota volume backup ls says when the last one was made."

  - name: flota-nodes
    rules:
      - alert: NodeDown
        expr: swarm_manager_nodes{state="down"} > 0 and on (instance) swarm_manager_leader == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} nodes are down"
          description: "flota node ls says which."
      - alert: NodeNotReached
        expr: up{job=~"flota-.*"} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} does not answer Prometheus ({{ $labels.job }})"
      - alert: NodeWithoutSession
        expr: flota_worker_session == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reaches no manager"

      - alert: LogsHeldUp
        expr: flota_worker_log_collectors_away > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Logs of {{ $labels.instance }} wait for their collector ({{ $labels.driver }})"

  - name: flota-managers
    rules:
      - alert: NoLeader
        expr: sum(swarm_manager_leader) == 0 or absent(swarm_manager_leader)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No manager leads: containers run on, nothing can be changed"
      - alert: OneManagerFromStandstill
        expr: >-
          sum(up{job="flota-managers"}) < floor(count(up{job="flota-managers"}) / 2) + 2
          and count(up{job="flota-managers"}) > 2
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} managers are left: when one more goes, nothing can be changed"
      - alert: ManagerDiskSlow
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(flota_raft_sync_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The disk of manager {{ $labels.instance }} takes {{ $value | humanizeDuration }} for a write"
      - alert: ManagerDiskFails
        expr: increase(flota_raft_sync_failures_total[5m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "The disk of manager {{ $labels.instance }} refuses writes"
      - alert: VolumeCopyBehind
        expr: max by (volume) (flota_volume_copies_behind) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The copies of volume {{ $labels.volume }} are behind: the loss of its node would cost more writes"
          description: "flota volume inspect {{ $labels.volume }} says why."
      - alert: NodesNotFound
        expr: increase(prometheus_sd_refresh_failures_total{mechanism="dockerswarm"}[10m]) > 5
        labels: {severity: warning}
        annotations:
          summary: "Prometheus does not hear of new nodes any longer"
          description: "The daemon of its node was started anew: flota service update --force on Prometheus' service."
