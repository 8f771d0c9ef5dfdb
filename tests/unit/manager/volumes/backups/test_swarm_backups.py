"""Backups of the swarm's state and of its local images, with the simulations' restic."""

import asyncio
import os
from random import Random
from types import SimpleNamespace

import pytest

from flota.base import linux_calls
from flota.integrations.restic import program
from flota.integrations.restic.repository import Repository
from flota.integrations.restic.snapshots import choose
from flota.manager.operations.swarm.backup_targets import repository_of
from flota.manager.volumes.backups import images
from flota.manager.volumes.backups.jobs import BackupJobs, Cause
from flota.manager.volumes.backups.series import on_request
from flota.rpc.errors import Unavailable
from flota.specs.volumes.backup_states import without_former
from flota.v1.backups_pb2 import BackupStatus, BackupTarget
from flota.v1.control_pb2 import CreateBackupMessage
from flota.v1.local_pb2 import SaveImageMessage, SaveImageRequest
from flota.v1.objects_pb2 import Secret
from tests.simulation.scenes import on_virtual_time
from tests.simulation.volumes.restic import Restic
from tests.unit.manager.volumes.objects import (
    CLOCK,
    DOWN,
    NO_DB,
    NOW,
    Without,
    cases,
    changed,
    cluster,
    node,
    put,
    says,
    service,
    store_with,
)

PLAN = {"schedule": "@daily", "keep_last": 1}
NAS = BackupTarget(id="nas", name="nas", url="/nas", password_secret="key", swarm=PLAN, swarm_by_default=True)


class Leader:
    """It also answers for the nodes. b and c have the image `built` of the service."""

    def __init__(self, *objects):
        secret = Secret(id="key", spec={"annotations": {"name": "key"}, "data": b"x"})
        self.store = store_with(NAS, secret, service(spec__task__container__image="db:1"), *objects)
        self.jobs = BackupJobs(
            self.store, CLOCK, self, "a", self._state, images.ImageBackups(self.store, self, lambda: self)
        )
        self.built, self.failing = "sha256:1", ""

    async def _state(self):
        yield CreateBackupMessage(data=b"state")

    def has_reported(self, node_id):
        return node_id != "slow"

    def called(self, tag):
        return {self.built} - {""}

    def find(self, reference, asking):
        return SimpleNamespace(id=self.built, holders=[SimpleNamespace(node_id=name) for name in "bc"])

    async def call(self, node_id, method, requests):
        if node_id in self.failing:
            raise Unavailable(f"{node_id} fails")
        yield SaveImageMessage(
            data=SaveImageRequest.FromString(await anext(requests)).references[0].encode()
        ).SerializeToString()

    async def back_up(self, cause=Cause.SCHEDULE):
        await asyncio.sleep(1)
        return await self.jobs.back_up(on_request(self.store, "nas", "", ""), cause)


@pytest.fixture
def restic(monkeypatch):
    async def save_stream(repository, chunks, snapshot):
        with os.fdopen(linux_calls.memfd_create("image"), "wb") as file:
            file.writelines([chunk async for chunk in chunks])
            file.seek(0)
            await repository.save(file.fileno(), snapshot, "")

    restic = Restic(SimpleNamespace(rng=Random(0), clock=CLOCK))
    monkeypatch.setattr(program, "run", restic.run)
    # This restic reads files, but no pipes.
    monkeypatch.setattr(images, "save_stream", save_stream)
    with restic.without_delays():
        yield restic


def contents(snapshots):
    return [snapshot.files["stdin"].decode() for snapshot in snapshots]


@on_virtual_time
async def test_an_image_is_saved_once_and_kept_while_a_backup_lists_it(restic):
    leader = Leader()
    for built, failing, kept in (
        ("sha256:1", "b", "sha256:1"),
        ("sha256:1", "bc", "sha256:1"),
        ("", "", "sha256:1"),
        ("sha256:2", "", "sha256:2"),
    ):
        leader.built, leader.failing = built, failing
        made = await leader.back_up()
        assert (made.error, made.warning, contents(restic.kept["images"])) == ("", "", [kept])
        assert [image.snapshot_id for image in made.snapshot.images] == [restic.kept["images"][0].id[:8]]
    leader.built, leader.failing = "sha256:3", "bc"
    assert "it lacks the image" in (await leader.back_up()).error
    assert (contents(restic.kept["images"]), contents(restic.kept["swarm"])) == (["sha256:2"], ["state"])
    assert [status.state_digest for status in leader.store.backup_statuses] == [""]


