"""The storm's images, storm/postgres and storm/nginx, built from Debian's packages and cached in .cache.

Each has busybox, a few programs and the libraries that they link to: every node of the lab has to unpack them.
"""

import hashlib
import io
import json
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
from dataclasses import dataclass, field
from pathlib import Path

from flota.lab import busybox

CACHE = Path(__file__).resolve().parents[2] / ".cache" / "storm"
_POSTGRES = "usr/lib/postgresql/15"
_PATH = f"PATH=/{_POSTGRES}/bin:/usr/sbin:/usr/bin:/bin"
_PACKAGES = "postgresql-15,nginx,libc-bin"
_DATABASE_USER = 999


@dataclass(frozen=True)
class Image:
    """`programs` and `data` are paths in Debian's packages; `owned` are empty directories of the image's user."""

    programs: tuple[str, ...]
    data: tuple[str, ...] = ()
    files: dict[str, str] = field(default_factory=dict)
    owned: tuple[str, ...] = ()
    user: int = 0


IMAGES = {
    "storm/postgres:latest": Image(
        programs=(
            *(f"{_POSTGRES}/bin/{name}" for name in ("postgres", "initdb", "psql", "pg_amcheck")),
            *(f"{_POSTGRES}/lib/{name}.so" for name in ("plpgsql", "dict_snowball", "amcheck")),
        ),
        data=("usr/share/postgresql/15",),
        owned=("data", "var/run/postgresql", "usr/share/zoneinfo"),
        user=_DATABASE_USER,
    ),
    "storm/nginx:latest": Image(
        programs=("usr/sbin/nginx",),
        files={
            "etc/nginx/nginx.conf": "daemon off; pid /tmp/nginx.pid; error_log stderr; events {}\n"
            'http { access_log off; server { listen 80; return 200 "storm\\n"; } }\n'
        },
        owned=("var/lib/nginx", "var/log/nginx"),
    ),
}


def archive() -> Path:
    """The file with all images, for `flota image load`. It is built again when this module has changed."""
    target = CACHE / f"images-{hashlib.sha256(Path(__file__).read_bytes()).hexdigest()[:12]}.tar"
    if not target.exists():
        print("building the images from Debian's packages", file=sys.stderr)
        CACHE.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=CACHE) as folder:
            _build(Path(folder)).rename(target)
    return target


def _build(work: Path) -> Path:
    debian = work / "debian"
    subprocess.run(
        ["mmdebstrap", "--quiet", "--variant=extract", f"--include={_PACKAGES}", "bookworm", debian], check=True
    )
    architecture = subprocess.check_output(["dpkg", "--print-architecture"], text=True).strip()
    manifest = []
    with tarfile.open(work / "images.tar", "w") as images:
        for number, (name, image) in enumerate(IMAGES.items()):
            layer = _layer(debian, image, work / str(number))
            with layer.open("rb") as file:
                digest = hashlib.file_digest(file, "sha256").hexdigest()
            config = {
                "architecture": architecture,
                "os": "linux",
                "config": {"Env": [_PATH], "User": str(image.user)},
                "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}"]},
            }
            images.add(layer, layer.name)
            _add_json(images, f"{number}.json", config)
            manifest.append({"Config": f"{number}.json", "RepoTags": [name], "Layers": [layer.name]})
        _add_json(images, "manifest.json", manifest)
    return work / "images.tar"


def _layer(debian: Path, image: Image, root: Path) -> Path:
    for path in {*image.programs, *(one for program in image.programs for one in _libraries(debian, program))}:
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(_resolved(debian, path), root / path)
    for path in image.data:
        shutil.copytree(debian / path, root / path, ignore=shutil.ignore_patterns("man"))
    users = f"root:x:0:0::/:\nnobody:x:65534:65534::/:\npostgres:x:{_DATABASE_USER}:{_DATABASE_USER}::/data:\n"
    for path, text in {"etc/passwd": users, "etc/group": "root:x:0:\nnogroup:x:65534:\n", **image.files}.items():
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_text(text)
    for path in image.owned:
        (root / path).mkdir(parents=True, mode=0o700)
        shutil.chown(root / path, image.user, image.user)
    (root / "tmp").mkdir()
    (root / "tmp").chmod(0o1777)
    (root / "bin").mkdir()
    shutil.copy(busybox.executable(), root / "bin/busybox")
    subprocess.run(["chroot", root, "/bin/busybox", "--install", "-s", "/bin"], check=True)
    layer = root.with_suffix(".tar")
    subprocess.run(["tar", "--numeric-owner", "-C", root, "-cf", layer, "."], check=True)
    return layer


def _libraries(debian: Path, program: str) -> list[str]:
    """The shared libraries of a program, and its loader, as Debian's own loader finds them."""
    loader = next(debian.glob("lib/*/ld-linux*.so*")).relative_to(debian)
    listed = subprocess.check_output(["chroot", debian, f"/{loader}", "--list", f"/{program}"], text=True)
    return re.findall(r"\s/(\S+)", listed)


def _resolved(debian: Path, path: str) -> Path:
    """The file behind symbolic links, of which absolute ones start at `debian`."""
    file = debian / path
    while file.is_symlink():
        link = file.readlink()
        file = debian / link.relative_to("/") if link.is_absolute() else file.parent / link
    return file


def _add_json(images: tarfile.TarFile, name: str, value: object) -> None:
    data = json.dumps(value).encode()
    entry = tarfile.TarInfo(name)
    entry.size = len(data)
    images.addfile(entry, io.BytesIO(data))


if __name__ == "__main__":
    archive()
