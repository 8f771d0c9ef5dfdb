"""Which services keep their writes to shipped files, and the changes that are refused for them."""

from contextlib import nullcontext
from unittest.mock import Mock

import pytest

from flota.admin.upgrade.user_steps import user_steps
from flota.manager.findings.data import restored_files
from flota.manager.operations.admission.image_volumes import FilesAtRisk
from flota.manager.operations.services import services
from flota.manager.orchestrator.model.tasks import leave_image_volumes_out, make_command
from flota.manager.orchestrator.rollout.release_volumes import release_volumes
from flota.manager.problems.rules.services import _volume_renewal
from flota.manager.problems.rules.volumes import unprotected_implicit_volumes
from flota.specs.services.task_templates import example_task
from flota.specs.syntax.mounts import parse_mount
from flota.specs.volumes import kept_paths
from flota.specs.volumes.shipped_files import disposable_writes, keeps_shipped_files
from flota.specs.volumes.swaps import swapped_volumes
from flota.v1.objects_pb2 import Node, Service, Task
from flota.v1.types_pb2 import KeptPath
from tests.unit.manager.control.users import copy, spec

SHIPPED = "type: TYPE_IMAGE source: 'files:1' target: '/app' image_writable: true"
READ_ONLY = "type: TYPE_IMAGE source: 'files:1' target: '/app'"
TWO, CACHE = "replicated { replicas: 2 }", "lost_after { duration { seconds: 15 } }"
START_FIRST = "update { order: ORDER_START_FIRST }"
CANARY = "routes { host: 'example.com' port: 80 } canary { steps { percent: 50 duration { seconds: 60 } } }"


def text(mount=SHIPPED, rest=""):
    return f"task {{ container {{ image: 'web:1' mounts {{ {mount} }} }} }} {rest}"


@pytest.mark.parametrize(
    "rest", ["", TWO, START_FIRST, CANARY, "autoscale { max_replicas: 2 }", "global {}", "replicated_job {}"]
)
def test_only_a_task_that_runs_alone_gets_a_volume(rest):
    assert keeps_shipped_files(spec("web", text(rest=rest))) == (not rest)


@pytest.mark.parametrize("is_written", [True, False])
@pytest.mark.parametrize(
    ("wanted", "refusal"),
    [
        (text(SHIPPED.replace("files:1", "files:2")), ""),
        (text(rest=START_FIRST), ""),
        (text(rest=TWO), "shipped files at /app, which a second replica would lack.*a single file"),
        (text(SHIPPED.replace("files:1", "files:2"), CANARY), "a canary would lack.*lost_after"),
        (text(SHIPPED.replace("files:1", "files:2"), f"{CANARY} {CACHE}"), ""),
        (text(rest=f"{TWO} {CACHE}"), ""),
        (text(READ_ONLY, TWO), ""),
        (text("type: TYPE_VOLUME source: 'new' target: '/app'"), ""),
        (
            text("type: TYPE_BIND source: '/srv' target: '/app'"),
            "the mount of /srv would hide.*disposable, first add `:ro`",
        ),
    ],
)
async def test_a_change_that_would_start_without_the_writes_is_refused(swarm, is_written, wanted, refusal):
    await swarm.do("", services.create_service, spec("web", text()))
    task = copy(swarm.store.tasks.get((await swarm.cluster.add_task("web", 1, "m1")).id))
    task.spec.CopyFrom(swarm.cluster.service("web").spec.task)
    task.status.container.kept_volumes["/app"] = "volume:web.app-0123456789ab"
    task.status.container.held_volumes.extend(["/app"] * is_written)
    await swarm.cluster.put(task)
    with pytest.raises(FilesAtRisk, match=refusal) if refusal and is_written else nullcontext():
        await swarm.do("", services.update_service, "web", spec("web", wanted))


@pytest.mark.parametrize(
    ("other", "is_offered"),
    [
        ("source=data", True),
        ("type=bind,source=/srv/conf,ro", True),
        ("source=data,copies=2", False),
        ("type=bind,source=/srv/db", False),
        ("source=data,volume-opt=o=bind,volume-opt=device=/srv/db", False),
        ("source=data,volume-opt=type=nfs,volume-opt=device=:/db,volume-opt=o=addr=nfs.test", False),
    ],
)
def test_a_cache_is_offered_only_if_it_risks_no_other_data(other, is_offered):
    service = Service(id="s", spec=spec("web", text(rest="replicated { replicas: 1 }")))
    service.spec.task.container.mounts.append(parse_mount(f"{other},target=/db"))
    service.implicit_volumes.update({"/app": "web.app-0123456789ab", "/cache": "web.cache-0123456789ab"})
    assert ("lost_after" in disposable_writes(service.spec)) == is_offered
    problems = list(unprotected_implicit_volumes.check(Mock(**{"store.tasks.by.return_value": []}), service))
    assert len(problems) == 2 * ("copies" not in other)
    for problem in problems:
        assert ("--lost-after" in problem.fix) == is_offered
        assert ("a single file" in problem.fix) == ("/app" in problem.fix)


