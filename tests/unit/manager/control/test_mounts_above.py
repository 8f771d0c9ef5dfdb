"""A new read-only mount above a written implicit volume."""

from contextlib import nullcontext

import pytest

from flota.manager.operations.admission.image_volumes import FilesAtRisk
from flota.manager.operations.services import services
from tests.unit.manager.control.users import copy, spec

SHIPPED = "mounts { type: TYPE_IMAGE source: 'files:1' target: '/app/conf' image_writable: true }"
BIND = "mounts { type: TYPE_BIND source: '/srv' target: '/app' read_only: true }"
PARENT = "mounts { type: TYPE_IMAGE source: 'files:2' target: '/app' }"


def web(mounts):
    return spec("web", f"task {{ container {{ image: 'web:1' {mounts} }} }}")


@pytest.mark.parametrize(
    ("before", "after", "is_refused"),
    [(SHIPPED, BIND, True), (SHIPPED, SHIPPED + BIND, False), (SHIPPED, PARENT, False), ("", BIND, False)],
    ids=["replaces shipped files", "beside shipped files", "shipped itself", "above a VOLUME"],
)
async def test_former_shipped_files_do_not_hide_a_part_of_a_bind_mount(swarm, before, after, is_refused):
    await swarm.do("", services.create_service, web(before))
    task = copy(swarm.store.tasks.get((await swarm.cluster.add_task("web", 1, "m1")).id))
    task.spec.CopyFrom(swarm.cluster.service("web").spec.task)
    task.status.container.kept_volumes["/app/conf"] = "volume:web.conf-0123456789ab"
    task.status.container.held_volumes.append("/app/conf")
    await swarm.cluster.put(task)
    with pytest.raises(FilesAtRisk, match="a mount above it") if is_refused else nullcontext():
        await swarm.do("", services.update_service, "web", web(after))
