"""Boundary tests for the limits in docs/reference/security.md, whose other tests use only far larger input.

Tests that read data from an image, a container or the network run with a memory cap, so they fail if the limit is
missing.
"""

import io
import json
import re
import struct
import tarfile
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest

from flota.base.files import tars
from flota.manager.ca.certificates import LARGEST_REQUEST, Signer, create_request, create_root
from flota.manager.dispatcher import sanitizing
from flota.overlay.dns import wire
from flota.rpc.errors import InvalidArgument
from flota.specs.images.image_references import ImageReference
from flota.templates import Template, TemplateError, engine
from flota.v1.objects_pb2 import NodeDescription
from flota.v1.types_pb2 import NodeRole
from flota.worker.images.distribution.signatures import signatures
from flota.worker.images.errors import BadLayer, RegistryUnavailable
from flota.worker.images.layers.unpack import unpack
from flota.worker.images.registry.client import Registries
from flota.worker.runtime.container import BadContainer
from flota.worker.runtime.filesystem import rootfs_paths
from tests.bounded import bounded
from tests.unit.worker.images.making import entry, tar
from tests.unit.worker.images.signing import Signatures

ROOT = Path(__file__).parents[2]


def headers(size: int) -> bytes:
    """Return an archive with one file whose extended header has about `size` bytes."""
    return tar([entry("file", pax_headers={"comment": "x" * size})])


def read(archive: bytes) -> int:
    """Return the number of entries in the archive."""
    with tars.BoundedTar.open(fileobj=io.BytesIO(archive), mode="r:") as opened:
        return len(opened.getmembers())


def readable(archive: bytes) -> bool:
    try:
        read(archive)
    except tars.HeaderTooLarge:
        return False
    return True


class Endless(io.RawIOBase):
    """A stream of `begin`, followed by an endless run of x."""

    def __init__(self, begin: bytes) -> None:
        self._begin = io.BytesIO(begin)

    def read(self, size: int = -1, /) -> bytes:
        assert size >= 0
        return self._begin.read(size).ljust(size, b"x")


@pytest.mark.slow
@bounded(mebibytes=48)
@pytest.mark.needs("root")
def test_a_tar_header_is_limited_to_1_mib(tmp_path: Path) -> None:
    # The margin allows for a few surrounding 512-byte blocks.
    assert read(headers(tars.LARGEST_HEADER - 4096)) == 1
    with pytest.raises(tars.HeaderTooLarge):
        read(headers(tars.LARGEST_HEADER))
    for kind in (tarfile.XHDTYPE, tarfile.XGLTYPE, tarfile.GNUTYPE_LONGNAME, tarfile.GNUTYPE_LONGLINK):
        huge = tarfile.TarInfo("x")
        huge.type, huge.size = kind, 1 << 30
        with pytest.raises(BadLayer, match="the header of an entry is larger than 1MiB"):
            unpack(Endless(huge.tobuf(tarfile.GNU_FORMAT)), tmp_path)


def test_the_paths_in_a_tar_are_limited() -> None:
    for fitting, excessive in (("./" + "a/" * 256, "a/" * 256 + "a"), ("a" * 4096, "a" * 4097)):
        assert readable(tar([entry(fitting)]))
        assert not readable(tar([entry(excessive)]))
        assert not readable(tar([entry("link", type=tarfile.LNKTYPE, linkname=excessive)]))


@pytest.mark.needs("root")
def test_symbolic_links_do_not_deepen_a_layer_beyond_the_limit(tmp_path: Path) -> None:
    link = entry("link", type=tarfile.SYMTYPE, linkname="a/" * 200)
    unpack(io.BytesIO(tar([link, entry("link/file")])), tmp_path)
    with pytest.raises(BadLayer, match="has more than 256 levels"):
        unpack(io.BytesIO(tar([link, entry("link/" + "b/" * 100 + "file")])), tmp_path)


def test_the_number_of_tar_entries_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tars, "MAX_ENTRIES", 10)
    fits = [count for count in range(1, 20) if readable(tar([entry(f"file{number}") for number in range(count)]))]
    # Reading the end-of-archive marker also counts towards the limit.
    assert fits == [*range(1, fits[-1] + 1)]
    assert 7 <= fits[-1] <= 10


