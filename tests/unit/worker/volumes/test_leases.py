"""A worker extends a lease only for granted tasks, and counts it from the time of its request."""

import asyncio
import math
from dataclasses import replace

import grpc
import pytest

from flota.base.background import cancel
from flota.rpc.errors import Unavailable
from flota.specs.syntax.mounts import parse_mount
from flota.v1.types_pb2 import TaskStatus
from flota.v1.volume_copies_pb2 import ExtendLeasesResponse, RenewLeasesResponse
from flota.worker.runtime.container import ContainerError, Phase
from flota.worker.tasks.adoption import Found
from flota.worker.tasks.controller import Controller, Owner
from flota.worker.volumes.leases import LeaseLink, Leases
from tests.simulation.scenes import on_virtual_time
from tests.unit.worker.node import RUNNING, Node, found, task


class RecordingWatchdogs:
    def __init__(self) -> None:
        self.deadlines: dict[str, float] = {}

    def now(self) -> float:
        return asyncio.get_running_loop().time()

    async def lease(self, container_id: str, until: float) -> None:
        self.deadlines[container_id] = until

    def leased_until(self, container_id: str) -> float:
        return self.deadlines.get(container_id, math.inf)


@on_virtual_time
async def test_a_late_answer_extends_only_granted_leases_and_counts_from_the_request():
    async def ask(task_ids: list[str], seconds: float) -> list[str]:
        await asyncio.sleep(3)
        return ["granted"]

    watchdogs = RecordingWatchdogs()
    leases, asked_at = Leases(lambda: watchdogs), watchdogs.now()
    leases.hold("refused", 20)
    renewing = asyncio.create_task(leases.run(ask))
    await leases.acquire("granted", 20)
    await cancel(renewing)
    assert watchdogs.deadlines == {"granted": asked_at + 20}


@pytest.mark.parametrize(("agreeing", "is_extended"), [("12", False), ("125", False), ("123", True)])
@on_virtual_time
async def test_an_extension_needs_more_than_half_of_the_voters(agreeing, is_extended):
    async def ask(address: str, task_ids: list[str]) -> ExtendLeasesResponse:
        return ExtendLeasesResponse(task_ids=task_ids, raft_id=int(address), voters=[1, 2, 3, 4])

    watchdogs = RecordingWatchdogs()
    watchdogs.deadlines["task"] = watchdogs.now() + 10
    leases = Leases(lambda: watchdogs)
    leases.hold("task", 20)
    extending = asyncio.create_task(leases.extend_overdue(lambda: list(agreeing), ask))
    await asyncio.sleep(15)
    await cancel(extending)
    assert leases.has_run_out("task") != is_extended


@on_virtual_time
async def test_a_restarted_worker_renews_the_lease_of_a_task_that_it_adopts():
    async def grant(task_ids: list[str], seconds: float) -> list[str]:
        return task_ids

    node, writer, watchdogs = Node(), task(), RecordingWatchdogs()
    writer.spec.container.mounts.append(parse_mount("source=data,target=/data,lease=20s"))
    node.take(writer.id)
    watchdogs.deadlines[writer.id] = watchdogs.now() + 10
    leases = Leases(lambda: watchdogs)
    parts = replace(node.parts(), leases=leases)
    running = Found(TaskStatus(state=RUNNING), container=found(Phase.RUNNING))
    controller = Controller(writer, parts, Owner(lambda _: None), running)
    running = [asyncio.create_task(work) for work in (controller.run(), leases.run(grant))]
    await asyncio.sleep(60)
    await cancel(*running)
    assert not leases.has_run_out(writer.id)


