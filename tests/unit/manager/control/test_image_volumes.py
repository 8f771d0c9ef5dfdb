"""The updates that are refused while a single replica has files in its image's VOLUME."""

from contextlib import nullcontext

import pytest

from flota.manager.controllers.stacks.planning import make_plan
from flota.manager.findings import interruptions
from flota.manager.operations.admission.admission import Stage, admit_in_steps
from flota.manager.operations.admission.change import Change
from flota.manager.operations.admission.image_volumes import FilesAtRisk
from flota.manager.operations.admission.proposal import Intent, Origin, Proposal, ShownInPlan
from flota.manager.operations.services import services
from flota.stacks.model import StackState
from flota.stacks.plan import DeployPlan
from flota.stacks.translation.names import IMAGE
from flota.v1.objects_pb2 import Service
from flota.v1.releases_pb2 import SOURCE_FAULT_FILES_AT_RISK
from flota.v1.stack_pb2 import DeployInput
from tests.unit.manager.control.users import act_as, copy, spec
from tests.unit.manager.problems.support import found

ONE, TWO = (f"sha256:{digit * 64}" for digit in "12")
NEW_IMAGE = f"db:2@{TWO}"
NAMED = "type: TYPE_VOLUME source: 'rows' target: '/db/data'"
ABOVE = "type: TYPE_VOLUME source: 'all' target: '/db'"
UNNAMED = "type: TYPE_VOLUME target: '/db/data/'"
START_FIRST, TWO_REPLICAS = "update { order: ORDER_START_FIRST }", "replicated { replicas: 2 }"

ROUTE = "routes { host: 'db.example.com' port: 80 }"
CANARY = f"{ROUTE} canary {{ steps {{ percent: 50 duration {{ seconds: 60 }} }} }}"
NEW_SETTING = "task { container { env: 'A=1' } }"


def text(image=f"db:1@{ONE}", mount="", rest="", force=0):
    mounts = f"mounts {{ {mount} }}" if mount else ""
    return f"task {{ force_update: {force} container {{ image: '{image}' {mounts} }} }} {rest}"


async def start(swarm, *, holds_files=True, directory=""):
    task = copy(swarm.store.tasks.get((await swarm.cluster.add_task("db", 1, "m1")).id))
    task.status.container.kept_volumes["/db/data"] = directory or f"{task.id}/volumes/0"
    task.spec.CopyFrom(swarm.cluster.service("db").spec.task)
    task.status.container.held_volumes.extend(["/db/data"] * holds_files)
    await swarm.cluster.put(task)


async def update(swarm, wanted):
    await swarm.do("", services.update_service, "db", spec("db", wanted))


def refused(words):
    return pytest.raises(FilesAtRisk, match=words) if words else nullcontext()


HARMFUL = [
    (text(NEW_IMAGE), "a new image"),
    (text(f"db:1@{TWO}"), "a new image"),
    (text(NEW_IMAGE, rest="lost_after { duration { seconds: 15 } }"), "a new image"),
    (text(NEW_IMAGE, "type: TYPE_VOLUME source: 'rows' target: '/db'"), "a new image"),
    (text(force=1, rest=START_FIRST), "start-first"),
    (text(rest=f"{CANARY} {NEW_SETTING}"), "a canary"),
    (text(rest=TWO_REPLICAS), "a second replica"),
    (text(mount=NAMED, rest=TWO_REPLICAS), "a second replica"),
    (text(mount="type: TYPE_BIND source: '/srv/db' target: '/db/data'"), "/srv/db would hide"),
    (text(mount=ABOVE), "exactly /db/data"),
    (text(mount=NAMED.replace("rows", "used")), "used would hide"),
    (text(mount=f"{NAMED} read_only: true"), "rows would hide"),
]


@pytest.mark.parametrize(("wanted", "why"), HARMFUL)
@pytest.mark.parametrize("holds_files", [True, False])
async def test_a_change_that_loses_files_is_refused_with_both_remedies(swarm, wanted, why, holds_files):
    node = copy(swarm.cluster.node("m1"))
    node.description.volumes.add(name="used", driver="local")
    await swarm.cluster.put(node)
    await swarm.create("", "db", text())
    await start(swarm, holds_files=holds_files)
    if holds_files:
        with pytest.raises(FilesAtRisk, match=f"VOLUME /db/data, .*{why}.* named volume.* unnamed volume or a tmpfs"):
            await update(swarm, wanted)
    else:
        await update(swarm, wanted)


@pytest.mark.parametrize(
    "wanted",
    [
        text(),
        text(force=1),
        text(f"db:latest@{ONE}"),
        text("db:1", force=1),
        text(rest=START_FIRST),
        text(force=1, rest=CANARY),
        text(mount=f"{ABOVE} }} mounts {{ {NAMED}"),
        text(mount=ABOVE.replace("/db", "/d")),
        text(mount=UNNAMED, rest=f"{CANARY} {NEW_SETTING}"),
        text(rest="replicated { replicas: 0 }"),
        text(NEW_IMAGE, NAMED, START_FIRST),
        text(NEW_IMAGE, UNNAMED, f"{START_FIRST} {TWO_REPLICAS}"),
        text(NEW_IMAGE, "type: TYPE_TMPFS target: '/db'"),
    ],
)
async def test_a_change_that_keeps_the_files_or_declares_them_disposable_is_accepted(swarm, wanted):
    await swarm.create("", "db", text())
    await start(swarm)
    await update(swarm, wanted)