@pytest.mark.parametrize(
    ("before", "is_named"), [(SHIPPED, False), ("type: TYPE_VOLUME source: 'a' target: '/app'", True)]
)
def test_a_volume_that_receives_the_written_files_swaps_nothing(before, is_named):
    service = Service(spec=spec("web", text(before)), implicit_volumes={} if is_named else {"/app": "web.app-0"})
    after = spec("web", text("type: TYPE_VOLUME source: 'new' target: '/app'"))
    old, new = example_task(service, 1), example_task(service, 1, spec=after)
    assert any(swapped_volumes(old, Node(), new, Node())) == is_named


@pytest.mark.parametrize("written", [[], ["/app"]])
def test_a_command_keeps_its_own_copy_and_has_its_writes_saved(written):
    service = Service(spec=spec("web", text()))
    leave_image_volumes_out(task := Task(spec=service.spec.task), service, written)
    assert (task.spec, dict(task.left_out_volumes)) == (service.spec.task, {0: ""})


@pytest.mark.parametrize(
    ("wanted", "has_copy_saved", "disposable"),
    [
        (text(), True, []),
        (text(rest=TWO), True, None),
        (text(rest="replicated_job {}"), True, None),
        (text(READ_ONLY), False, []),
        (text("type: TYPE_VOLUME target: '/data'"), False, ["/data"]),
        (text("type: TYPE_VOLUME source: 'a' target: '/data' volume_on_loss: ON_LOSS_EMPTY"), False, ["/data"]),
    ],
)
def test_a_commands_files_are_saved_only_where_those_of_the_tasks_are_kept(wanted, has_copy_saved, disposable):
    service = Service(spec=spec("web", wanted))
    make_command(task := Task(spec=service.spec.task), ["migrate"])
    leave_image_volumes_out(task, service, [])
    found = task.left_image_volumes.disposable if task.HasField("left_image_volumes") else None
    assert (bool(task.left_out_volumes), found) == (has_copy_saved, disposable)


@pytest.mark.parametrize(
    ("wanted", "went_back", "is_named"),
    [(text(), True, False), (text(), False, True), (text(rest=TWO), True, True), (text(READ_ONLY), False, False)],
)
def test_a_given_up_volume_is_named_if_it_does_not_return(wanted, went_back, is_named):
    service = Service(spec=spec("web", wanted), went_back=went_back, given_up_volumes={"/app": "former"})
    tables = Mock(**{"nodes.by.return_value": [Node()], "tasks.by.return_value": []})
    assert any("stay in volume former" in one for one in restored_files(tables, service, service)) == is_named


async def with_report(swarm, **fields):
    """Create the service, and return it with a task that has reported such a record."""
    await swarm.do("", services.create_service, spec("web", text()))
    task, service = (
        copy(swarm.store.tasks.get((await swarm.cluster.add_task("web", 1, "m1")).id)),
        copy(swarm.cluster.service("web")),
    )
    task.spec.CopyFrom(service.spec.task)
    task.service_annotations.name = "web"
    kept = KeptPath(
        path="/app",
        volume="web.app-0123456789ab",
        **{"kind": "KIND_SHIPPED_FOLDER", "state": "STATE_WRITTEN", **fields},
    )
    kept_paths.report(task.status.container, {"/app": kept}, "sha256:1")
    service.implicit_volumes["/app"] = kept.volume
    await swarm.cluster.put(task)
    await swarm.cluster.put(service)
    return swarm.cluster.service("web"), task


def with_mount(mount, rest=""):
    return text(f"{SHIPPED} }} mounts {{ {mount}", rest)


TMPFS = "type: TYPE_TMPFS target: '/app/cache'"


