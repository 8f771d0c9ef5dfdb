"""A worker with two volumes, and its backup calls."""

import shutil

from flota.specs.volumes.volume_labels import ANONYMOUS
from flota.v1.backups_pb2 import BackupRepository, RestoreSnapshotRequest
from flota.worker.runtime.execution.processes import Completed
from flota.worker.volumes.backups.calls import BackupServicer
from flota.worker.volumes.store import Volume, Volumes

CREATED = "2026-01-01T00:00:00+00:00"


def repository(name="data"):
    return BackupRepository(url="/nas", volume=name, password=b"x")


class Worker:
    """`steps` lists commands and freezes. The task writes again as soon as it is thawed."""

    def __init__(self, state):
        self.volumes, self.steps = Volumes(state / "volumes"), []
        self.calls = BackupServicer(state, "w1", self, self._take_state)
        for name in ("data", "logs"):
            self.volumes.create_files(
                Volume(name, CREATED, {"stack": "shop", ANONYMOUS if name == "logs" else "b": ""})
            )
            self.rows(name).write_text(name)

    def rows(self, name="data"):
        return self.volumes.mountpoint(name) / "rows"

    async def execute(self, task_id, argv, limit):
        self.steps.append(argv[-1])
        return Completed(int(argv[-1] == "false"), "first\nlast")

    async def _take_state(self, into, pause):
        self.steps.append((*into, pause))
        for name, path in into.items():
            shutil.copytree(self.volumes.mountpoint(name), path)
            self.rows(name).write_text("later")

    async def restore(self, snapshot, name, of="data"):
        await self.calls.RestoreSnapshot(
            RestoreSnapshotRequest(repository=repository(of), snapshot=snapshot, name=name), None
        )

    async def listed(self):
        return [backup.id for backup in (await self.calls.ListSnapshots(repository(), None)).snapshots]