@cases(reported=((1, ""), node("slow", state=DOWN)), slow=((31, "may lack images of slow,"), node("slow")))
@on_virtual_time
async def test_a_backup_waits_for_the_image_lists_of_ready_nodes(restic, expected, given):
    assert says((await Leader(*given).back_up()).warning, expected[1])
    assert round(CLOCK.now() - NOW) == expected[0]


@pytest.mark.parametrize(("earlier", "generation"), [(5, NOW + 1), (2 * NOW, 2 * NOW + 1)])
@on_virtual_time
async def test_backups_stay_in_order_when_the_clock_is_set_back(restic, earlier, generation):
    statuses = (
        BackupStatus(id="1", last={"generation": earlier}),
        BackupStatus(id="2", volume="data", last={"generation": 3 * NOW}),
    )
    made = (await Leader(*statuses).back_up()).snapshot
    assert (made.generation, made.branch_count, made.node, made.origin, made.size_bytes) == (
        generation,
        1,
        "a",
        "swarm",
        5,
    )


@on_virtual_time
async def test_only_a_user_writes_to_the_target_of_another_swarm_whose_images_stay(restic):
    await Leader().back_up()
    other = Without(cluster()), cluster(id="other")
    await (leader := Leader(*other)).back_up()
    assert changed(leader.store.backup_targets.get("nas"), meta=None) == changed(
        NAS, swarm=None, swarm_by_default=False
    )
    await (leader := Leader(*other)).back_up(Cause.REQUEST)
    assert [status.by_default for status in leader.store.backup_statuses] == [False]
    await Leader().back_up()
    assert [snapshot.host for snapshot in restic.made["swarm"]] == ["swarm", "other", "swarm"]
    assert [snapshot.host for snapshot in restic.kept["images"]] == ["swarm", "other"]


DIGEST = f"sha256:{'1' * 64}"
PINNED = service(spec__task__container__image=f"db@{DIGEST}")


@cases(
    local=(1, DIGEST, PINNED),
    of_registry=(0, "sha256:2", PINNED),
    no_service=(0, DIGEST, NO_DB),
)
@on_virtual_time
async def test_only_the_local_images_of_services_are_saved(restic, expected, given):
    leader = Leader(*given[1:])
    leader.built = given[0]
    made = await leader.back_up()
    assert (len(made.snapshot.images), made.error) == (expected, "")


@cases(on_node=(1, "sha256:1"), on_no_node=(0, ""))
@on_virtual_time
async def test_a_backup_lists_no_image_that_the_target_has_lost(restic, expected, given):
    await (leader := Leader()).back_up()
    restic.kept["images"].clear()
    leader.built = given[0]
    assert len((await leader.back_up()).snapshot.images) == len(restic.kept["images"]) == expected


@on_virtual_time
async def test_an_image_that_no_service_needs_is_dropped(restic):
    await (leader := Leader()).back_up()
    await put(leader.store, service(spec__task__container__image="db:2"))
    leader.built = ""
    assert not (await leader.back_up()).snapshot.images


@on_virtual_time
async def test_the_state_is_saved_even_without_the_image_lists(restic):
    leader = Leader()
    leader.jobs = BackupJobs(
        leader.store, CLOCK, leader, "removed", leader._state, images.ImageBackups(leader.store, leader, lambda: None)
    )
    assert "it lacks the images" in (await asyncio.wait_for(leader.back_up(), 60)).error
    assert contents(restic.kept["swarm"]) == ["state"]


@on_virtual_time
async def test_backups_after_changes_keep_to_the_plans_count_and_displace_no_scheduled_one(restic):
    leader = Leader(NO_DB)
    made = [(await leader.back_up(cause)).snapshot.id for cause in (Cause.SCHEDULE, Cause.CHANGE, Cause.CHANGE)]
    assert [snapshot.id for snapshot in restic.kept["swarm"]] == [made[0], made[2]]


def test_a_manual_backup_of_the_swarm_goes_to_the_named_target():
    assert on_request(Leader().store, "usb", "", "").plan.to == "usb"


@on_virtual_time
async def test_a_recovered_swarm_and_the_former_one_keep_their_own_backups(restic):
    former = Leader()
    await former.back_up()
    await asyncio.sleep(10)
    recovered = Leader()
    recovery = {"began_at": {"seconds": int(CLOCK.now())}, "started": True, "former_origins": ["swarm"]}
    await put(recovered.store, cluster(recovery=recovery))
    made = [(await leader.back_up()).snapshot.id for leader in (recovered, former, former)]
    assert [one.id for one in restic.kept["swarm"]] == [made[0], made[2]]
    listed = await Repository(repository_of(recovered.store, NAS, "")).snapshots()
    assert choose(without_former(listed), "").id == made[0]
    newest = (await recovered.back_up()).snapshot.id
    assert [one.id for one in restic.kept["swarm"]] == [newest]
