"""The nearest healthy situation of every problem that is a warning or critical. test_healthy_situations.py runs them.

A code is in SITUATIONS if the leader's rules decide it from the store. It is in TESTED_ELSEWHERE if a node or a
controller decides, or if the situation needs a history.

A situation begins with the manager `m1`, and the service `web`, whose `task` runs on the worker `w1`. Its changes are
protobuf text, by object. `OBJECTS` in the test lists further objects, and `facts` sets what only the leader knows.
"""

from dataclasses import dataclass, field
from typing import Any

from flota.manager.loops.loop_health import Failure
from flota.manager.raft.timings import LeaderOutage

NOW = 4_000_000_000
HOUR, DAY = 3600, 86400


@dataclass(frozen=True)
class Situation:
    description: str
    # The changes that raise no alarm at all, and the further ones that raise the code's.
    healthy: dict[str, Any]
    fault: dict[str, Any]
    # Seconds for which the healthy state lasts. A situation without a fault is one if it lasts for an hour.
    lasts: float = field(default=HOUR, kw_only=True)


def ago(seconds: int) -> str:
    return f"{{ seconds: {NOW - seconds} }}"


DRAINED = "spec { availability: NODE_AVAILABILITY_DRAIN }"
ENDED = "desired_state: TASK_STATE_SHUTDOWN status { state: TASK_STATE_SHUTDOWN }"
ON_M1 = 'node_id: "$m1"'
PORT_80 = "endpoint { ports { target_port: 80 published_port: 8080 } }"
ROUTE = 'spec { routes { host: "shop.test" } }'
DATA = 'type: TYPE_VOLUME source: "data" target: "/data"'
COPIED = f"spec {{ task {{ container {{ mounts {{ {DATA} volume_copies: 2 }} }} }} }}"
MOUNTED = f"spec {{ task {{ container {{ mounts {{ {DATA} }} }} }} }}"
COPY_ON_M1 = 'copies { node_id: "$m1" hostname: "m1" }'
FOLLOWED = 'spec { follow_image {} } followed_image { owner { user: "ann" serial: "1" } }'


def user(serial: str) -> str:
    return f'users {{ key: "ann" value {{ name: "ann" role: USER_ROLE_ADMIN serial: "{serial}" }} }}'


def placed(constraint: str) -> str:
    return f'placement {{ constraints: "{constraint}" }}'


