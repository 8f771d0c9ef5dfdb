"""Builds the images for the storm and the development guide from Debian packages, and caches them.

Every lab node has to unpack the images, so each contains only busybox, a few programs and their libraries.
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
from dataclasses import dataclass, field, replace
from pathlib import Path

from flota.lab import busybox

# All checkouts share the images, so a fresh clone does not build them again.
CACHE = Path("/var/cache/flota-tests/storm")
_POSTGRES = "usr/lib/postgresql/15"
_PATH = f"PATH=/{_POSTGRES}/bin:/usr/sbin:/usr/bin:/bin"
_PACKAGES = "postgresql-15,nginx,libc-bin,python3-flask,python3-psycopg2"
_PYTHON = "usr/lib/python3.11"
_DATABASE_USER = 999


@dataclass(frozen=True)
class Image:
    """`programs` (patterns) and `data` are paths in Debian's packages; `owned` are empty directories of its user."""

    programs: tuple[str, ...]
    data: tuple[str, ...] = ()
    files: dict[str, str] = field(default_factory=dict)
    owned: tuple[str, ...] = ()
    user: int = 0
    # Additional keys of the image configuration.
    config: dict[str, object] = field(default_factory=dict)
    # A command to run in the image's root file system once all files are in place.
    finish: tuple[str, ...] = ()


_DATABASE = Image(
    programs=(
        *(f"{_POSTGRES}/bin/{name}" for name in ("postgres", "initdb", "psql", "pg_amcheck")),
        *(f"{_POSTGRES}/lib/{name}.so" for name in ("plpgsql", "dict_snowball", "amcheck")),
    ),
    data=("usr/share/postgresql/15",),
    owned=("data", "var/run/postgresql", "usr/share/zoneinfo"),
    user=_DATABASE_USER,
)
# The part of the official image's entrypoint that the manual relies on.
_ENTRYPOINT = """
export PGDATA=/var/lib/postgresql/data
[ -e $PGDATA/PG_VERSION ] || { echo "$POSTGRES_PASSWORD" | initdb --no-locale --no-sync --pwfile=/dev/stdin || exit
  echo 'host all all all scram-sha-256' >$PGDATA/pg_hba.conf; echo 'local all all trust' >>$PGDATA/pg_hba.conf; }
exec postgres -c 'listen_addresses=*' -c jit=off
"""

IMAGES = {
    "storm/postgres:latest": _DATABASE,
    "storm/nginx:latest": Image(
        programs=("usr/sbin/nginx",),
        files={
            "etc/nginx/nginx.conf": "daemon off; pid /tmp/nginx.pid; error_log stderr; events {}\n"
            'http { access_log off; server { listen 80; return 200 "storm\\n"; } }\n'
        },
        owned=("var/lib/nginx", "var/log/nginx"),
    ),
}
# For docs/guides/develop.md.
GUIDE_IMAGES = {
    "postgres:17": replace(
        _DATABASE,
        files={"entrypoint": _ENTRYPOINT},
        owned=(*_DATABASE.owned, "var/lib/postgresql/data"),
        config={"Entrypoint": ["sh", "/entrypoint"], "StopSignal": "SIGINT"},
    ),
    "flask:latest": Image(
        programs=(
            "usr/bin/python3",
            "usr/lib/python3/dist-packages/*/*.so",
            *(f"{_PYTHON}/lib-dynload/_{name}.*.so" for name in ("ssl", "hashlib", "uuid")),
        ),
        data=(_PYTHON, "usr/lib/python3/dist-packages"),
        files={"usr/bin/flask": "#!/usr/bin/python3\nfrom flask.cli import main\nmain()\n"},
        # The imports leave bytecode, without which each start takes seconds.
        finish=("sh", "-c", "chmod +x /usr/bin/flask && python3 -c 'import flask.cli, psycopg2, werkzeug.serving'"),
    ),
}
_ARCHIVES = {"images": IMAGES, "guide": GUIDE_IMAGES}


def archive(name: str = "images") -> Path:
    """The file with the storm's images, or the guide's, for `flota image load`.

    All files are built again when this module has changed.
    """
    suffix = f"-{hashlib.sha256(Path(__file__).read_bytes()).hexdigest()[:12]}.tar"
    if not (CACHE / f"{name}{suffix}").exists():
        print("building the images from Debian's packages", file=sys.stderr)
        CACHE.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=CACHE) as folder:
            debian = Path(folder, "debian")
            subprocess.run(
                ["mmdebstrap", "--quiet", "--variant=extract", f"--include={_PACKAGES}", "bookworm", debian], check=True
            )
            for each, images in _ARCHIVES.items():
                _build(debian, images, Path(folder, each)).rename(CACHE / f"{each}{suffix}")
    return CACHE / f"{name}{suffix}"


def _build(debian: Path, wanted: dict[str, Image], work: Path) -> Path:
    work.mkdir()
    architecture = subprocess.check_output(["dpkg", "--print-architecture"], text=True).strip()
    manifest = []
    with tarfile.open(work / "images.tar", "w") as images:
        for number, (name, image) in enumerate(wanted.items()):
            layer = _layer(debian, image, work / str(number))
            with layer.open("rb") as file:
                digest = hashlib.file_digest(file, "sha256").hexdigest()
            config = {
                "architecture": architecture,
                "os": "linux",
                "config": {"Env": [_PATH], "User": str(image.user), **image.config},
                "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}"]},
            }
            images.add(layer, layer.name)
            _add_json(images, f"{number}.json", config)
            manifest.append({"Config": f"{number}.json", "RepoTags": [name], "Layers": [layer.name]})
        _add_json(images, "manifest.json", manifest)
    return work / "images.tar"


def _layer(debian: Path, image: Image, root: Path) -> Path:
    programs = [str(path.relative_to(debian)) for pattern in image.programs for path in debian.glob(pattern)]
    for path in {*programs, *(one for program in programs for one in _libraries(debian, program))}:
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(_resolved(debian, path), root / path)
    for path in image.data:
        shutil.copytree(debian / path, root / path, True, shutil.ignore_patterns("man"), dirs_exist_ok=True)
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
    if image.finish:
        subprocess.run(["chroot", root, *image.finish], check=True, env={"PATH": "/usr/sbin:/usr/bin:/bin"})
    layer = root.with_suffix(".tar")
    subprocess.run(["tar", "--numeric-owner", "-C", root, "-cf", layer, "."], check=True)
    return layer


def _libraries(debian: Path, program: str) -> list[str]:
    """The shared libraries of a program, and its loader, as Debian's own loader finds them."""
    loader = next(debian.glob("lib/*/ld-linux*.so*")).relative_to(debian)
    listed = subprocess.check_output(["chroot", debian, f"/{loader}", "--list", f"/{program}"], text=True)
    return re.findall(r"\s/(\S+)", listed)


def _resolved(debian: Path, path: str) -> Path:
    """Resolve a symlink chain. Absolute links are resolved with `debian` as the root."""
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
