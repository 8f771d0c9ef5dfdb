"""Chooses the tests of the gate, `.ci/run`: all unit tests and simulations, and the cluster tests that fit its time.

A test is in the gate unless `LEFT_OUT` has it. Give a new feature a row in `FEATURES`. `make durations` shows costs.
"""

import pytest

# Folders and files that only `make test-full` runs, except for the tests that `FEATURES` names.
LEFT_OUT = (
    "tests/cluster/backups/test_identity.py",
    "tests/cluster/backups/test_recovery.py",
    "tests/cluster/backups/test_restores.py",
    "tests/cluster/backups/test_target_faults.py",
    "tests/cluster/daemon/test_defects.py",
    "tests/cluster/daemon/test_disk_calls.py",
    "tests/cluster/daemon/test_doctor_faults.py",
    "tests/cluster/daemon/test_laptop.py",
    "tests/cluster/daemon/test_new_addresses.py",
    "tests/cluster/daemon/test_one_machine.py",
    "tests/cluster/daemon/test_unreachable_worker.py",
    "tests/cluster/dashboard",
    "tests/cluster/docker_api",
    "tests/cluster/failover",
    "tests/cluster/git_sync/test_following.py",
    "tests/cluster/git_sync/test_former_mounts.py",
    "tests/cluster/git_sync/test_logins.py",
    "tests/cluster/git_sync/test_project_files.py",
    "tests/cluster/git_sync/test_written_files.py",
    "tests/cluster/images/test_disks.py",
    "tests/cluster/images/test_many_deploys.py",
    "tests/cluster/images/test_second_copy.py",
    "tests/cluster/lab",
    "tests/cluster/lines",
    "tests/cluster/manager/test_failing_loops.py",
    "tests/cluster/manager/test_hangs.py",
    "tests/cluster/manager/test_history.py",
    "tests/cluster/manager/test_root_rotation.py",
    "tests/cluster/mesh",
    "tests/cluster/orchestration",
    "tests/cluster/problems",
    "tests/cluster/releases",
    "tests/cluster/reverse_proxy/test_access_log.py",
    "tests/cluster/reverse_proxy/test_certificates.py",
    "tests/cluster/reverse_proxy/test_lost_tasks.py",
    "tests/cluster/reverse_proxy/test_moving_ingress.py",
    "tests/cluster/stacks",
    "tests/released",
)
# For each feature and each kind of failure, a file or a test that the gate runs with real daemons or stored data.
FEATURES = {
    "the loss of a leader": (
        "tests/cluster/journeys/test_first_day.py::test_the_swarm_accepts_changes_after_it_has_lost_its_leader"
    ),
    "a partition of the managers": "tests/cluster/lab/test_swarm.py",
    "a partition of a worker": (
        "tests/cluster/orchestration/test_unreachable_nodes.py::test_tasks_survive_a_partition_and_a_daemon_restart"
    ),
    "the restore of a swarm": "tests/cluster/daemon/test_backup.py",
    "backups, and the restore of a volume": "tests/cluster/backups/test_backups.py",
    "restore tests, and restores in place": (
        "tests/cluster/backups/test_restores.py"
        "::test_a_restore_test_is_isolated_and_a_restore_in_place_keeps_the_former_data"
    ),
    "the restore of a file": (
        "tests/cluster/backups/test_restores.py::test_a_deleted_file_comes_back_while_the_task_runs"
    ),
    "the recovery on a new machine": "tests/cluster/backups/test_recovery.py::test_the_guide_works_as_written",
    "the upgrade from the previous release": "tests/released/test_mixed_swarm.py",
    "the previous release's disks": (
        "tests/released/test_0_12_0.py::test_the_former_volume_and_the_data_folder_keep_their_files"
    ),
    "the meaning of earlier releases' files": "tests/released/test_meaning.py",
    "the commits of earlier releases": "tests/released/test_commits.py",
    "stacks": "tests/cluster/stacks/test_stack.py",
    "Compose's keys": "tests/cluster/stacks/test_keys.py",
    "hooks": "tests/cluster/stacks/test_hooks.py",
    "data folders": "tests/cluster/stacks/test_project_folders.py",
    "folders with code": (
        "tests/cluster/stacks/test_code_folders.py::test_the_printed_mounts_keep_the_data_and_free_the_service"
    ),
    "the upgrade of folders with code": "tests/released/test_code_folders.py",
    "shipped files": "tests/cluster/git_sync/test_written_files.py::test_a_single_replica_keeps_its_writes",
    "the take-over": "tests/cluster/stacks/test_take_over_plan.py",
    "the hand-back": (
        "tests/cluster/stacks/test_hand_back.py::test_docker_gets_what_a_stopped_service_has_written_on_another_node"
    ),
    "deploys by a pipeline": "tests/cluster/stacks/test_ci_guide.py",
    "the migration from Swarm": "tests/cluster/docker_api/test_migration.py",
    "secrets": "tests/cluster/daemon/test_secrets_unseen.py",
    "rotations": "tests/cluster/stacks/test_rotated_consumers.py",
    "failed updates, and listed ports": "tests/cluster/orchestration/test_updates.py",
    "readiness": "tests/cluster/orchestration/test_readiness.py",
    "drains and rebalancing": "tests/cluster/orchestration/test_beyond_swarm.py",
    "release commands and canaries": (
        "tests/cluster/releases/test_gates.py"
        "::test_a_version_that_fails_its_release_command_or_its_canary_replaces_no_task"
    ),
    "held releases": "tests/cluster/releases/test_stack_release.py",
    "autoscaling": "tests/cluster/releases/test_gates.py::test_replicas_follow_cpu_use",
    "sleep": "tests/cluster/reverse_proxy/test_sleeping.py",
    "schedules and notifications": "tests/cluster/orchestration/test_schedules.py",
    "reboots": "tests/cluster/orchestration/test_reboots.py",
    "followed stacks": "tests/cluster/git_sync/test_following.py::test_commits_are_deployed_and_bad_ones_do_no_harm",
    "followed images": (
        "tests/cluster/git_sync/test_following.py::test_a_new_digest_is_deployed_and_a_bad_one_is_rolled_back_once"
    ),
    "implicit volumes": "tests/cluster/orchestration/test_image_volumes.py::test_postgresql_keeps_its_rows",
    "moves of volumes": (
        "tests/cluster/orchestration/test_volume_moves.py"
        "::test_a_volume_moves_by_command_and_by_drain_and_stays_after_a_failure"
    ),
    "copies, leases and promotions of volumes": "tests/cluster/orchestration/test_volume_copies.py",
    "imports of volumes": "tests/cluster/orchestration/test_volume_imports.py",
    "published ports": (
        "tests/cluster/mesh/test_published_ports.py::test_every_node_answers_and_the_task_sees_the_client"
    ),
    "encrypted networks": "tests/cluster/mesh/test_encrypted.py",
    "several sites": (
        "tests/cluster/mesh/test_sites.py::test_every_task_reaches_every_other_and_nothing_passes_in_the_clear"
    ),
    "floating addresses": "tests/cluster/mesh/test_floating_address.py",
    "macvlan": "tests/cluster/mesh/test_macvlan.py",
    "the reverse proxy": "tests/cluster/reverse_proxy/test_https_and_updates.py",
    "certificates": (
        "tests/cluster/reverse_proxy/test_certificates.py"
        "::test_wildcards_are_validated_by_dns_and_internal_hosts_need_no_validation"
    ),
    "builds": "tests/cluster/images/test_between_nodes.py",
    "users and roles": "tests/cluster/daemon/test_remote_users.py",
    "the rotation of the root certificate": "tests/cluster/lab/test_leaving.py",
    "adding machines": "tests/cluster/daemon/test_node_add.py",
    "logs": "tests/cluster/daemon/test_log_archive.py",
    "exec and stats": "tests/cluster/lab/test_tasks.py",
    "run, debug, forward and cp": "tests/cluster/daemon/test_one_offs.py",
    "problems": (
        "tests/cluster/problems/test_table.py::test_each_problem_is_reported_and_clears_after_its_fix[controllers]"
    ),
    "the doctor": "tests/cluster/mesh/test_sites.py::test_doctor_finds_no_fault",
    "monitoring": "tests/cluster/stacks/test_monitoring.py",
    "the dashboard": "tests/cluster/dashboard/test_first_day.py::test_a_notifier_is_added_and_delivers",
    "single sign-on": (
        "tests/cluster/dashboard/test_journeys.py"
        "::test_an_operator_signs_on_at_a_provider_and_connects_the_command_line"
    ),
    "the Python API": "tests/cluster/lab/test_python_api.py",
    "Docker's API": "tests/cluster/docker_api/test_docker.py::test_a_docker_swarm_tutorial_runs_end_to_end",
    "standalone containers": (
        "tests/cluster/docker_api/test_standalone_containers.py::test_standalone_containers_behave_as_in_docker"
    ),
}
# Debian keeps only the latest build of this program, so it cannot be pinned. Its update must not fail a change.
_UNPINNED_TOOL = "haproxy-newest"


def is_within(test: str, path: str) -> bool:
    """Whether a test's id or a path is `path` itself, or lies in that folder, file or parametrized test."""
    return test == path or test.startswith((f"{path}/", f"{path}::", f"{path}["))


def _is_left_out(test: str) -> bool:
    is_listed = any(is_within(test, path) for path in LEFT_OUT)
    return is_listed and not any(is_within(test, kept) for kept in FEATURES.values())


def includes(item: pytest.Item) -> bool:
    parameters = item.callspec.params.values() if hasattr(item, "callspec") else ()
    is_unpinned = any(isinstance(value, str) and value == _UNPINNED_TOOL for value in parameters)
    return not (is_unpinned or _is_left_out(item.nodeid))


def has_no_test_in(path: str) -> bool:
    """Whether the gate runs nothing in this folder or file."""
    return _is_left_out(path) and not any(is_within(kept, path) for kept in FEATURES.values())
