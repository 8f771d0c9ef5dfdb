"""Building the Debian package, with real uv and pip and an index of one small library."""

import hashlib
import io
import itertools
import re
import subprocess
import tarfile
import tomllib
import zipfile
from pathlib import Path

import pytest
import zstandard

from flota.cli.packaging import libraries
from flota.cli.packaging.contents import _control, make_package
from flota.cli.packaging.versions import debian_version, is_newer
from flota.integrations.package_files import BadPackage, describe

ROOT = Path(__file__).resolve().parents[4]
UV = ROOT / ".cache/uv/bin/uv"
PYTHONS = [python.replace(".", "") for python in libraries.PYTHONS]


@pytest.fixture
def index(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder of wheels, configured as the only package index."""
    (folder := tmp_path / "index").mkdir()
    hashes = ""
    for python, processor in itertools.product(PYTHONS, ("x86_64", "aarch64")):
        tag = f"cp{python}-cp{python}-manylinux_2_28_{processor}"
        with zipfile.ZipFile(path := folder / f"tiny-1-{tag}.whl", "w") as wheel:
            wheel.writestr("tiny/__init__.py", "")
            wheel.writestr(f"tiny/fast.cpython-{python}-{processor}-linux-gnu.so", tag)
            for abi in ("abi3", f"abi3t-{processor}-linux-gnu"):
                wheel.writestr(f"cryptography/hazmat/bindings/_rust.{abi}.so", "")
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
    data = zstandard.ZstdDecompressor().decompressobj().decompress(member[48:])
    with tarfile.open(fileobj=io.BytesIO(data)) as tar:
        return {one.name.removeprefix("./"): one for one in tar}


@pytest.mark.slow
def test_a_package_for_another_architecture_is_complete_and_reproducible(index: Path, only, tmp_path: Path) -> None:
    only("uv")
    made = make_package("1.2+3", "arm64", tmp_path / "first")
    assert (describe(made).version, describe(made).architecture) == ("1.2+3", "arm64")
    found, site = members(made), "usr/lib/flota/package/lib/site-packages"
    assert [name.rpartition("cpython-")[2] for name in found if name.endswith(".so")] == [
        f"{site}/cryptography/hazmat/bindings/_rust.abi3.so",
        *(f"{python}-aarch64-linux-gnu.so" for python in PYTHONS),
    ]
    for name in (
        *(
            f"{site}/flota/{name}"
            for name in ("worker/upgrade.sh", "model/ids.py", "v1/specs.proto", "cli/packaging/uv.lock")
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
    with zipfile.ZipFile(index / "tiny-1-cp312-cp312-manylinux_2_28_aarch64.whl", "a") as wheel:
        wheel.writestr("tiny/other.py", "")
    with pytest.raises(BadPackage, match=r"(?i)could not be fetched: .*hash"):
        libraries.fetch_libraries("arm64", tmp_path)
    assert (tmp_path / "3.11/tiny/fast.cpython-311-aarch64-linux-gnu.so").exists()
    assert not (tmp_path / "3.12/tiny").exists()


def test_the_package_supports_every_python_that_has_all_wheels() -> None:
    needed = re.findall(r"^(\S+)==", libraries.requirements(), re.MULTILINE)
    locked = [entry for entry in tomllib.loads((ROOT / "uv.lock").read_text())["package"] if entry["name"] in needed]

    def has_wheels(minor: int, processor: str) -> bool:
        fits = re.compile(rf"-none-any|-(cp3{minor}|abi3)-manylinux.*{processor}")
        return all(any(fits.search(wheel["url"]) for wheel in entry["wheels"]) for entry in locked)

    for processor in libraries.PROCESSORS.values():
        assert tuple(f"3.{minor}" for minor in range(11, 30) if has_wheels(minor, processor)) == libraries.PYTHONS


def test_postinst_follows_the_default_python_only_to_a_supported_version(tmp_path: Path) -> None:
    script = _control("1", "amd64", {})["postinst"].content.decode()
    script = script.replace("/usr/", f"{tmp_path}/").replace("/run/", f"{tmp_path}/")
    link, default = tmp_path / "lib/flota/1/bin/python", tmp_path / "bin/python3"
    for path in (link, default):
        path.parent.mkdir(parents=True)
    for installed, chosen in (("3.13", "3.13"), ("3.12", "3.12"), ("3.99", "3.13")):
        default.with_name(f"python{installed}").touch(0o755)
        default.unlink(missing_ok=True)
        default.symlink_to(f"python{installed}")
        subprocess.run(["sh", "-c", script, "postinst", "triggered"], check=True)
        assert link.readlink().name == f"python{chosen}"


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
