"""The updates that are refused while a single replica has files in its image's VOLUME."""

import json
from contextlib import nullcontext

import pytest

from flota.manager.control.services import findings_of, update_as_requested
from flota.manager.controllers.stacks.planning import make_plan
from flota.manager.findings import interruptions
from flota.manager.operations.admission.admission import Stage, admit_in_steps
from flota.manager.operations.admission.change import Change
from flota.manager.operations.admission.image_volumes import FilesAtRisk, keep_digest
from flota.manager.operations.admission.proposal import Intent, Origin, Proposal, ShownInPlan
from flota.manager.operations.services import services
from flota.rpc.errors import FailedPrecondition
from flota.specs.volumes.image_volumes import WEB_ROOT
from flota.stacks.model import StackState
from flota.stacks.plan import DeployPlan
from flota.stacks.translation.names import IMAGE
from flota.v1.control_pb2 import UpdateServiceRequest
from flota.v1.objects_pb2 import Service
from flota.v1.releases_pb2 import SOURCE_FAULT_FILES_AT_RISK
from flota.v1.stack_pb2 import DeployInput
from tests.unit.manager.control.users import act_as, copy, spec
from tests.unit.manager.problems.support import found

ONE, TWO = (f"sha256:{digit * 64}" for digit in "12")
IMPLICIT = "volume:db.data-0123456789ab"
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


async def start(swarm, *, holds_files=True, directory="", path="/db/data", seeded=False, **status):
    task = copy(swarm.store.tasks.get((await swarm.cluster.add_task("db", 1, "m1")).id))
    task.status.container.kept_volumes[path] = directory or f"{task.id}/volumes/0"
    task.spec.CopyFrom(swarm.cluster.service("db").spec.task)
    task.status.container.held_volumes.extend([path] * holds_files)
    task.status.container.seeded_volumes.extend([path] * seeded)
    task.status.container.MergeFrom(type(task.status.container)(**status))
    await swarm.cluster.put(task)


async def update(swarm, wanted):
    await swarm.do("", services.update_service, "db", spec("db", wanted))


def refused(words):
    return pytest.raises(FilesAtRisk, match=words) if words else nullcontext()