@pytest.mark.slow
@bounded(mebibytes=16)
def test_passwd_and_group_of_a_container_are_limited_to_1_mib(tmp_path: Path) -> None:
    (tmp_path / "etc").mkdir()
    for name in ("/etc/passwd", "/etc/group"):
        with open(f"{tmp_path}{name}", "wb") as file:
            file.truncate(1 << 20)
            assert len(rootfs_paths.read_text(tmp_path, name)) == 1 << 20
            for size in ((1 << 20) + 1, 1 << 40):
                file.truncate(size)
                with pytest.raises(BadContainer, match=f"{name} in the container is larger than 1MiB"):
                    rootfs_paths.read_text(tmp_path, name)


@pytest.mark.slow
@bounded(mebibytes=16)
def test_a_certificate_request_is_limited_to_8_kib() -> None:
    signer, (request, _) = Signer(*create_root()), create_request()
    # PEM allows text around the block, which serves as padding here.
    for more in (0, 1):
        padded = request.rjust(LARGEST_REQUEST + more, b"\n")
        if not more:
            assert b"BEGIN CERTIFICATE" in signer.sign(padded, "n1", NodeRole.NODE_ROLE_WORKER, "c1")
            continue
        with pytest.raises(InvalidArgument, match="it has 8193 bytes, 8192 are allowed"):
            signer.sign(padded, "n1", NodeRole.NODE_ROLE_WORKER, "c1")


@bounded(mebibytes=16, seconds=2)
def test_a_maximal_dns_answer_is_parsed_in_bounded_time() -> None:
    """The answer has the maximum size and chained compression pointers. Following them takes a second or more."""
    question = b"\x01a\x00" + struct.pack("!HH", 1, 1)
    at = 12 + len(question) + 11
    names = [b"\x01a\x00", *(b"\x01a" + struct.pack("!H", 0xC000 | (at + max(0, 4 * n - 1))) for n in range(900))]
    chain = b"".join(names)
    first = b"\x00" + struct.pack("!HHIH", 10, 1, 60, len(chain)) + chain
    last = struct.pack("!H", 0xC000 | (at + 4 * 900 - 1)) + struct.pack("!HHIH", 10, 1, 60, 1) + b"x"
    records = (65535 - 12 - len(question) - len(first)) // len(last)
    answer = struct.pack("!HHHHHH", 1, 0x8180, 1, records + 1, 0, 0) + question + first + last * records
    asked = wire.parse(struct.pack("!HHHHHH", 1, 0x0100, 1, 0, 0, 0) + question)
    for _ in range(20):
        assert len(wire.times(answer, asked).places) == records + 1


def test_long_texts_in_a_node_description_are_truncated() -> None:
    for size, kept in (
        (sanitizing.MAX_TEXT, sanitizing.MAX_TEXT),
        (sanitizing.MAX_TEXT + 1, sanitizing.MAX_TEXT - 1),
    ):
        said = sanitizing.described(NodeDescription(hostname="h" * size)).hostname
        assert said.count("h") == kept


@pytest.mark.slow
@bounded(mebibytes=64)
def test_an_oversized_node_description_is_shortened() -> None:
    description = NodeDescription(hostname="one")
    while description.ByteSize() < sanitizing.LARGEST_DESCRIPTION - 1200:
        description.volumes.add(name=f"volume{len(description.volumes)}", mountpoint="/" + "x" * 1000)
    description.platform.os = "x" * (sanitizing.LARGEST_DESCRIPTION - description.ByteSize() - 6)
    assert description.ByteSize() == sanitizing.LARGEST_DESCRIPTION
    assert sanitizing.described(description) == description
    description.platform.os += "x"
    shortened = sanitizing.described(description)
    assert shortened.volumes[0].name == "volume0"
    assert not shortened.volumes[0].mountpoint
    # Grow the description to about the size limit of a request.
    for number in range(3500):
        description.volumes.add(name=f"more{number}", mountpoint="/" + "x" * 1000)
    assert sanitizing.described(description).ByteSize() <= sanitizing.LARGEST_DESCRIPTION