SITUATIONS = {
    "affinity-broken": Situation(
        "the service that a task must run beside is a job between its runs",
        {
            "other": "spec { replicated_job {} }",
            "web": f"spec {{ task {{ {placed('service.other==same-node')} }} }}",
            "task": f"keeps_affinities: true spec {{ {placed('service.other==same-node')} }}",
        },
        {"other": "spec { replicated { replicas: 1 } }"},
    ),
    "backup-password-unfinished": Situation(
        "the former password's secret still exists, but its key is gone",
        {"secret": "", "target": 'password_secret: "new"'},
        {"target": 'retired_secret_ids: "secret"'},
    ),
    "certificate-missing": Situation(
        "a node has refused a certificate that was removed since",
        {"w1": 'description { door_faults { key: "certificate secret" value: "the key is too short" } }'},
        {"secret": ""},
    ),
    "commit-failed": Situation(
        "a commit is being deployed",
        {"followed": 'status { run { id: "run" } }'},
        {"followed": 'status { failed_commit: "abc" failure: "exit code 1" }'},
    ),
    "commit-partial": Situation(
        "a user has rolled a service back, and no commit has followed",
        {"followed": 'status { commit: "abc" rolled_back { key: "web" } }'},
        {"followed": 'status { commit: "def" left_rolled_back: "web" }'},
    ),
    "controller-failing": Situation(
        "a controller has failed twice",
        {"facts": {"loop_failures": lambda: [Failure("backups", "", 2, "KeyError")]}},
        {"facts": {"loop_failures": lambda: [Failure("backups", "", 3, "KeyError")]}},
    ),
    "drain-stalled": Situation(
        "a drained node runs a task until its volume has been copied",
        {"w1": DRAINED, "home": 'move { id: "move" phase: PHASE_COPYING }'},
        {"home": "move { phase: PHASE_FAILED }"},
    ),
    "floating-address-unassigned": Situation(
        "an address is between two nodes for ten seconds",
        {"cluster": 'spec { floating_addresses: "10.0.0.9/24" }'},
        {},
        lasts=10,
    ),
    "job-failed": Situation(
        "a run is making up for a missed one",
        {
            "other": 'spec { replicated_job {} schedule { cron: "@daily" } } '
            f"schedule_status {{ history {{ state: STATE_MISSED }} active {{ started_at {ago(60)} }} }}"
        },
        {"other": "schedule_status { history { state: STATE_FAILED } }"},
    ),
    "leader-outage": Situation(
        "an election after a pause has needed three attempts",
        {"facts": {"leader_outage": lambda: LeaderOutage(25, 3, NOW)}},
        {"facts": {"leader_outage": lambda: LeaderOutage(35, 3, NOW)}},
    ),
    "manager-disk-slow": Situation(
        "writes are slow during a minute's backup", {"m2": {"write_time": 2.0}}, {}, lasts=60
    ),
    "manager-diverged": Situation(
        "a manager replaces its conflicting log by itself", {"m2": {"diverged": True}}, {}, lasts=15
    ),
    "manager-stalled": Situation("a manager stores a large batch", {"m2": {"behind": 500}}, {}, lasts=15),
    "manager-unreachable": Situation("a manager restarts", {"m2": {"reachable": False}}, {}, lasts=25),
    "network-mode-ignored": Situation(
        "the service is stopped, so it has no traffic",
        {"web": 'spec { stopped: true annotations { labels { key: "flota.stack.network-mode" value: "service:x" } } }'},
        {"web": "spec { stopped: false }"},
    ),
    "node-clone": Situation(
        "the same machine has come back with another address",
        {
            "w1": 'description { hardware_id: "a" } '
            f'displaced_machine {{ hardware_id: "a" data_path_address: "10.0.0.9" lost_at {ago(60)} }}'
        },
        {"w1": 'displaced_machine { hardware_id: "b" }'},
    ),
    "node-disconnected": Situation(
        "a daemon restarts for an upgrade",
        {"w1": f"status {{ state: NODE_STATE_DISCONNECTED back_by {{}} since {ago(50)} }}"},
        {"w1": f"status {{ since {ago(70)} }}"},
        lasts=50,
    ),
    "node-down": Situation(
        "a drained node was switched off",
        {"task": ON_M1, "w1": f"{DRAINED} status {{ state: NODE_STATE_DOWN silent_since {{}} drained_before: true }}"},
        {"w1": "status { drained_before: false }"},
    ),
    "node-hostname-shared": Situation(
        "two hosts differ only in their domains",
        {"m1": 'description { hostname: "db.east" }', "w1": 'description { hostname: "db.west" }'},
        {"w1": 'description { hostname: "db.east" }'},
    ),
    "node-pressure": Situation(
        "memory is short while a program starts",
        {"w1": "description { pressures: NODE_PRESSURE_MEMORY }"},
        {},
        lasts=15,
    ),
    "notifier-failing": Situation(
        "one attempt to deliver has failed", {"notifier": 'failures: 1 error: "503"'}, {"notifier": "failures: 2"}
    ),
    "owner-lost": Situation(
        "the owner of a followed image keeps her rights",
        {"cluster": user(serial="1"), "web": FOLLOWED},
        {"cluster": user(serial="2")},
    ),
    "port-no-backend": Situation(
        "a new service needs 45 seconds to listen",
        {"web": PORT_80, "w1": 'description { closed_published_ports { key: "$task" value: 80 } }'},
        {},
        lasts=45,
    ),
    "reboot-failed": Situation(
        "a node is away for its rolling reboot",
        {"task": ON_M1, "w1": "reboot { phase: PHASE_REBOOTING } status { state: NODE_STATE_DOWN silent_since {} }"},
        {"w1": "reboot { phase: PHASE_FAILED }"},
    ),
    "recovery-unfinished": Situation(
        "the swarm keeps the record of a finished recovery",
        {"cluster": f"recovery {{ started: true began_at {ago(DAY)} finished_at {ago(HOUR)} }}"},
        {"web": 'recovery_hold { reason: "its volume" }'},
    ),
    "release-held": Situation(
        "a release is running",
        {"followed": 'status { run { id: "run" state: STATE_DEPLOYING } }'},
        {"followed": "status { run { state: STATE_HELD } }"},
    ),
    "rollback-failed": Situation(
        "a release was rolled back",
        {"stack": "release { state: STATE_ROLLED_BACK }"},
        {"stack": "release { state: STATE_ROLLBACK_FAILED }"},
    ),
    "root-rotation-unfinished": Situation(
        "the nodes renew their certificates within seconds",
        {"cluster": 'root_ca { rotation { certificate: "$new_root" } }'},
        {},
        lasts=4,
    ),
    "route-no-backend": Situation(
        "a new service needs 25 seconds to listen",
        {"web": ROUTE, "w1": 'description { silent_ports { key: "$task" value: 80 } }'},
        {},
        lasts=25,
    ),
    "service-concentrated": Situation(
        "two members of a quorum share a node while no other node can take one",
        {
            "web": 'spec { quorum: "db" replicated { replicas: 2 } }',
            "second_task": "slot: 2",
            "m1": "spec { availability: NODE_AVAILABILITY_PAUSE }",
        },
        {"m1": "spec { availability: NODE_AVAILABILITY_ACTIVE }"},
    ),
    "source-unreadable": Situation(
        "the git server is down for ten minutes", {"followed": 'status { error: "502" }'}, {}, lasts=600
    ),
    "standby-cannot-start": Situation(
        "a standby is drained for maintenance",
        {"web": COPIED, "home": COPY_ON_M1, "m1": DRAINED},
        {"web": f"spec {{ task {{ {placed('node.hostname==w1')} }} }}"},
    ),
    "task-lease-expired": Situation(
        "a task with a lease has crashed once",
        {
            "web": f"spec {{ task {{ container {{ mounts {{ {DATA} volume_lease {{ seconds: 20 }} }} }} }} }}",
            "second_task": "holds_lease: true desired_state: TASK_STATE_SHUTDOWN "
            f'status {{ state: TASK_STATE_FAILED error: "exit code 1" applied_at {ago(60)} }}',
        },
        {"second_task": "status { causes: CAUSE_LEASE_EXPIRED }"},
    ),
    "update-failed": Situation(
        "a user has rolled an update back",
        {"web": "update_status { state: STATE_ROLLBACK_COMPLETED }"},
        {"web": 'update_status { failure: "exit code 1" }'},
    ),
    "update-paused": Situation(
        "a user pauses an update for a short check",
        {"web": "update_status { state: STATE_PAUSED paused_by_user: true }"},
        {},
        lasts=50,
    ),
    "variable-unset": Situation(
        "a followed stack has values for its variables",
        {"followed": 'spec { variables { key: "TAG" value: "" } }'},
        {"followed": 'status { unset_variables { key: "PORT" value: "compose.yml:3" } }'},
    ),
    "volume-copies-behind": Situation(
        "a volume's copy is on a paused node",
        {"web": COPIED, "home": COPY_ON_M1, "m1": "spec { availability: NODE_AVAILABILITY_PAUSE }"},
        {"home": 'copy_trouble: "m1 does not answer"'},
    ),
    "volume-copy-test-failed": Situation(
        "a failed test is of copies that the service no longer asks for",
        {"web": MOUNTED, "home": f'{COPY_ON_M1} copy_test {{ error: "exit code 1" }}'},
        {"web": COPIED},
    ),
    "volume-file-unreadable": Situation(
        "the damaged directory was left behind by a failover",
        {
            "task": ON_M1,
            "home": f"{ON_M1} epoch: 2 chosen_epoch: 2 lineage {{ created_at {ago(DAY)} }}",
            "w1": f'description {{ volumes {{ name: "data" created_at {ago(DAY)} epoch: 1 unreadable_files: "a" }} }}',
        },
        {"home": 'node_id: "$w1" epoch: 1 chosen_epoch: 0'},
    ),
    "volume-hidden": Situation(
        "only a replaced task had a mount above the image's volume",
        {"web": MOUNTED, "second_task": f'{ENDED} status {{ container {{ hidden_volumes {{ image_path: "/a" }} }} }}'},
        {"task": 'status { container { hidden_volumes { image_path: "/a" } } }'},
    ),
    "volume-move-failed": Situation(
        "a move is repeated after one interruption",
        {"home": 'move { id: "move" cause: CAUSE_DRAIN phase: PHASE_COPYING failures: 1 }'},
        {"home": "move { phase: PHASE_FAILED }"},
    ),
    "volume-went-back": Situation(
        "a user has chosen the restored state",
        {"home": f"resumed_epoch: 2 chosen_epoch: 2 resumed_at {ago(HOUR)}"},
        {"home": "chosen_epoch: 1"},
    ),
}

