"""The package's Python, assembled from the real builds that python.toml pins."""

import functools
import http.server
import json
import os
import re
import subprocess
import threading
import tomllib
from pathlib import Path

import pytest

from flota.admin.packaging import interpreter, libraries
from flota.integrations.package_files import BadPackage

ROOT = Path(__file__).resolve().parents[4]
DESCRIBE = """
import importlib, json, pathlib, ssl, subprocess, sys, zoneinfo
for file in pathlib.Path(sys.prefix).glob("lib/*/lib-dynload/*.so"):
    importlib.import_module(file.name.partition(".")[0])
print(json.dumps({
    "authorities": ssl.get_default_verify_paths().openssl_capath,
    "zones": zoneinfo.TZPATH[0],
    "openssl": ssl.OPENSSL_VERSION.split()[1],
    "child": subprocess.check_output("/usr/bin/env", text=True),
}))
"""
WAIT = """
import asyncio
async def waiting_here():
    print(flush=True)
    await asyncio.sleep(600)
asyncio.run(waiting_here())
"""


@pytest.fixture(autouse=True)
def _with_uv(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", f"{ROOT}/.cache/uv/bin:{os.environ['PATH']}")


def test_every_file_names_the_same_python() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert project["requires-python"] == f">={interpreter.VERSION}"
    assert (ROOT / ".python-version").read_text().strip() == interpreter.VERSION
    amd64, arm64 = (re.findall(r"/(\w+-[\d.]+)-", " ".join(interpreter.pinned(name))) for name in libraries.PROCESSORS)
    assert amd64 == arm64
    assert amd64[0].startswith(f"python-{interpreter.VERSION}.")


@pytest.mark.slow
@pytest.mark.needs("root")
def test_it_runs_from_any_folder_with_the_systems_authorities_and_can_be_inspected(tmp_path: Path) -> None:
    found = libraries.fetch_python(libraries.own_architecture(), tmp_path)
    assert {"licences/python/LICENSE", "licences/openssl/LICENSE.txt"} <= set(found)
    python = (tmp_path / "python").rename(tmp_path / "moved") / f"bin/python{interpreter.VERSION}"
    seen = json.loads(subprocess.check_output([python, "-c", DESCRIBE], env={}))
    assert (seen["authorities"], seen["zones"]) == ("/usr/lib/ssl/certs", "/usr/share/zoneinfo")
    assert f"openssl-{seen['openssl']}-" in interpreter.PINS.read_text()
    assert "LD_" not in seen["child"]
    with subprocess.Popen([python, "-c", WAIT], stdout=subprocess.PIPE) as process:
        try:
            process.stdout.readline()
            assert b"waiting_here" in subprocess.check_output([python, "-m", "asyncio", "ps", str(process.pid)])
        finally:
            process.kill()


@pytest.mark.slow
@pytest.mark.parametrize(("content", "reason"), [(b"other", "does not have the hash"), (None, "404")])
def test_a_mirror_with_other_files_is_refused(tmp_path: Path, monkeypatch, content: bytes | None, reason: str) -> None:
    if content:
        (file := tmp_path / "t/secret" / next(iter(interpreter.pinned("arm64")))).parent.mkdir(parents=True)
        file.write_bytes(content)
    handler = functools.partial(http.server.SimpleHTTPRequestHandler, directory=tmp_path)
    with http.server.HTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever).start()
        monkeypatch.setenv("FLOTA_CONDA_CHANNEL", f"http://127.0.0.1:{server.server_port}/t/secret")
        try:
            with pytest.raises(
                BadPackage, match=f"^Python could not be fetched from the mirror: .*{reason}"
            ) as refusal:
                libraries.fetch_python("arm64", tmp_path)
        finally:
            server.shutdown()
    assert not (tmp_path / "python").exists()
    assert "secret" not in str(refusal.value)
    assert ".conda" in str(refusal.value)


@pytest.mark.parametrize("mirror", ["mirror.test/t/secret/conda-forge", "me:secret@mirror.test", "/srv/secret"])
def test_a_mirror_must_be_a_url(monkeypatch, mirror: str) -> None:
    monkeypatch.setenv("FLOTA_CONDA_CHANNEL", mirror)
    with pytest.raises(ValueError, match=r"^an HTTP or HTTPS URL is needed$"):
        interpreter.channel()
    monkeypatch.setenv("FLOTA_CONDA_CHANNEL", f"https://{mirror}")
    assert interpreter.channel() == f"https://{mirror}"
