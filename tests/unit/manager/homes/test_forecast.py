"""Warnings about changes after which a task would not see a volume's data."""

from flota.manager.homes.preflight import forecast
from flota.specs.access.ownership import STACK
from flota.v1.objects_pb2 import Task
from tests.unit.manager.volumes.objects import (
    ASSIGNED,
    DB,
    NO_HOME,
    cases,
    changed,
    ended,
    home,
    node,
    says,
    service,
    store_with,
    task,
)

LABELLED = service("db", "{{.Service.Labels.v}}", spec__annotations__labels={"v": "data"})


@cases(
    same=("", DB, ended()),
    other_source=("stays in data on b", service("db", "new"), ended("b")),
    no_task_has_run=("stays in data on a", service("db", "new"), task("b", ASSIGNED)),
    one_off_task=("stays in data on a", service("db", "new"), ended("b", kind=Task.KIND_RUN)),
    removed_node=("", service("db", "new"), ended("z")),
    other_label=("to the volume new", changed(LABELLED, spec__annotations__labels={"v": "new"}), LABELLED),
)
def test_a_slot_that_gets_another_volume_is_warned_of(expected, given):
    store = store_with(*given[1:])
    assert says("".join(forecast.other_volumes(given[0].spec, store.services.get("db"), store)), expected)


@cases(
    apart=("flota volume move logs a", 1, home("b", "logs")),
    together=("", 1, home("a", "logs")),
    several_writers=("", 2, home("b", "logs")),
    several_homes=("", 1, home("b", "logs"), home("a", "logs", id="second")),
)
def test_volumes_of_one_task_with_different_homes_are_warned_of(expected, given):
    spec = service("db", "data", "logs", replicas=given[0]).spec
    assert says("".join(forecast.separate_homes(spec, {"db": spec}, store_with(*given[1:]))), expected)


def test_only_an_external_volume_without_a_node_and_a_home_is_missing():
    spec = service("db", "data", "away", "typo", "v{{.Task.Slot}}", f"own,volume-label={STACK}=shop").spec
    [warning] = forecast.missing_external(spec, store_with(NO_HOME, home("z", "away")))
    assert "external volume typo" in warning


def test_a_warning_names_at_most_three_nodes():
    assert forecast.listed(list(map(node, "cba"))) == "a, b, c"
    assert forecast.listed(list(map(node, "abcd"))) == "a, b, c and 1 more"