class Managers(RecordingWatchdogs):
    """Runs a node's leases against three managers, and records their calls as (time, address)."""

    def __init__(self, patch, round_trip=0):
        super().__init__()
        self.addresses, self.refused = ["1", "2", "3"], set()
        self.renewal_time, self.extension_times = 0, dict.fromkeys(self.addresses, 1000)
        self.renewals, self.extensions, self.channels = [], [], set()
        patch.setattr("flota.worker.volumes.leases.lease_channel", lambda _, address, __: Channel(self, address))
        for stub in ("WriterLeasesStub", "LeaseExtensionsStub"):
            patch.setattr(f"flota.worker.volumes.leases.{stub}", lambda channel: channel)
        self.dead = set()
        self.leases = Leases(lambda: self)
        self.running = asyncio.create_task(LeaseLink(None, lambda: self.addresses, lambda: round_trip).run(self.leases))

    async def wait(self, seconds):
        await asyncio.sleep(seconds)
        assert not self.running.done()


class Channel:
    def __init__(self, managers, address):
        self.managers, self.address = managers, address
        managers.channels.add(self)

    async def __aenter__(self):
        return self

    async def close(self, *_):
        self.managers.channels.remove(self)

    __aexit__ = close

    def get_state(self):
        return grpc.ChannelConnectivity.READY

    async def RenewLeases(self, request, **options):
        managers = self.managers
        managers.renewals.append((managers.now(), self.address))
        seconds = 1000 if self.address in managers.dead else managers.renewal_time
        await asyncio.sleep(min(seconds, options["timeout"]))
        if seconds > options["timeout"]:
            raise Unavailable("no answer")
        return RenewLeasesResponse(task_ids=set(request.task_ids) - managers.refused)

    async def ExtendLeases(self, request, **options):
        self.managers.extensions.append((self.managers.now(), self.address))
        await asyncio.sleep(self.managers.extension_times[self.address])
        held = set(request.task_ids) - self.managers.refused
        return ExtendLeasesResponse(task_ids=held, raft_id=int(self.address), voters=[1, 2, 3])


@pytest.mark.parametrize(("lease", "refused", "period"), [(20, set(), 2), (100, set(), 5), (20, {"task"}, 0.25)])
@on_virtual_time
async def test_a_lease_is_requested_periodically_on_one_connection_until_released(monkeypatch, lease, refused, period):
    managers = Managers(monkeypatch)
    managers.refused = refused
    await managers.wait(1)
    managers.leases.hold("task", lease)
    await managers.wait(2.5 * period)
    managers.leases.release("task")
    await managers.wait(200)
    await cancel(managers.running)
    assert managers.renewals == [(1 + number * period, "2") for number in range(3)]
    assert (managers.extensions, managers.channels) == ([], set())


@pytest.mark.parametrize(("lease", "limit"), [(20, 4), (100, 5)])
@on_virtual_time
async def test_managers_that_do_not_answer_are_tried_in_turn(monkeypatch, lease, limit):
    managers = Managers(monkeypatch)
    managers.addresses, managers.renewal_time = [], 1000
    managers.leases.hold("task", lease)
    await managers.wait(0.9)
    managers.addresses = ["1", "2"]
    await managers.wait(2 * limit)
    await cancel(managers.running)
    assert managers.renewals == [(1, "2"), (1 + limit, "1")]
    assert (managers.running.cancelled(), managers.channels) == (True, set())


@on_virtual_time
async def test_a_slow_request_goes_on_beside_the_next_and_its_connection_is_kept(monkeypatch):
    managers = Managers(monkeypatch)
    managers.renewal_time, managers.dead = 7, {"3"}
    await asyncio.wait_for(managers.leases.acquire("task", 20), 7.5)
    assert managers.deadlines == {"task": 20}
    [kept] = managers.channels
    await managers.wait(2.5)
    assert managers.renewals == [(0, "2"), (4, "3"), (7, "2")]
    assert (kept.address, kept in managers.channels) == ("2", True)


@pytest.mark.parametrize(("round_trip", "renewal_time"), [(0, 0), (1.5, 1.5), (1.5, 0)])
@on_virtual_time
async def test_renewals_keep_their_period_whatever_the_session_has_measured(monkeypatch, round_trip, renewal_time):
    managers = Managers(monkeypatch, round_trip)
    managers.renewal_time = renewal_time
    managers.leases.hold("task", 20)
    await managers.wait(5)
    assert [at for at, _ in managers.renewals] == [0, 2, 4]


