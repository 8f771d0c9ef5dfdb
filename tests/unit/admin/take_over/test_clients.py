"""Whether a client may have written to the services of a failed take-over."""

import os
from pathlib import Path

import pytest

from flota.admin.take_over.clients import Observed, Traffic, gets_traffic, has_changed, has_own_address, reason_to_stay
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import TASK_STATE_FAILED, TASK_STATE_REMOVE, TASK_STATE_RUNNING, TASK_STATE_STARTING, PortConfig


@pytest.mark.parametrize(
    ("task", "if_unchanged", "if_changed"),
    [
        # A client has connected, if only to read.
        (Observed("web", was_open=True, traffic=Traffic(accepted=1)), True, True),
        # A database writes to its files without any client.
        (Observed("db", True, True, Traffic()), False, False),
        # A health check over loopback cannot be told from a client and an outgoing connection.
        (Observed("db", True, True, Traffic(accepted=3, opened=3)), False, True),
        (Observed("dns", True, True, Traffic(datagrams=1)), False, True),
        # The counters of a task that has ended are lost.
        (Observed("db", True, True, None), False, True),
        # No client was led to a task that never passed its health check.
        (Observed("db", True, False, None), False, False),
        (Observed("db", True, False, Traffic(accepted=3, opened=3)), False, False),
        (Observed("consumer", True, False, Traffic(opened=1)), False, True),
        # A task without mounts has nowhere to write.
        (Observed("app", False, True, None), False, False),
    ],
)
def test_flota_stays_unless_the_facts_exclude_a_clients_write(task, if_unchanged, if_changed):
    assert bool(reason_to_stay([task], [], saw_all_tasks=True)) == if_unchanged
    assert bool(reason_to_stay([task], ["s_db"], saw_all_tasks=True)) == if_changed


def test_after_a_gap_in_the_observation_only_the_volumes_decide():
    assert reason_to_stay([], ["s_db"], saw_all_tasks=False)
    assert not reason_to_stay([], [], saw_all_tasks=False)


@pytest.mark.parametrize(
    ("status", "expected"),
    [
        ({"state": TASK_STATE_RUNNING}, True),
        ({"state": TASK_STATE_FAILED, "container": {"running_at": {"seconds": 1}}}, True),
        ({"state": TASK_STATE_FAILED, "container": {"started_at": {"seconds": 1}}}, False),
        ({"state": TASK_STATE_STARTING, "container": {"awaits_ports": True, "listening_ports": [80]}}, True),
        ({"state": TASK_STATE_STARTING, "container": {"listening_ports": [80]}}, False),
    ],
)
def test_only_ready_tasks_get_traffic(status, expected):
    assert gets_traffic(Task(status=status)) == expected
    assert not gets_traffic(Task(status=status, desired_state=TASK_STATE_REMOVE))


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"endpoint": {"ports": [{"publish_mode": PortConfig.PUBLISH_MODE_HOST}]}}, True),
        ({"spec": {"networks": [{"target": "host"}]}}, True),
        ({"networks": [{"network_id": "lan"}]}, True),
        ({"networks": [{"network_id": "overlay"}], "endpoint": {"ports": [{"published_port": 80}]}}, False),
    ],
)
def test_some_tasks_are_reached_before_they_are_ready(fields, expected):
    assert has_own_address(Task(**fields), {"lan"}) == expected


def test_the_kernels_counters_are_parsed():
    assert min(Traffic.parse(Path("/proc/net/snmp").read_text())) >= 0
    text = "Tcp: ActiveOpens PassiveOpens AttemptFails\nTcp: 5 7 2\nUdp: InDatagrams\nUdp: 1\n"
    assert Traffic.parse(text) == Traffic(accepted=7, opened=3, datagrams=1)


def test_a_change_is_found_even_if_its_program_resets_the_modification_time(tmp_path):
    file = tmp_path / "folder/file"
    file.parent.mkdir()
    file.write_text("row")
    for path in (file, file.parent, tmp_path):
        os.utime(path, (0, 0))
    assert has_changed(str(tmp_path), file.stat().st_ctime)
    assert not has_changed(str(tmp_path), tmp_path.stat().st_ctime + 1)
    assert has_changed(str(tmp_path / "missing"), tmp_path.stat().st_ctime + 1)