_RULES = "unit/manager/problems/test_rules.py"
_BACKUPS = "unit/manager/volumes/backups/test_healthy_backups.py"
_CONDITIONS = "unit/base/test_conditions.py"
_NODES = "unit/worker/test_healthy_nodes.py"
_NEW_VOLUME = "simulation/volumes/test_lost_data.py::test_a_new_volume_and_a_restart_raise_no_alarm"
_CERTIFICATES = "unit/manager/controllers/acme/test_expiry.py::test_only_the_latest_certificate_of_a_host_is_reported"
_PROBES = "unit/overlay/probing/data_path/test_prober.py::test_a_far_node_loses_no_probes_until_it_stops_answering"
_STALLS = f"{_RULES}::test_an_update_or_deploy_stalls_only_beyond_its_configured_waits"

# By code: a test below tests/ that has the situation.
TESTED_ELSEWHERE = {
    "backup-damaged": f"{_BACKUPS}::test_slow_backups_of_a_shrinking_volume_raise_no_alarm",
    "backup-failed": f"{_BACKUPS}::test_a_backup_that_a_change_of_leader_interrupts_has_not_failed",
    "backup-not-expired": f"{_BACKUPS}::test_slow_backups_of_a_shrinking_volume_raise_no_alarm",
    "backup-overdue": f"{_BACKUPS}::test_slow_backups_of_a_shrinking_volume_raise_no_alarm",
    "backup-restore-failed": "unit/manager/volumes/backups/test_backups.py::"
    "test_a_new_leader_repeats_an_interrupted_restore_test_on_a_node_with_free_space",
    "backup-shrunk": f"{_BACKUPS}::test_slow_backups_of_a_shrinking_volume_raise_no_alarm",
    "backup-unreadable": f"{_BACKUPS}::test_slow_backups_of_a_shrinking_volume_raise_no_alarm",
    "bind-source-missing": "simulation/orchestration/test_storage_plans.py::"
    "test_a_drain_raises_no_alarm_if_another_node_has_the_bind_source",
    "build-stalled": f"{_NODES}::test_a_long_build_that_prints_now_and_then_is_not_stalled",
    "certificate-expires": _CERTIFICATES,
    "certificate-invalid": _CERTIFICATES,
    "failover-blocked": "unit/manager/volumes/copies/test_whole_failovers.py::"
    "test_status_names_a_deployed_service_that_cannot_fail_over",
    "file-not-applied": "simulation/orchestration/test_unapplied_files.py::test_an_applied_file_is_no_problem",
    "check-failed": "unit/manager/problems/test_healthy_situations.py::test_only_the_fault_raises_an_alarm",
    "clock-skew": f"{_CONDITIONS}::test_a_slow_heartbeat_does_not_count_as_clock_skew",
    "data-path-loss": _PROBES,
    "deploy-stalled": _STALLS,
    "docker-second-writer": "unit/worker/volumes/test_docker_writers.py::"
    "test_the_same_folder_is_critical_and_a_part_of_it_is_advice",
    "image-on-one-node": "simulation/orchestration/test_second_copies.py::"
    "test_an_image_is_not_reported_while_its_second_copy_is_on_its_way",
    "image-transfer-stalled": f"{_NODES}::test_a_download_that_trickles_is_not_stalled",
    "load-balancer-loss": _PROBES,
    "logs-dropped": "unit/worker/logs/test_delivery.py::test_a_request_that_is_too_large_is_split",
    "logs-not-shipped": f"{_NODES}::test_a_collector_that_restarts_is_no_outage",
    "manager-hung": "cluster/manager/test_hangs.py::test_a_long_start_and_a_blocked_loop_restart_nothing",
    "manager-log-set-aside": "unit/node/test_kept_logs.py::test_an_ordinary_demotion_erases_all_logs",
    "name-server-down": "unit/overlay/dns/test_dns.py::"
    "test_a_fallback_server_that_is_asked_only_for_broken_domains_is_not_reported",
    "network-not-applied": f"{_NODES}::test_the_kernel_may_refuse_a_network_change_at_first",
    "no-leader": "unit/manager/problems/test_healthy_situations.py::test_a_stale_read_on_request_is_no_lost_leader",
    "node-address": f"{_RULES}::test_a_wrong_advertised_address_is_reported",
    "node-certificate-not-renewed": "unit/worker/agent/test_listener_certificates.py::"
    "test_the_presented_certificate_is_checked_instead_of_the_stored_one",
    "node-component-failing": f"{_CONDITIONS}::test_a_background_task_that_keeps_raising_is_a_condition",
    "node-connection-table-full": f"{_NODES}::test_a_busy_connection_table_is_not_full",
    "node-disk-full": "unit/worker/cluster/test_node_checks.py::"
    "test_a_volume_disk_is_reported_nearly_full_and_then_full_with_hysteresis",
    "node-disk-read-only": f"{_NODES}::test_a_disk_may_be_read_only_for_a_moment",
    "node-firewall-drops": "unit/overlay/firewall/test_node_rules.py::"
    "test_only_a_firewall_that_admits_no_client_is_found",
    "port-conflict": f"{_RULES}::test_a_published_port_on_which_a_node_listens_is_reported",
    "protection-tunnels": "unit/manager/problems/test_protections.py::"
    "test_tunnels_are_a_problem_only_between_public_addresses",
    "protection-volumes": "unit/manager/problems/test_protections.py::"
    "test_an_unset_volume_on_loss_policy_is_reported_while_a_service_depends_on_it",
    "proxy-down": f"{_RULES}::test_routes_need_a_reverse_proxy_on_a_node_that_is_up",
    "route-failing": "unit/reverse_proxy/test_failing_routes.py::"
    "test_minor_errors_long_requests_and_expected_refusals_are_not_reported",
    "route-misconfigured": "simulation/orchestration/test_swarm_files.py::"
    "test_labels_are_no_problem_behind_a_traefik_of_another_stack",
    "service-crashing": f"{_RULES}::test_a_crash_loop_clears_when_a_task_outlives_its_predecessors",
    "service-not-listening": "simulation/lifecycle/test_not_listening.py::test_other_services_are_never_listed",
    "service-replicas": "simulation/lifecycle/test_not_listening.py::test_the_wait_for_a_dropped_port_is_no_outage",
    "subnet-conflict": f"{_RULES}::test_a_subnet_that_overlaps_a_route_is_reported",
    "swarm-backup-missing": "unit/manager/volumes/backups/test_changes.py::"
    "test_volume_backups_without_a_backup_of_the_swarm_are_a_problem",
    "take-over-unfinished": "unit/worker/cluster/test_take_overs.py::"
    "test_a_project_that_the_user_has_started_in_docker_is_not_down",
    "task-not-accepting": "unit/overlay/probing/data_path/test_listeners.py::"
    "test_only_a_lasting_full_queue_of_a_target_port_is_reported",
    "task-oom-kills": "unit/worker/cluster/test_node_checks.py::"
    "test_only_repeated_and_recent_oom_kills_of_a_running_task_are_reported",
    "task-stuck": f"{_NODES}::test_a_task_whose_cleanup_is_slow_or_repeated_is_not_stuck",
    "update-stalled": _STALLS,
    "user-certificate-expires": f"{_RULES}::test_a_user_certificate_is_reported_in_the_last_quarter_of_its_lifetime",
    "version-outdated": "unit/cli/test_rotation.py::test_a_deploy_rotates_and_a_rollback_restores",
    "volume-backup-unknown": _NEW_VOLUME,
    "volume-home-behind": "simulation/volumes/test_states.py::"
    "test_lost_attributes_raise_no_alarm_and_the_old_copy_is_pruned",
    "volume-lost": _NEW_VOLUME,
    "volume-name-changed": "unit/manager/problems/test_renamed_volumes.py::"
    "test_only_a_volume_with_written_data_is_reported",
    "volume-only-backup-left": _NEW_VOLUME,
    "volume-only-copy-left": "simulation/volumes/test_forgotten_copies.py::"
    "test_no_task_waits_for_the_copy_of_a_volume_that_a_user_removed",
    "volume-split": "simulation/orchestration/test_storage_plans.py::"
    "test_replicas_of_an_earlier_release_stay_together_or_apart",
    "volume-storage-changed": "simulation/volumes/test_lost_data.py::"
    "test_a_restore_in_place_is_not_mistaken_for_swapped_storage",
    "volume-write-failed": "cluster/runtime/test_write_errors.py::test_a_warning_without_a_failed_write_marks_nothing",
}