HARMFUL = [
    (text(NEW_IMAGE, "type: TYPE_VOLUME source: 'rows' target: '/db'"), "exactly /db/data"),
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
        text(NEW_IMAGE),
        text(force=1, rest=START_FIRST),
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


async def test_a_followed_image_that_is_refused_is_a_problem_with_the_refusal(swarm):
    await swarm.create("", "db", text(rest="follow_image {}"))
    assert not await found(swarm.store, 1e10, "source-unreadable")
    service = copy(swarm.cluster.service("db"))
    service.followed_image.error, service.followed_image.fault = "has files", SOURCE_FAULT_FILES_AT_RISK
    await swarm.cluster.put(service)
    [problem] = await found(swarm.store, 1e10, "source-unreadable")
    assert "has files" in problem.text


@pytest.mark.parametrize(
    ("state", "words"), [({}, "old code.* unnamed volume"), ({"seeded": True}, ""), ({"holds_files": False}, "")]
)
async def test_only_unpacked_code_refuses_a_new_image_and_keeps_a_moved_tag_back(swarm, state, words):
    stored = await swarm.create("", "db", text())
    await start(swarm, path=WEB_ROOT, directory=IMPLICIT, **state)
    moved, other = spec("db", text(f"db:1@{TWO}")), spec("db", text(NEW_IMAGE))
    assert (bool(keep_digest(swarm.store, stored, moved)), keep_digest(swarm.store, stored, other)) == (bool(words), [])
    assert moved.task.container.image == f"db:1@{ONE if words else TWO}"
    with refused(words):
        await update(swarm, text(NEW_IMAGE))


async def request(swarm, **fields):
    """Return the findings of a request to update the service."""
    before = swarm.cluster.service("db")
    asked = UpdateServiceRequest(service_id="db", version=before.meta.version, **fields)
    after = await swarm.do("", update_as_requested, asked)
    with swarm.operations.begin(act_as(swarm, "")) as op:
        return "\n".join(await findings_of(swarm.store.trial(), op, Change(before, after), asked))


@pytest.mark.parametrize("holds_files", [True, False])
async def test_both_kinds_of_deploy_keep_a_moved_tag_back_and_an_edit_is_refused(swarm, holds_files):
    label = f"annotations {{ labels {{ key: '{IMAGE}' value: 'db:1' }} }}"
    await swarm.create("", "db", text(rest=label), "shop")
    await start(swarm, path=WEB_ROOT, directory=IMPLICIT, holds_files=holds_files)
    moved, image = spec("db", text(f"db:1@{TWO}", rest=label), "shop"), f"db:1@{ONE if holds_files else TWO}"
    with swarm.operations.begin(act_as(swarm, "")) as op:
        planned = await make_plan(
            swarm.store, op, "shop", DeployInput(spec={"services": [moved]}, resolve_image="never")
        )
    assert planned.stack.services[0].task.container.image == image
    assert ("its tag has moved" in str(planned.warnings)) == holds_files
    docker = json.dumps({"shared": [], "deployed_at": 1}).encode()
    if holds_files:
        with refused("old code"):
            await request(swarm, spec=moved)
        with refused("old code"):
            await request(swarm, spec=spec("db", text(NEW_IMAGE, rest=label), "shop"), as_given=docker)
    assert ("its tag has moved" in await request(swarm, spec=moved, as_given=docker)) == holds_files
    assert swarm.cluster.service("db").spec.task.container.image == image


async def record(swarm):
    service = copy(swarm.cluster.service("db"))
    service.implicit_volumes["/db/data"] = IMPLICIT.removeprefix("volume:")
    await swarm.cluster.put(service)


@pytest.mark.parametrize("edited", [[], ["/db/data"]])
async def test_only_an_edited_file_may_be_restored(swarm, edited):
    await swarm.create("", "db", text())
    await start(swarm, directory=IMPLICIT, seeded=True, edited_volumes=edited)
    await record(swarm)
    assert ("may be restored" in await request(swarm, spec=spec("db", text(NEW_IMAGE)))) == bool(edited)


@pytest.mark.parametrize("replaced", [{}, {"/db/data": "aside"}])
async def test_a_rollback_by_hand_names_the_files_that_the_update_has_replaced(swarm, replaced):
    await swarm.create("", "db", text())
    await update(swarm, text(rest=NEW_SETTING))
    await start(swarm, directory=IMPLICIT, replaced_files=replaced)
    assert ("in volume aside" in await request(swarm, rollback="ROLLBACK_PREVIOUS")) == bool(replaced)


@pytest.mark.parametrize(("directory", "words"), [(IMPLICIT, ""), ("", "a second replica")])
async def test_a_cache_gets_a_second_replica_if_its_files_stay_in_a_volume(swarm, directory, words):
    await swarm.create("", "db", text())
    await start(swarm, directory=directory)
    with refused(words):
        await update(swarm, text(rest=f"{TWO_REPLICAS} lost_after {{ duration {{ seconds: 15 }} }}"))


@pytest.mark.parametrize(
    ("directory", "force", "words"), [(IMPLICIT, 1, ""), ("", 1, "delete"), (IMPLICIT, 0, "needs")]
)
async def test_a_renewal_replaces_the_task_and_deletes_nothing(swarm, directory, force, words):
    await swarm.create("", "db", text())
    await start(swarm, directory=directory)
    wanted = spec("db", text(force=force, rest="replicated { replicas: 0 }"))
    with pytest.raises(FailedPrecondition, match=words) if words else nullcontext():
        await swarm.do("", services.update_service, "db", wanted, None, Origin(renews_volumes=True))
    assert swarm.cluster.service("db").volume_renewals == (not words)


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


@pytest.mark.parametrize("holds_files", [True, False])
async def test_start_first_is_not_advised_where_it_has_no_effect(swarm, holds_files):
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
