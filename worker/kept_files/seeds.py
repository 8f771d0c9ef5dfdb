"""The shipped files from which a container's implicit volume is filled and updated. Blocks. Raises OSError.

The container's bundle has them at images/NUMBER, with the owner that the container sees. The volume of a single file
has that file under the name of the mount's target.
"""

import hashlib
import json
import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import NamedTuple

from flota.base.files.complete_io import raise_if_disk_error
from flota.base.files.path_checks import is_dir, is_file
from flota.specs.volumes.image_volumes import is_shipped, nearest_mount, target_of
from flota.v1.types_pb2 import Mount
from flota.worker.kept_files.list_files import read_listing
from flota.worker.kept_files.listing import Kind
from flota.worker.runtime.container import Container
from flota.worker.runtime.filesystem import mounts, rootfs_paths
from flota.worker.runtime.filesystem.rootfs import ContainerPaths
from flota.worker.runtime.security.users import Account

_RECORD = "seed.json"


class Seed(NamedTuple):
    """A directory with shipped files. `digest` takes the place of an image's id in the volume's list."""

    content: str
    kind: Kind
    digest: str
    uid: int
    gid: int


def seed_of(place: Path, whole: Path, mount: Mount, layers: Sequence[str], uid: int, gid: int) -> Seed:
    """Mount the files of `mount` in a directory below `place`. `whole` has their image."""
    content, kind = place / "folder", Kind.SHIPPED_FOLDER
    mounts.bind_inside(whole, mount.image_subpath or ".", content)
    if not is_dir(content):
        file, content, kind = content, place / "file", Kind.SHIPPED_FILE
        mounts.bind_inside(place, file.name, content / file_name(mount))
        content.chmod(0o755)
        os.chown(content, (status := file.stat()).st_uid, status.st_gid)
    digest = hashlib.sha256(json.dumps([mount.image_subpath, *layers]).encode()).hexdigest()[:32]
    return Seed(str(content), kind, digest, uid, gid)


def seed_beneath(container: Container, paths: ContainerPaths, path: str, data: Path, account: Account) -> Seed | None:
    """Mount the files that the volume `data` hides, as its path is neither shipped nor a VOLUME any longer.

    They are in an image mount above the path, or else in the image. A folder of the image needs no seed.
    """
    given, has_file = list(container.task.spec.container.mounts), is_single_file(data)
    if (above := nearest_mount(path, given)) is None and has_file:
        whole, inside, layers = paths.rootfs, PurePosixPath(path).relative_to("/"), [container.image_id]
    elif above is not None and above.type == Mount.TYPE_IMAGE:
        whole, layers = paths.bundle / f"images/{given.index(above)}/whole", list(container.mounted[above.source])
        inside = above.image_subpath / PurePosixPath(path).relative_to(target_of(above))
    else:
        return None
    if not (is_file if has_file else is_dir)(rootfs_paths.resolve(whole, f"/{inside}")):
        return None
    owner = (account.uid, account.gid) if above is not None and is_shipped(above) else (0, 0)
    place = place_beneath(paths, path)
    write_seed(place, seed := seed_of(place, whole, Mount(target=path, image_subpath=str(inside)), layers, *owner))
    return seed


def place_beneath(paths: ContainerPaths, path: str) -> Path:
    return paths.bundle / "images" / hashlib.sha256(path.encode()).hexdigest()[:32]


def file_name(mount: Mount) -> str:
    return PurePosixPath(target_of(mount)).name


def write_seed(place: Path, seed: Seed) -> None:
    (place / _RECORD).write_text(json.dumps([seed.content, f"{seed.kind} {seed.digest}", seed.uid, seed.gid]))


def read_seed(place: Path) -> Seed | None:
    with suppress(FileNotFoundError):
        content, words, uid, gid = json.loads((place / _RECORD).read_text())
        kind, _, digest = words.rpartition(" ")
        return Seed(content, Kind(kind), digest, uid, gid)
    return None


def is_single_file(data: Path) -> bool:
    """Whether the volume keeps one shipped file."""
    return read_listing(data).version.kind is Kind.SHIPPED_FILE


def single_file(data: Path, mount: Mount) -> str:
    """Return the name of the file that the volume keeps for the mount's target; empty if it keeps a folder."""
    name = file_name(mount)
    return name if is_file(data / name) and is_single_file(data) else ""


def give_volume(data: Path, uid: int, gid: int) -> None:
    """Give a volume to a user other than root, unless that user has it. Its root comes last."""
    if not uid or data.stat().st_uid == uid:
        return
    for _, folders, files, here in os.fwalk(data, onerror=raise_if_disk_error):
        for name in (*folders, *files):
            os.chown(name, uid, gid, dir_fd=here, follow_symlinks=False)
    os.chown(data, uid, gid)
