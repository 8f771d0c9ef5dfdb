"""A builder with the real runtime and image store, without daemons. RUN gets an empty network namespace."""

import asyncio
import gzip
import hashlib
import io
import json
import os
import secrets
import stat
import tarfile
from collections.abc import AsyncIterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from flota.overlay import Sandbox
from flota.overlay.kernel import namespaces
from flota.v1.local_pb2 import BuildImageRequest, ImportImageRequest
from flota.v1.objects_pb2 import Task
from flota.v1.process_pb2 import SubordinateIds
from flota.worker.building.builder import Builder, BuildSpec
from flota.worker.images.removal.gc_policy import Rules
from flota.worker.images.store import NEVER, ImageStore
from flota.worker.runtime.filesystem import mounts
from flota.worker.runtime.runtime import Runtime
from tests.cluster.runtime.world import BUSYBOX

APPLETS = "cat chmod chown cp date env find grep hostname id ln ls mkdir mount mv rm sh sleep stat touch true"


@dataclass(frozen=True)
class Link:
    target: str


# Name → content, (content, mode) or a link; a name that ends with a slash is a directory.
type Files = Mapping[str, Any]


def tar_of(files: Files, owner: int = 1234, time: int = 1_000_000) -> bytes:
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as tar:
        for name, given in files.items():
            content, mode = given if isinstance(given, tuple) else (given, 0o755 if name.endswith("/") else 0o644)
            entry = tarfile.TarInfo(name)
            entry.mode, entry.uid, entry.gid, entry.mtime = mode, owner, owner, time
            if isinstance(content, Link):
                entry.type, entry.linkname, content = tarfile.SYMTYPE, content.target, b""
            elif name.endswith("/"):
                entry.type = tarfile.DIRTYPE
            data = content.encode() if isinstance(content, str) else content
            entry.size = len(data)
            tar.addfile(entry, io.BytesIO(data))
    return packed.getvalue()


def archive(files: Files) -> bytes:
    return gzip.compress(tar_of(files), mtime=0)


@dataclass(frozen=True)
class Built:
    id: str
    output: str
    document: dict[str, Any]
    # The files that differ from the base image: path → "MODE UID:GID CONTENT".
    files: dict[str, str]

    @property
    def config(self) -> dict[str, Any]:
        return self.document["config"]

    def text(self, path: str) -> str:
        return self.files[path].split(" ", 2)[2]


class Node:
    def __init__(self, directory: Path, users: SubordinateIds | None = None, rules: Rules = NEVER) -> None:
        self.directory = directory
        self._runner = asyncio.Runner()
        self.run = self._runner.run
        self.images = ImageStore(directory / "state/images", rules=rules)
        self.runtime = Runtime(
            run_directory=directory / "run",
            state_directory=directory / "state",
            layers_directory=self.images.layers_directory,
            cgroup_parent=f"/build-test-{os.getpid()}",
            users=users,
        )
        self.builder = Builder(directory / "state/builds", self.images, self.runtime, self, largest=4 << 20)
        (directory / "run").mkdir()
        for part in (self.images, self.runtime, self.builder):
            self.run(part.start())
        self._netns = directory / "run/netns"
        with ThreadPoolExecutor(1) as thread:
            thread.submit(self._make_netns, directory / "run" / namespaces.USERS if users else None).result()
        self._base: dict[str, str] = {}
        self.import_base("busybox")
        self._base = self.run(self._files(self.images.here("busybox")))

    def _make_netns(self, users: Path | None) -> None:
        home = namespaces.current()
        with namespaces.created(self._netns, home, users):
            pass
        os.close(home)

    def close(self) -> None:
        for part in (self.builder, self.runtime, self.images):
            self.run(part.stop())
        self._runner.close()
        mounts.unmount_below(self.directory)

    async def attach(self, task: Task) -> Sandbox:
        return Sandbox(self._netns, "", ("127.0.0.1 localhost", *task.spec.container.hosts))

    async def detach(self, task_id: str) -> None:
        pass

    def import_base(self, name: str, more: Files | None = None) -> None:
        files = {
            "bin/": "",
            "etc/": "",
            "tmp/": ("", 0o1777),
            "bin/busybox": (BUSYBOX.read_bytes(), 0o755),
            **{f"bin/{applet}": Link("busybox") for applet in APPLETS.split()},
            "etc/passwd": "root:x:0:0::/root:/bin/sh\napp:x:1000:1001::/home/app:/bin/sh\n",
            "etc/group": "root:x:0:\napp:x:1001:\nextra:x:2000:app\n",
            **(more or {}),
        }

        async def data() -> AsyncIterator[bytes]:
            yield tar_of(files, owner=0)

        self.run(self.images.import_image(ImportImageRequest.Options(reference=name, changes=['CMD ["sh"]']), data()))

    def build(self, dockerfile: str, files: Files | bytes | None = None, **options: Any) -> Built:
        return self.run(self.building(dockerfile, files, **options))

    async def building(
        self, dockerfile: str, files: Files | bytes | None = None, sent: Mapping[str, Files] | None = None, **given: Any
    ) -> Built:
        """Build an image. `sent` holds additional named contexts."""
        options = BuildImageRequest.Options(**given)
        options.contexts.update(dict.fromkeys(sent or (), ""))
        if dockerfile:
            options.dockerfile_text = dockerfile.encode()

        async def requests() -> AsyncIterator[BuildImageRequest]:
            yield BuildImageRequest(data=files if isinstance(files, bytes) else tar_of(files or {}))
            for name, more in (sent or {}).items():
                yield BuildImageRequest(context=name)
                yield BuildImageRequest(data=tar_of(more))

        messages = [message async for message in self.builder.build(BuildSpec.of(options), requests())]
        image = messages[-1].image.id
        output = b"".join(message.output for message in messages).decode()
        inspected = await self.images.inspect(image)
        return Built(image, output, json.loads(inspected.configuration), await self._files(image))

    async def _files(self, image: str) -> dict[str, str]:
        layers = (await self.images.find(image)).layers
        if not layers:
            return {}
        async with self.runtime.roots.image_of(f"look-{secrets.token_hex(4)}", layers) as root:
            found = {f"/{path.relative_to(root)}": _described(path) for path in _walk(root)}
        changed = {name: description for name, description in found.items() if self._base.get(name) != description}
        is_on_base = "/bin/busybox" in found
        return changed | {name: "deleted" for name in self._base.keys() - found.keys() if is_on_base}

    def left(self) -> list[str]:
        """Return the names of the files that builds have left behind."""
        places = ("state/builds", "state/tasks", "run/tasks", "run/runtime")
        return [name for place in places for name in os.listdir(self.directory / place) if name != "cache"]


def _walk(root: Path) -> list[Path]:
    return [Path(folder, name) for folder, folders, files in os.walk(root) for name in (*folders, *files)]


def _described(path: Path) -> str:
    status = path.lstat()
    content = "/" if stat.S_ISDIR(status.st_mode) else "special"
    if path.is_symlink():
        content = f"-> {os.readlink(path)}"
    elif path.is_file():
        data = path.read_bytes()
        content = data.decode(errors="replace").strip() if len(data) < 9000 else hashlib.sha256(data).hexdigest()
    return f"{stat.S_IMODE(status.st_mode):o} {status.st_uid}:{status.st_gid} {content}"
