"""The expected downtime, and the early health checks on taken-over data."""

import os
from dataclasses import replace

import pytest

from flota.admin.take_over import measuring
from flota.admin.take_over.downtime import downtime_lines
from flota.admin.take_over.facts import Pass
from flota.admin.take_over.plan import make_plan, mark_services
from flota.stacks.difference import differing_fields
from flota.stacks.plan import plan_update
from flota.v1.objects_pb2 import Service, Task
from flota.v1.types_pb2 import HealthConfig
from flota.worker.tasks.readiness.health import checks_early
from tests.unit.admin.take_over.projects import APP, DB, FILE, facts, path_of

CHECKED = FILE.replace("image: postgres", "image: postgres, healthcheck: {test: pg_isready}")
WITHOUT_DATA = facts(CHECKED, [APP, replace(DB, mounts=())])


def lines(given):
    return list(downtime_lines(given, make_plan(given).data))


def marked(given):
    mark_services(make_plan(given))
    return given.stack.services[0]


@pytest.mark.parametrize(
    ("given", "has_new_volume", "is_early"),
    [
        (facts(CHECKED), False, True),
        # The node finds the volume empty.
        (facts(CHECKED), True, False),
        # The volume is new, even if the image has filled it.
        (WITHOUT_DATA, False, False),
        (facts(CHECKED, [APP, replace(DB, is_running=False)]), False, False),
        (facts(CHECKED, [APP]), False, False),
    ],
)
def test_only_a_service_that_continues_on_its_data_is_checked_early(given, has_new_volume, is_early):
    task = Task(service_annotations=marked(given).annotations)
    assert checks_early(task, HealthConfig(), has_new_volume=has_new_volume) == is_early


def test_an_ordinary_deploy_is_not_checked_early():
    task = Task(service_annotations=facts(CHECKED).stack.services[0].annotations)
    assert not checks_early(task, HealthConfig(), has_new_volume=False)


def test_the_label_is_no_difference_for_the_next_deploy():
    stored, declared = marked(facts(CHECKED)), facts(CHECKED).stack.services[0]
    assert stored != declared
    assert plan_update(Service(spec=stored), declared, {}, 1).action == "same"
    assert not differing_fields(stored, declared)


def test_the_downtime_has_the_last_copy():
    total, copy = lines(facts(CHECKED, passes={path_of("s_db"): Pass(2 << 30, 4.2)}))
    assert total.startswith("Expected downtime: about 4 s")
    assert "2GiB" in copy


@pytest.mark.parametrize("given", [WITHOUT_DATA, facts(CHECKED, sizes={})], ids=["new", "empty"])
def test_the_downtime_has_the_wait_for_a_scheduled_check(given):
    total, check = lines(given)
    assert total.startswith("Expected downtime: about 30 s")
    assert "30 s until the first health check of db" in check


def test_a_pass_counts_only_the_files_that_change(tmp_path, monkeypatch):
    (tmp_path / "table").write_bytes(os.urandom(1 << 20))
    os.mkfifo(tmp_path / "pipe")
    assert measuring.measure_pass(str(tmp_path)).changed_bytes == 1 << 20
    monkeypatch.setattr(measuring, "_RECENT_SECONDS", -1)
    assert measuring.measure_pass(str(tmp_path)).changed_bytes == 0
