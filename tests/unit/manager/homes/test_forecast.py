"""Warnings about changes after which a task would not see a volume's data."""

import asyncio
from random import Random

import pytest

from flota.manager.findings.change import Change
from flota.manager.findings.services import of_changes
from flota.manager.homes.preflight import forecast
from flota.manager.operations import Operations
from flota.model.volumes.volume_labels import DATA_FOLDER
from flota.rpc.auth.callers import Caller
from flota.specs.ownership import STACK
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import PortConfig
from flota.v1.volume_transfers_pb2 import MeasureVolumesResponse
from tests.simulation.scenes import on_virtual_time
from tests.unit.manager.volumes.objects import (
    ASSIGNED,
    CLOCK,
    DB,
    NFS,
    NO_HOME,
    Without,
    cases,
    changed,
    ended,
    home,
    node,
    says,
    service,
    store_with,
    task,
    volume,
)

TWO, ON_A = service(replicas=2), service(replicas=2, where="node.id==a")
CRON, PROXY = service("cron"), service("proxy", "other", replicas=None)
PORTS = [PortConfig(target_port=80, published_port=80, publish_mode=PortConfig.PUBLISH_MODE_HOST)]
PROXIES = [task(name, of=PROXY, endpoint__ports=PORTS, endpoint__spec__ports=PORTS) for name in "bc"]
AVOIDING = service(replicas=2, where="service.proxy==other-node")


async def forecast_of(changes, *objects, measure=None):
    store = store_with(*objects, *(after or Without(before) for before, after in changes))
    with Operations(store, CLOCK, Random(0), measure_volumes=measure).begin(Caller(Kind.CALLER_LOCAL)) as op:
        return await of_changes(store.trial(), op, [Change(*pair) for pair in changes])


async def empty_copies(*given, measure=None):
    return "".join(text for text in (await forecast_of(*given, measure=measure)).findings if "an empty one" in text)


@cases(
    second_replica=(True, [(DB, TWO)]),
    third_replica=(True, [(TWO, service(replicas=3))]),
    new_service=(True, [(None, TWO)]),
    new_mount=(True, [(service("db", "other", replicas=2), TWO)]),
    unchanged=(False, [(TWO, TWO)]),
    constraint_added=(False, [(DB, ON_A)]),
    constraint_removed=(True, [(ON_A, TWO)]),
    affinity_removed=(True, [(AVOIDING, TWO)], PROXY, *PROXIES),
    affinity_kept=(False, [(AVOIDING, AVOIDING)], PROXY, *PROXIES),
    port_becomes_free=(True, [(DB, changed(TWO, spec__endpoint__ports=PORTS)), (PROXY, None)], *PROXIES),
    only_writer_stays=(False, [(DB, TWO)], CRON),
    only_writer_removed=(True, [(TWO, TWO), (CRON, None)]),
    only_writer_unmounts=(True, [(TWO, TWO), (CRON, service("cron", "other"))]),
    readers=(False, [(DB, service("db", "data,ro", replicas=2))]),
    readers_without_home=(True, [(DB, service("db", "data,ro", replicas=2))], NO_HOME),
    no_replicas=(False, [(None, service("db", "data,ro", replicas=0))], NO_HOME),
    mount_with_affinity=(False, [(DB, service("db", "data,affinity=node", replicas=2))]),
    global_service=(False, [(None, service(replicas=None))]),
    share=(False, [(DB, TWO)], node("a", volume(options=NFS))),
    empty=(False, [(DB, TWO)], node("a", volume(is_empty=True, is_requested=True))),
    constraint_replaced=(True, [(ON_A, AVOIDING)], PROXY, *PROXIES),
)
@on_virtual_time
async def test_a_change_warns_if_it_may_give_replicas_an_empty_volume(expected, given):
    assert says(await empty_copies(*given), "volume data has data on a," * expected)


@cases(
    second_replica=(True, [(DB, TWO)]),
    new_service=(True, [(None, TWO)]),
    new_mount=(True, [(service("db", "other", replicas=2), TWO)]),
    constraint_removed=(True, [(ON_A, TWO)]),
    affinity_removed=(False, [(AVOIDING, TWO)], PROXY, *PROXIES),
    only_writer_removed=(False, [(TWO, TWO), (CRON, None)]),
)
@on_virtual_time
async def test_only_a_direct_cause_of_empty_volumes_holds_a_commit(expected, given):
    assert bool((await forecast_of(*given)).empty_copies) == expected


@pytest.mark.parametrize(("files", "warns"), [(1, False), (2, True), (None, True)])
@on_virtual_time
async def test_only_the_homes_answer_proves_that_a_volume_is_still_empty(files, warns):
    async def measure(node_id, names):
        await asyncio.sleep(0 if files else 60)
        return MeasureVolumesResponse(volumes={"data": {"files": files}})

    warning = await empty_copies([(DB, TWO)], node("a", volume(is_empty=True)), measure=measure)
    assert says(warning, "has data on a" * warns)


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


FOLDER = f"volume-label={DATA_FOLDER}=./files"


@cases(
    new=("do not share ./files", f"new,{FOLDER}", ""),
    one_node=("", f"new,{FOLDER}", "node.id==a"),
    read_only=("", f"new,ro,{FOLDER}", ""),
    existing=("", f"data,{FOLDER}", ""),
    plain_volume=("", "new", ""),
)
def test_a_new_data_folder_of_several_nodes_is_warned_of(expected, given):
    spec = service("db", given[0], replicas=2, where=given[1]).spec
    assert says("".join(forecast.separate_folders(spec, {"db": spec}, store_with())), expected)


def test_only_an_external_volume_without_a_node_and_a_home_is_missing():
    spec = service("db", "data", "away", "typo", "v{{.Task.Slot}}", f"own,volume-label={STACK}=shop").spec
    [warning] = forecast.missing_external(spec, store_with(NO_HOME, home("z", "away")))
    assert "external volume typo" in warning


def test_a_warning_names_at_most_three_nodes():
    assert forecast.listed(list(map(node, "cba"))) == "a, b, c"
    assert forecast.listed(list(map(node, "abcd"))) == "a, b, c and 1 more"