def test_template_steps_and_output_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(engine, "MAX_STEPS", 100)
    monkeypatch.setattr(engine, "LARGEST", 1000)
    most = max(count for count in range(1, 100) if renders(f"{{{{range {count}}}}}{{{{end}}}}"))
    assert 40 <= most <= 100
    assert not renders(f"{{{{range {most + 1}}}}}{{{{end}}}}")
    assert renders("x" * 1000)
    assert not renders("x" * 1001)


@pytest.mark.slow
@bounded(mebibytes=128)
def test_template_output_is_limited_to_16_mib() -> None:
    assert renders(f'{{{{pad "" 0 {16 << 20}}}}}')
    assert not renders(f'{{{{pad "" 0 {(16 << 20) + 1}}}}}')
    assert not renders('{{$x := "0123456789"}}{{range 40}}{{$x = print $x $x}}{{end}}')


def renders(text: str) -> bool:
    try:
        Template(text, literal=True).render({})
    except TemplateError:
        return False
    return True


class Registry(BaseHTTPRequestHandler):
    """A registry that serves one manifest and one blob. None stands for an endless response."""

    manifest: bytes | None = None
    blob: bytes | None = None

    def do_GET(self) -> None:
        self.send_response(200)
        self.end_headers()
        data = self.manifest if "/manifests/" in self.path else self.blob
        with suppress(ConnectionError):
            if data is not None:
                self.wfile.write(data)
            while data is None:
                self.wfile.write(bytes(1 << 16))

    def log_message(self, *_: Any) -> None:
        pass


@contextmanager
def registry() -> Iterator[tuple[Registries, ImageReference]]:
    """Start a registry on loopback. Yield a client and the reference of an image in it."""
    server = ThreadingHTTPServer(("127.0.0.1", 0), Registry)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    with ThreadPoolExecutor() as threads:
        yield (
            Registries((), 10, threads),
            ImageReference.parse(f"127.0.0.1:{server.server_port}/app@sha256:{'0' * 64}"),
        )
    server.shutdown()
    server.server_close()


@pytest.mark.slow
@bounded(mebibytes=32)
async def test_an_image_signature_is_limited_to_64_kib() -> None:
    """The manifest declares a small blob, but the registry sends more."""
    with registry() as (registries, name):
        for blob in (b"x" * (64 << 10), b"x" * ((64 << 10) + 1), None):
            layer = json.loads(Signatures((blob or b"", "abcd")).manifest)["layers"][0] | {"size": 100}
            Registry.manifest, Registry.blob = json.dumps({"layers": [layer]}).encode(), blob
            if blob is not None and len(blob) == 64 << 10:
                found = await signatures(registries, name, "")
                assert [one.payload for one in found.signatures] == [blob]
                continue
            with pytest.raises(RegistryUnavailable, match="a document of more than 64KiB"):
                await signatures(registries, name, "")


@pytest.mark.slow
@bounded(mebibytes=160)
async def test_an_image_manifest_and_configuration_are_limited_to_16_mib() -> None:
    with registry() as (registries, name):
        for size in (16 << 20, (16 << 20) + 1, None):
            Registry.manifest = Registry.blob = None if size is None else bytes(size)
            async with registries.repository(name, "") as repository:
                for ask, what in ((repository.manifest, name), (repository.configuration, name.digest)):
                    if size == 16 << 20:
                        assert len(await ask(what)) == size
                        continue
                    with pytest.raises(RegistryUnavailable, match="a document of more than 16384KiB"):
                        await ask(what)


def test_the_test_files_named_in_the_testing_page_exist() -> None:
    text = (ROOT / "docs/internals/tested-limits.md").read_text()
    rows = [line for line in text.splitlines() if line.startswith("| ") and re.search(r"`tests/[\w/]+\.py", line)]
    assert len(rows) > 10
    for row in rows:
        for path in re.findall(r"`(tests/[\w/.]+)`", row):
            assert (ROOT / path).is_file(), f"{path} of the row {row}"
