"""The containers and images that a task and its steps get."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock, call

import pytest

from flota.specs.images.image_ownership import BUILT_FOR
from flota.v1.dispatcher_pb2 import AssignmentChange
from flota.worker.images.config import ImageConfig
from flota.worker.runtime.container import BadContainer, Exit
from flota.worker.runtime.execution.processes import Completed
from flota.worker.tasks.hooks import STEP_SUFFIX, HookFailed, remove_steps, run_commands, run_steps
from flota.worker.tasks.preparing import prepare, prepare_with_steps
from tests.unit.worker.node import Node, virtual
from tests.unit.worker.tasks.support import ID, VOLUME, node_with, task_with
from tests.unit.worker.workers import settle


def store():
    def provide(reference, *_):
        return SimpleNamespace(
            id=reference, layers=(reference,), references=(), config=ImageConfig(labels={BUILT_FOR: "shop"})
        )

    return Mock(provide=AsyncMock(side_effect=provide), refresh=AsyncMock(return_value=""))


@pytest.mark.parametrize("is_standalone", [False, True])
@virtual
async def test_all_images_are_held_and_a_step_inherits_what_it_does_not_set(is_standalone):
    images = store()
    node = node_with(images=images, is_standalone=is_standalone)
    steps = [{"command": ["a"]}, {"command": ["b"], "image": "tool", "dir": "/b", "env": ["B=2"], "privileged": True}]
    spec = {"command": ["main"], "user": "app", "dir": "/app", "env": ["A=1"], "tty": True, "pre_start": steps}
    assigned = task_with(
        spec | {"mounts": [VOLUME, {"type": "TYPE_IMAGE", "source": "files@sha256:" + "1" * 64, "target": "/files"}]}
    )
    _, containers = await prepare_with_steps(assigned, node.parts(), assigned.spec.container.pre_start)
    files = assigned.spec.container.mounts[1].source
    assert images.hold.mock_calls == [call(ID, "busybox"), call(ID, "busybox", files, "tool")]
    assert [refresh.args[0] for refresh in images.refresh.mock_calls] == ([] if is_standalone else ["busybox", "tool"])
    assert [(step.layers, step.mounted) for step in containers] == [
        ((name,), {files: (files,)}) for name in ("busybox", "tool")
    ]
    specs = [step.task.spec.container for step in containers]
    assert [(*own.command, *own.args, own.user, own.dir, *own.env, own.privileged, own.tty) for own in specs] == [
        ("a", "app", "/app", "A=1", False, False),
        ("b", "", "/b", "A=1", "B=2", True, False),
    ]


@virtual
async def test_an_image_of_another_stack_is_refused():
    parts = node_with(images=store()).parts()
    await prepare(task_with(image_limits={"busybox": "blog,shop"}), parts)
    with pytest.raises(BadContainer):
        await prepare(task_with(image_limits={"busybox": "blog"}), parts)


@pytest.mark.parametrize(("one_off", "is_attached"), [(None, True), ({}, True), ({"target_id": "other"}, False)])
@virtual
async def test_a_one_off_task_gets_the_spare_disk_space_and_a_debug_task_no_network(one_off, is_attached):
    free = AsyncMock()
    node = node_with(free_spare_space=free)
    await prepare(task_with(one_off=one_off), node.parts())
    assert (bool(node.attached), free.await_count) == (is_attached, one_off is not None)


@virtual
async def test_a_step_shares_the_lease_and_leaves_only_its_output_also_after_a_crash():
    containers, step = AsyncMock(**{"wait.return_value": Exit(0)}), SimpleNamespace(id=ID + STEP_SUFFIX)
    removal = [call.remove(step.id, keep_log=True), call.append_log(step.id, ID), call.remove(step.id)]
    await run_steps(ID, [step], containers)
    assert containers.mock_calls[:3] == [call.create(step), call.share_lease(ID, step.id), call.launch(step.id)]
    assert containers.mock_calls[-3:] == removal
    containers.reset_mock()
    assert await remove_steps({ID: "task", step.id: "step"}, containers) == {ID: "task"}
    assert containers.mock_calls == removal


@virtual
async def test_hooks_share_one_deadline_and_a_failure_quotes_the_last_line():
    node, hooks = Node(), {"post_start": [{"command": ["a"]}, {"command": ["b"]}]}
    node.take(ID)
    node.run_hook = lambda _, hook, limit: asyncio.sleep(
        3, Completed(int(hook.command == ["b"]), f"first\n{limit:g} s left")
    )
    await settle()
    await run_commands("post_start", task_with(hooks, kind="KIND_RUN"), node, 10)
    with pytest.raises(HookFailed, match=r"hook 2 of post_start failed: exit code 1: 7 s left$"):
        await run_commands("post_start", task_with(hooks), node, 10)
    assert asyncio.all_tasks() == {asyncio.current_task()}


@pytest.mark.parametrize(
    ("driver", "uid", "error"), [("jinja", "", "template driver"), ("", "٣", "uid"), ("", "root", "uid")]
)
@virtual
async def test_a_config_with_an_unknown_template_driver_or_owner_is_refused(driver, uid, error):
    parts = Node().parts()
    parts.payloads.apply([AssignmentChange(config={"id": "c", "spec": {"template_driver": driver}})], True)
    with pytest.raises(BadContainer, match=f"invalid {error}"):
        await prepare(task_with({"configs": [{"config_id": "c", "file": {"uid": uid}}]}), parts)