@pytest.mark.parametrize(("round_trip", "is_kept"), [(2, True), (0, False)])
@on_virtual_time
async def test_only_a_far_node_waits_for_a_majority_on_slow_connections(monkeypatch, round_trip, is_kept):
    managers = Managers(monkeypatch, round_trip)
    await managers.leases.acquire("task", 20)
    managers.renewal_time, managers.extension_times = 1000, dict.fromkeys("123", 8)
    for _ in range(60 if is_kept else 0):
        await managers.wait(1)
        assert not managers.leases.has_run_out("task")
    await managers.wait(21)
    assert managers.leases.has_run_out("task") != is_kept


@on_virtual_time
async def test_a_late_renewal_does_not_shorten_an_extended_lease(monkeypatch):
    managers = Managers(monkeypatch)
    await managers.leases.acquire("task", 20)
    managers.renewal_time, managers.extension_times = 7, dict.fromkeys("123", 0)
    await managers.wait(9.5)
    assert managers.deadlines == {"task": 26}


@pytest.mark.parametrize("is_released", [False, True])
@on_virtual_time
async def test_a_grant_is_ignored_once_it_has_expired_or_its_task_has_ended(monkeypatch, is_released):
    managers = Managers(monkeypatch)
    managers.renewal_time = 2
    acquiring = asyncio.create_task(managers.leases.acquire("task", 20))
    await managers.wait(1)
    if is_released:
        managers.leases.release("task")
    else:
        asyncio.get_running_loop().jump(19)
    await managers.wait(1.5)
    assert (acquiring.done(), managers.deadlines) == (False, {})


@on_virtual_time
async def test_a_task_does_not_start_without_its_watchdog(monkeypatch):
    async def fail(container_id, until):
        raise ContainerError("no watchdog")

    managers = Managers(monkeypatch)
    managers.lease = fail
    with pytest.raises(ContainerError, match="no watchdog"):
        await asyncio.wait_for(managers.leases.acquire("task", 20), 1)


async def without_leader(patch, lease):
    """Grant a lease at time 0, and renew it no more."""
    managers = Managers(patch)
    await asyncio.wait_for(managers.leases.acquire("task", lease), 1)
    managers.renewal_time = 1000
    return managers


@pytest.mark.parametrize(("lease", "times"), [(20, [6, 13]), (100, [25, 40, 55, 70, 85])])
@on_virtual_time
async def test_extensions_are_requested_from_a_fifth_of_the_lease_until_its_end(monkeypatch, lease, times):
    managers = await without_leader(monkeypatch, lease)
    await managers.wait(lease)
    assert managers.leases.has_run_out("task")
    await managers.wait(20)
    assert managers.extensions == [(time, address) for time in times for address in "123"]


@pytest.mark.parametrize(("is_released", "deadline"), [(False, 26), (True, 20)])
@on_virtual_time
async def test_an_extension_counts_from_its_request_and_waits_for_no_minority(monkeypatch, is_released, deadline):
    managers = await without_leader(monkeypatch, 20)
    managers.extension_times |= {"1": 1, "2": 2}
    await managers.wait(7)
    if is_released:
        managers.leases.release("task")
    await managers.wait(1.5)
    assert (managers.deadlines, len(managers.channels)) == ({"task": deadline}, len(managers.renewals) - 1)


@on_virtual_time
async def test_each_lease_needs_its_own_majority(monkeypatch):
    managers = await without_leader(monkeypatch, 20)
    managers.leases.hold("refused", 20)
    managers.deadlines["refused"], managers.refused = 20, {"refused"}
    managers.extension_times = dict.fromkeys("123", 0)
    await managers.wait(7)
    assert managers.deadlines == {"task": 26, "refused": 20}
