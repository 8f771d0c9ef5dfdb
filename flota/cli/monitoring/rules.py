"""Prometheus alert rules: the leader's list of problems, and failures that are visible only from outside."""

RULES = """# Alerts about the swarm. Written by `flota monitoring export`.
groups:
  - name: flota-problems
    rules:
      # Everything that `flota status --check` counts. The window bridges a change of leader.
      - alert: FlotaProblem
        expr: >-
          max by (code, severity, kind, name, stack)
          (max_over_time(flota_problems{state="active", severity=~"warning|critical", cause=""}[1m]))
        annotations:
          summary: "{{ $labels.code }}: {{ $labels.kind }} {{ $labels.name }}"
          description: "flota status shows the cause and the fix."
      - alert: ProblemListMissing
        expr: swarm_manager_leader == 1 unless on (instance) flota_problems
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The leader {{ $labels.instance }} does not report problems"
          description: "Upgrade flota on it, or read its log."

  - name: flota-services
    rules:
      - alert: ContainerNearItsMemoryLimit
        expr: container_memory_working_set_bytes / (container_spec_memory_limit_bytes > 0) > 0.9
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.name }} uses {{ $value | humanizePercentage }} of its memory limit"

  - name: flota-nodes
    rules:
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
      - alert: NodesNotFound
        expr: increase(prometheus_sd_refresh_failures_total{mechanism="dockerswarm"}[10m]) > 5
        labels: {severity: warning}
        annotations:
          summary: "Prometheus no longer discovers new nodes"
          description: "The daemon of its node was restarted: flota service update --force on Prometheus' service."
"""