async def test_a_rollback_to_another_image_is_accepted(swarm):
    await swarm.create("", "db", text())
    await update(swarm, text(NEW_IMAGE))
    await start(swarm)
    await swarm.do("", services.roll_back_service, "db")
    assert swarm.cluster.service("db").went_back
    await update(swarm, text(force=1))
    assert not swarm.cluster.service("db").went_back


async def test_a_followed_image_that_is_refused_is_a_warning_with_the_remedies(swarm):
    await swarm.create("", "db", text(rest="follow_image {}"))
    await start(swarm)
    codes = "image-volume-unmounted", "source-unreadable"
    [advice] = await found(swarm.store, 1e10, *codes)
    service = copy(swarm.cluster.service("db"))
    service.followed_image.error, service.followed_image.fault = "refused", SOURCE_FAULT_FILES_AT_RISK
    await swarm.cluster.put(service)
    [warning] = await found(swarm.store, 1e10, *codes)
    assert "does not get the new image" in warning.text
    assert (warning.code, warning.fix) == (advice.code, advice.fix)
    assert warning.severity != advice.severity


@pytest.mark.parametrize(
    ("wanted", "words"),
    [
        (text(), "VOLUME /db/data, which are in volume rows: .*name: rows.* unnamed volume or a tmpfs"),
        (text(mount=UNNAMED), ""),
        (text(mount="type: TYPE_TMPFS target: '/db/data'"), ""),
        (text(NEW_IMAGE, NAMED), ""),
        (text(mount=NAMED, rest="replicated { replicas: 0 }"), ""),
    ],
)
async def test_a_volume_that_has_received_the_files_stays_mounted(swarm, wanted, words):
    await swarm.create("", "db", text(mount=NAMED))
    await start(swarm, directory="volume:rows")
    with refused(words):
        await update(swarm, wanted)


async def test_a_rollback_may_remove_the_mount_that_has_received_the_files(swarm):
    await swarm.create("", "db", text())
    await update(swarm, text(mount=NAMED))
    await start(swarm, directory="volume:rows")
    await swarm.do("", services.roll_back_service, "db")
    await update(swarm, text(rest="replicated { replicas: 0 }"))
    assert not swarm.cluster.service("db").spec.task.container.mounts


@pytest.mark.parametrize("stack", ["", "shop"])
async def test_the_advice_for_a_service_of_a_stack_is_a_line_of_its_file(swarm, stack):
    await swarm.create("", "db", text(), stack)
    await start(swarm)
    [advice] = await found(swarm.store, 1e10, "image-volume-unmounted")
    assert ("volumes: [NAME:/db/data]" in advice.fix, "--mount-add" in advice.fix) == (bool(stack), not stack)


@pytest.mark.parametrize("holds_files", [True, False])
async def test_start_first_is_not_advised_where_it_is_refused(swarm, holds_files):
    service = await swarm.create("", "db", text(rest=ROUTE))
    await start(swarm, holds_files=holds_files)
    [finding] = interruptions.of_move(swarm.store, service)
    assert ("start-first" in finding.remedy) != holds_files


async def test_a_service_that_has_had_a_mount_above_its_files_is_updated(swarm):
    await swarm.create("", "db", text(mount=ABOVE))
    await start(swarm)
    await update(swarm, text(mount=ABOVE, force=1))


@pytest.mark.parametrize(
    ("prune", "state", "words"),
    [
        (True, {}, "VOLUME /db/data, which --prune would delete.*flota service rm db.* named volume.* unnamed volume"),
        (True, {"holds_files": False}, ""),
        (True, {"directory": "volume:rows"}, ""),
        (False, {}, ""),
    ],
)
async def test_a_deploy_does_not_prune_the_files(swarm, prune, state, words):
    await swarm.create("", "db", text(rest=f"annotations {{ labels {{ key: '{IMAGE}' value: 'db:1' }} }}"), "shop")
    await start(swarm, **state)
    given = DeployInput(spec={"services": [spec("shop_web", stack="shop")]}, prune=prune, resolve_image="never")
    with swarm.operations.begin(act_as(swarm, "")) as op, refused(words):
        planned = await make_plan(swarm.store, op, "shop", given)
        assert any(step.action == "remove" for step in planned.plan.steps) == prune


@pytest.mark.parametrize("holds_files", [True, False])
@pytest.mark.parametrize(
    ("after", "words"),
    [(None, "flota service rm db"), (Service(spec=spec("db", text(rest=TWO_REPLICAS))), "a second replica")],
)
async def test_drift_is_not_undone_if_that_loses_files(swarm, after, words, holds_files):
    before = await swarm.create("", "db", text())
    await start(swarm, holds_files=holds_files)
    origin, plan = Origin(Intent.GIT_ROLLBACK), (DeployPlan("shop", ()), StackState())
    with (
        swarm.operations.begin(act_as(swarm, "")) as op,
        pytest.raises(ShownInPlan, match=words) if holds_files else nullcontext(),
    ):
        await admit_in_steps(Stage.PLAN, Proposal(await op.trial(), op, origin, [Change(before, after)], plan=plan))
