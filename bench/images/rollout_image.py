"""Builds and pushes the image of bench/images/rollout.py, in two versions that differ in their top layer.

The layers contain this machine's programs and libraries, so that they compress and unpack like real image layers.
"""

import gzip
import hashlib
import http.client
import json
import os
import shutil
import tarfile
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from itertools import count
from pathlib import Path
from typing import IO, cast

from flota.lab import busybox
from flota.worker.images.platforms import MachinePlatform

_SOURCES = ("/usr/bin", "/usr/share", "/usr/lib")
# Each layer's share of the image, lowest first; the last is the top layer of the second version.
_SHARES = (0.06, 0.34, 0.24, 0.16, 0.20, 0.20)
# Limit the file size, so that each layer comes close to its target size.
_LARGEST_FILE = 64 << 20
_MANIFEST = "application/vnd.docker.distribution.manifest.v2+json"
_CONFIG = "application/vnd.docker.container.image.v1+json"
_LAYER = "application/vnd.docker.image.rootfs.diff.tar.gzip"


@dataclass(frozen=True)
class Layer:
    """An image layer. `file` is the path of the compressed layer, and `size` is its length in bytes."""

    file: str
    digest: str
    diff_id: str
    size: int
    tar_size: int
    files: int


def versions(cache: Path, size: int) -> tuple[list[Layer], list[Layer]]:
    """Return the layers of both versions, about `size` bytes per version. The layers are cached below `cache`."""
    directory = cache / str(size)
    index = directory / "layers.json"
    if not index.exists():
        shutil.rmtree(directory, ignore_errors=True)
        directory.mkdir(parents=True)
        files = _files()
        made = [_layer(directory / f"{n}.gz", files, share * size, n == 0) for n, share in enumerate(_SHARES)]
        index.write_text(json.dumps([asdict(layer) for layer in made]))
    *shared, first, second = (Layer(**one) for one in json.loads(index.read_text()))
    return [*shared, first], [*shared, second]


def push(address: str, repository: str, tag: str, layers: list[Layer]) -> str:
    """Upload an image to the registry at host:port, and return its manifest digest. Raises RuntimeError, OSError."""
    rootfs = {"type": "layers", "diff_ids": [layer.diff_id for layer in layers]}
    document = {"architecture": MachinePlatform.here().architecture, "os": "linux", "config": {}, "rootfs": rootfs}
    configuration = json.dumps(document).encode()
    manifest = {
        "schemaVersion": 2,
        "mediaType": _MANIFEST,
        "config": {"mediaType": _CONFIG, "digest": _digest(configuration), "size": len(configuration)},
        "layers": [{"mediaType": _LAYER, "digest": layer.digest, "size": layer.size} for layer in layers],
    }

    def ask(method: str, path: str, body: bytes = b"", kind: str = "application/octet-stream") -> tuple[int, str]:
        connection = http.client.HTTPConnection(address, timeout=120)
        try:
            connection.request(method, path, body, {"Content-Type": kind})
            answer = connection.getresponse()
            if answer.status >= 300 and method != "HEAD":
                raise RuntimeError(f"the registry answers {answer.status} to {method} {path}")
            return answer.status, answer.headers.get("Location", "")
        finally:
            connection.close()

    def upload(digest: str, data: bytes) -> None:
        _, place = ask("POST", f"/v2/{repository}/blobs/uploads/")
        ask("PUT", f"{place}&digest={digest}", data)

    for layer in layers:
        if ask("HEAD", f"/v2/{repository}/blobs/{layer.digest}")[0] != 200:
            upload(layer.digest, Path(layer.file).read_bytes())
    upload(_digest(configuration), configuration)
    ask("PUT", f"/v2/{repository}/manifests/{tag}", json.dumps(manifest).encode(), _MANIFEST)
    return _digest(json.dumps(manifest).encode())


def _files() -> Iterator[tuple[Path, str]]:
    """Yield files with their paths in the image. Repeats the files under new paths if the machine has too few."""
    for number in count():
        for source in _SOURCES:
            for folder, folders, names in os.walk(source):
                folders.sort()
                for path in (Path(folder, name) for name in sorted(names)):
                    if not path.is_symlink() and path.is_file() and path.stat().st_size <= _LARGEST_FILE:
                        yield path, f"opt/{number}{path}"


def _layer(file: Path, files: Iterator[tuple[Path, str]], size: float, is_base: bool) -> Layer:
    added = 0
    with file.open("wb") as raw, gzip.GzipFile("", "wb", 1, raw, mtime=0) as packed:
        tar = _Hashing(packed)
        with tarfile.open(fileobj=cast(IO[bytes], tar), mode="w") as archive:
            if is_base:
                archive.add(busybox.executable().resolve(), "bin/sleep")
            folders = {Path()}
            while raw.tell() < size:
                path, name = next(files)
                for folder in reversed(Path(name).parents):
                    if folder not in folders:
                        folders.add(folder)
                        archive.add("/usr", str(folder), recursive=False)
                entry = tarfile.TarInfo(name)
                entry.size = path.stat().st_size
                with path.open("rb") as content:
                    archive.addfile(entry, content)
                added += 1
    data = file.read_bytes()
    return Layer(str(file), _digest(data), f"sha256:{tar.hash.hexdigest()}", len(data), tar.tell(), added)


class _Hashing:
    """A file wrapper that hashes all written data."""

    def __init__(self, file: gzip.GzipFile) -> None:
        self.hash = hashlib.sha256()
        self._file = file
        self._size = 0

    def write(self, data: bytes) -> int:
        self.hash.update(data)
        self._size += len(data)
        return self._file.write(data)

    def tell(self) -> int:
        return self._size


def _digest(data: bytes) -> str:
    return f"sha256:{hashlib.sha256(data).hexdigest()}"