@pytest.mark.parametrize(
    ("fields", "wanted", "refusal"),
    [
        ({"state": "STATE_EMPTIED"}, text(rest=TWO), ""),
        ({"written_folders": ["/app/cache"]}, text(rest=TWO), r"\[NAME:/app/cache\].*tmpfs: \[/app/cache\]"),
        ({"written_folders": ["/app/a, b"]}, text(rest=TWO), r"\[NAME:PATH\]"),
        ({"written_folders": ["/app/cache"]}, with_mount(TMPFS, TWO), ""),
        ({"written_folders": ["/app/cache", "/app/up"]}, with_mount(TMPFS, TWO), r"\(in /app/up\)"),
        ({"written_folders": ["/app/cache"], "has_other_writes": True}, with_mount(TMPFS, TWO), "beside its code"),
        (
            {"written_folders": ["/app/up"]},
            with_mount("type: TYPE_VOLUME source: 'up' target: '/app/up'", TWO),
            "before you scale",
        ),
    ],
)
async def test_a_second_replica_needs_a_mount_for_each_written_folder(swarm, fields, wanted, refusal):
    await with_report(swarm, **fields)
    with pytest.raises(FilesAtRisk, match=refusal) if refusal else nullcontext():
        await swarm.do("", services.update_service, "web", spec("web", wanted))


@pytest.mark.parametrize(
    ("wanted", "named"),
    [
        (text(SHIPPED.replace("files:1", "files:2")), "/app/cache, /app/up"),
        (with_mount(TMPFS).replace("files:1", "files:2"), "to /app/up"),
        (text().replace("web:1'", "web:1' env: 'V=2'"), ""),
    ],
)
async def test_a_new_version_and_a_crash_loop_name_the_written_folders_in_one_line(swarm, wanted, named):
    before, task = await with_report(swarm, written_folders=["/app/cache", "/app/up"])
    (after := copy(before)).spec.task.container.CopyFrom(spec("web", wanted).task.container)
    assert [named in one for one in restored_files(swarm.store, before, after)] == [True] * bool(named)
    assert "/app/cache, /app/up" in _volume_renewal(before, task)
    [advice] = unprotected_implicit_volumes.check(Mock(store=swarm.store), before)
    assert "/app/cache, /app/up" in str(advice.fix)


@pytest.mark.parametrize(
    ("kind", "change", "words"),
    [
        ("KIND_SHIPPED_FOLDER", "env: 'V=2'", "has changed /app/config.js, which the changed variables do not restore"),
        ("KIND_SHIPPED_FOLDER", "secrets { secret_id: 'new' }", "may be restored"),
        ("KIND_IMAGE_FILES", "env: 'V=2'", "may be restored"),
    ],
)
async def test_a_changed_variable_names_the_edited_files(swarm, kind, change, words):
    before, task = await with_report(swarm, kind=kind, edited_files=["/app/config.js"])
    (after := copy(before)).spec.task.container.CopyFrom(
        spec("web", text().replace("web:1'", f"web:1' {change}")).task.container
    )
    assert [words in one for one in restored_files(swarm.store, before, after)] == [True]
    assert ["web has changed its shipped files at /app" in step for step in user_steps([task])] == [True]
    task.status.container.Clear()
    assert not list(user_steps([task]))


async def test_a_node_that_has_gone_back_to_0_12_0_is_believed(swarm):
    _, task = await with_report(swarm, state="STATE_UNWRITTEN")
    task.status.container.held_volumes.append("/app")
    assert kept_paths.reported(task.status.container)["/app"].state == KeptPath.STATE_WRITTEN


@pytest.mark.parametrize(
    ("mount", "is_hidden"),
    [("type: TYPE_VOLUME source: 'up'", False), ("type: TYPE_TMPFS", False), ("type: TYPE_BIND source: '/srv'", True)],
)
async def test_a_mount_that_receives_no_files_says_what_it_hides(swarm, mount, is_hidden):
    before, _ = await with_report(swarm, written_folders=["/app/up"])
    (after := copy(before)).spec.task.container.CopyFrom(
        spec("web", with_mount(f"{mount} target: '/app/up'")).task.container
    )
    assert ["hides the files" in one for one in restored_files(swarm.store, before, after)] == [True] * is_hidden


@pytest.mark.parametrize("folders", [[], ["/app/up"]])
async def test_a_release_command_leaves_a_volume_empty_that_receives_a_folder(swarm, folders):
    before, _ = await with_report(swarm, written_folders=folders)
    (after := copy(before)).spec.task.container.CopyFrom(
        spec("web", with_mount("type: TYPE_VOLUME source: 'up' target: '/app/up'")).task.container
    )
    after.release_without_volumes.SetInParent()
    after.spec.release.command.append("migrate")
    assert [one.source for one in release_volumes(after, example_task(after, 1), swarm.store)] == ["up"] * (not folders)
