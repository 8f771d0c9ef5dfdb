"""Building the Debian package, with real uv and pip and an index of one small library. See also test_interpreter.py."""

import hashlib
import io
import itertools
import re
import shutil
import subprocess
import tarfile
import zipfile
from compression import zstd
from pathlib import Path

import pytest

from flota.admin.packaging import contents, interpreter, libraries
from flota.admin.packaging.contents import _control, make_package
from flota.admin.packaging.versions import debian_version, is_newer
from flota.integrations.package_files import BadPackage, describe

ROOT = Path(__file__).resolve().parents[4]
UV = ROOT / ".cache/uv/bin/uv"
PYTHON = interpreter.VERSION.replace(".", "")


@pytest.fixture
def index(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder of wheels, configured as the only package index."""
    (folder := tmp_path / "index").mkdir()
    hashes = ""
    for processor in ("x86_64", "aarch64"):
        tag = f"cp{PYTHON}-cp{PYTHON}-manylinux_2_28_{processor}"
        with zipfile.ZipFile(path := folder / f"tiny-1-{tag}.whl", "w") as wheel:
            wheel.writestr("tiny/__init__.py", "")
            wheel.writestr(f"tiny/fast.cpython-{PYTHON}-{processor}-linux-gnu.so", tag)
            # cryptography's only module for Python 3.15.
            wheel.writestr(f"cryptography/hazmat/bindings/_rust.abi3t-{processor}-linux-gnu.so", "")
            wheel.writestr("tiny-1.dist-info/METADATA", "Metadata-Version: 2.1\nName: tiny\nVersion: 1\n")
            wheel.writestr("tiny-1.dist-info/WHEEL", f"Wheel-Version: 1.0\nRoot-Is-Purelib: false\nTag: {tag}\n")
            wheel.writestr("tiny-1.dist-info/RECORD", "")
        hashes += f" --hash=sha256:{hashlib.sha256(path.read_bytes()).hexdigest()}"
    (tmp_path / "uv.toml").write_text(f'no-index = true\nno-cache = true\nfind-links = ["{folder}"]\n')
    monkeypatch.setenv("UV_CONFIG_FILE", str(tmp_path / "uv.toml"))
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    monkeypatch.setenv("PIP_FIND_LINKS", str(folder))
    monkeypatch.setattr(libraries, "requirements", lambda: f"tiny==1{hashes}\n")
    return folder


@pytest.fixture
def only(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """Return a function that leaves only the given installer on PATH, without dpkg."""

    def use(program: str) -> None:
        if not UV.with_name(program).exists():
            pytest.skip(f"no {program}")
        (tmp_path / "bin").mkdir()
        (tmp_path / "bin" / program).symlink_to(UV.with_name(program))
        monkeypatch.setenv("PATH", str(tmp_path / "bin"))

    return use


def members(package: Path) -> dict[str, tarfile.TarInfo]:
    _, _, member = package.read_bytes().partition(b"data.tar.zst")
    data = zstd.ZstdDecompressor().decompress(member[48:])
    with tarfile.open(fileobj=io.BytesIO(data)) as tar:
        return {one.name.removeprefix("./"): one for one in tar}


@pytest.mark.slow
def test_a_package_for_another_architecture_is_complete_and_reproducible(
    index: Path, only, tmp_path: Path, monkeypatch
) -> None:
    only("uv")
    (python := tmp_path / "python").touch(0o755)
    monkeypatch.setattr(contents, "fetch_python", lambda architecture, scratch: {"bin/python3.15": python})
    made = make_package("1.2+3", "arm64", tmp_path / "first")
    assert (describe(made).version, describe(made).architecture) == ("1.2+3", "arm64")
    found, site = members(made), "usr/lib/flota/package/lib/site-packages"
    assert [name for name in found if name.endswith(".so")] == [
        f"{site}/cryptography/hazmat/bindings/_rust.abi3t-aarch64-linux-gnu.so",
        f"{site}/tiny/fast.cpython-{PYTHON}-aarch64-linux-gnu.so",
    ]
    assert found["usr/lib/flota/package/bin/python"].linkname == "python3.15"
    assert found["usr/lib/flota/package/bin/python3.15"].mode == 0o755
    assert found["usr/lib/flota/package/lib/python3.15/site-packages"].linkname == "../site-packages"
    for name in (
        *(
            f"{site}/flota/{name}"
            for name in ("worker/upgrade.sh", "specs/ids.py", "v1/specs.proto", "admin/packaging/uv.lock")
        ),
        "usr/lib/systemd/system/flota.service",
        "usr/share/man/man1/flota-node-add.1.gz",
        "usr/share/doc/flota/copyright",
    ):
        assert (found[name].isreg(), found[name].mode) == (True, 0o644), name
    assert found["usr/share/doc/flota/examples/microservices/build"].mode == 0o755
    assert {one.uid for one in found.values()} == {0}
    assert describe(make_package("1.2+3", "arm64", tmp_path / "second")) == describe(made)


@pytest.mark.slow
@pytest.mark.parametrize("installer", ["uv", "pip3"])
def test_a_wheel_with_another_hash_is_refused(index: Path, only, tmp_path: Path, installer: str) -> None:
    only(installer)
    with zipfile.ZipFile(index / f"tiny-1-cp{PYTHON}-cp{PYTHON}-manylinux_2_28_aarch64.whl", "a") as wheel:
        wheel.writestr("tiny/other.py", "")
    with pytest.raises(BadPackage, match=r"(?i)could not be fetched: .*hash"):
        libraries.fetch_libraries("arm64", tmp_path)
    assert not (tmp_path / "libraries/tiny").exists()


def test_postinst_keeps_a_former_version_only_while_a_command_runs_it(tmp_path: Path) -> None:
    script = _control("3", "amd64", {})["postinst"].content.decode()
    script = re.sub(r"/(usr|run|etc|opt)/", rf"{tmp_path}/\1/", f"deb_helper() {{ :; }}\n{script}")
    script = script.replace("deb-systemd-helper", "deb_helper")
    home = tmp_path / "usr/lib/flota"
    for version, program in (("1", "sleep"), ("2", "sleep"), ("package", "true")):
        (home / version / "bin").mkdir(parents=True)
        shutil.copy(shutil.which(program), home / version / "bin/python")

    def left_by_postinst() -> list[str]:
        subprocess.run(["sh", "-c", script, "postinst", "configure"], check=True)
        return sorted(path.name for path in home.iterdir())

    with subprocess.Popen(["sleep", "600"], executable=home / "2/bin/python") as command:
        try:
            assert left_by_postinst() == ["2", "3", "current", "package"]
        finally:
            command.kill()
    assert left_by_postinst() == ["3", "current", "package"]


def test_of_amazons_apis_only_route_53_is_packaged(tmp_path: Path, monkeypatch) -> None:
    kept = ["botocore/client.py", "botocore/data/endpoints.json", "botocore/data/route53/1/service-2.json.gz"]
    dropped = ["botocore/data/route53domains/1/service-2.json.gz", "boto3/data/s3/1/resources-1.json"]
    for name in (*kept, *dropped):
        (file := tmp_path / "libraries" / name).parent.mkdir(parents=True, exist_ok=True)
        file.touch()
    monkeypatch.setattr(libraries, "_install", lambda *_: None)
    assert list(libraries.fetch_libraries("amd64", tmp_path)) == kept


def test_the_requirements_match_uv_export() -> None:
    export = [UV, "export", "--frozen", "--no-dev", "--no-emit-project", "--project", ROOT]
    exported = subprocess.run(export, capture_output=True, text=True, check=True).stdout
    ours = libraries.requirements()
    pins = re.compile(r"^\S+==\S+", re.MULTILINE)
    assert set(pins.findall(ours)) == set(pins.findall(exported))
    assert set(re.findall(r"sha256:\w+", ours)) <= set(re.findall(r"sha256:\w+", exported))


@pytest.mark.parametrize(
    ("version", "architecture"), [("one", "amd64"), ("1-", "amd64"), ("1.0:2", "amd64"), ("1", "mips")]
)
def test_an_invalid_version_or_architecture_is_refused(tmp_path: Path, version: str, architecture: str) -> None:
    with pytest.raises(BadPackage, match="invalid"):
        make_package(version, architecture, tmp_path)


def test_the_order_of_versions() -> None:
    releases = map(debian_version, ("0.3.0.dev1", "0.3.0a1", "0.3.0rc1", "0.3.0", "0.3.0+1", "0.3.0+next"))
    ordered = ["0.2.0", "0.2.0-1", "0.2.0a", "0.2.0+1", *releases, "0.3.1", "0.10.0", "1:0.1"]
    for older, newer in itertools.combinations(ordered, 2):
        assert (is_newer(newer, older), is_newer(older, newer)) == (True, False), (older, newer)
    assert not is_newer("1.0", "0:1.00-0")
    assert not is_newer("0:1.00-0", "1.0")


@pytest.mark.parametrize(
    ("version", "is_accepted"),
    [("2.6.12-1+deb12u2", True), ("2.8.5-1ubuntu3", False), ("2.8.16-0ubuntu0.24.04.3", True), ("3.0.11-1", True)],
)
def test_the_package_refuses_a_haproxy_that_hides_cut_off_responses(version: str, is_accepted: bool) -> None:
    control = _control("1", "amd64", {})["control"].content.decode()
    alternatives = re.findall(r"haproxy \((\S+) (\S+)\)", control)
    statuses = [subprocess.run(["dpkg", "--compare-versions", version, *one]).returncode for one in alternatives]
    assert (0 in statuses) == is_accepted
