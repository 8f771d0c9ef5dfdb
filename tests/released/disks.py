"""Boots labs from the stored disks of earlier releases, and installs those releases from the git history."""

import shutil
import subprocess
import sys
import sysconfig
import tomllib
import venv
from pathlib import Path
from typing import NamedTuple

from flota.lab import Lab, busybox
from tests.cluster.labs import fork_commands
from tests.needs import lacking
from tests.released.versions import COMMITS

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
# tar options that keep overlayfs's extended attributes and the numeric owners.
KEEPING = ["--xattrs", "--xattrs-include=*", "--numeric-owner"]
# The busybox binary in image layers and the build cache. It is empty in the archives.
BUSYBOX = "flota/**/bin/busybox"


class Stored(NamedTuple):
    """A lab's stored disks. The subnet is fixed, because the nodes have stored their addresses."""

    release: str
    managers: int
    workers: int
    subnet: str
    # The name under which the lab ran. It is its folder in the archive, and part of its state directories' paths.
    name: str


LABS = {
    "0.1.0-initial": Stored("0.1.0-initial", 3, 1, "198.19.200.0/24", "rel"),
    "0.1.0-locked": Stored("0.1.0-initial", 1, 0, "198.19.201.0/24", "locked"),
    "0.1.0": Stored("0.1.0", 3, 1, "198.19.202.0/24", "rel2"),
    "0.2.0": Stored("0.2.0", 3, 1, "198.19.203.0/24", "rel3"),
    "0.3.0": Stored("0.3.0", 3, 1, "198.19.204.0/24", "rel4"),
    "0.4.0": Stored("0.4.0", 3, 1, "198.19.205.0/24", "rel5"),
    "0.5.0": Stored("0.5.0", 3, 1, "198.19.206.0/24", "rel6"),
    "0.6.0": Stored("0.6.0", 3, 1, "198.19.207.0/24", "rel7"),
    "0.7.0": Stored("0.7.0", 3, 1, "198.19.208.0/24", "rel8"),
    "0.8.0": Stored("0.8.0", 3, 1, "198.19.209.0/24", "rel9"),
    "0.9.0": Stored("0.9.0", 3, 1, "198.19.210.0/24", "rel10"),
    "0.10.0": Stored("0.10.0", 3, 1, "198.19.211.0/24", "rel11"),
    "0.11.0": Stored("0.11.0", 3, 1, "198.19.212.0/24", "rel12"),
    "0.12.0": Stored("0.12.0", 3, 1, "198.19.213.0/24", "rel13"),
}


def boot(key: str) -> Lab:
    """Boot one of LABS with the current flota."""
    version, managers, workers, subnet, name = LABS[key]

    def furnish(disks: Path) -> None:
        archive = HERE / version / "disks.tar.xz"
        subprocess.run(["tar", "-C", disks, *KEEPING, "--strip-components=1", "-xpJf", archive, name], check=True)
        program = busybox.executable().read_bytes()
        for file in disks.glob(f"*/{BUSYBOX}"):
            file.write_bytes(program)

    lab = Lab.up(name, managers, workers, subnet=subnet, furnish=furnish, forked=True)
    fork_commands(lab)
    return lab


def release(directory: Path, version: str, *, with_tests: bool = False) -> Path:
    """A virtual environment with a release from the history, and with today's libraries. A commit will do too."""
    commit = COMMITS.get(version, version)
    unused = [] if with_tests else [f":(exclude){folder}" for folder in ("tests", "docs", "bench")]
    archive = subprocess.run(["git", "archive", commit, ".", *unused], cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        lacking(f"commit {commit} in this clone ({archive.stderr.decode().strip()})")
    source, environment = directory / "source", directory / "environment"
    source.mkdir(parents=True, exist_ok=True)
    subprocess.run(["tar", "-C", source, "-x"], input=archive.stdout, check=True)
    _share_bytecode(source, ROOT / "build/bytecode" / commit)
    venv.create(environment, symlinks=True, with_pip=False)
    libraries = Path(sysconfig.get_path("purelib"))
    own = environment / libraries.relative_to(sys.prefix)
    import_root = source / ".src" if (source / ".src").exists() else source
    (own / "release.pth").write_text(f"{import_root}\n{libraries}\n")
    if not (source / "flota/base/linux_calls.py").exists():
        # The tests have a sitecustomize of their own on PYTHONPATH, which would hide one in here.
        shutil.copy(HERE / "missing_calls.py", own)
        (own / "missing_calls.pth").write_text("import missing_calls\n")
    command = environment / "bin/flota"
    command.write_text(
        f"#!{environment}/bin/python -P\nimport sys\nfrom flota.cli.main import main\nsys.exit(main())\n"
    )
    command.chmod(0o755)
    return environment


def _share_bytecode(source: Path, cache: Path) -> None:
    """Let all copies of a release compile each module only once. Their files have the same times and sizes."""
    for package in source.rglob("__init__.py"):
        shared = cache / package.parent.relative_to(source)
        shared.mkdir(parents=True, exist_ok=True)
        package.with_name("__pycache__").symlink_to(shared)


def give_own_version(directory: Path) -> None:
    """Make the release in `directory` report its own version. Managers infer a worker's features from the version.

    Otherwise the release would find the current flota's metadata among the libraries.
    """
    version = tomllib.loads((directory / "source/pyproject.toml").read_text())["project"]["version"]
    own = directory / "environment" / Path(sysconfig.get_path("purelib")).relative_to(sys.prefix)
    (metadata := own / f"flota-{version}.dist-info").mkdir()
    (metadata / "METADATA").write_text(f"Metadata-Version: 2.1\nName: flota\nVersion: {version}\n")


def install(directory: Path, version: str) -> Path:
    """Return the environment of a release whose nodes report that version."""
    environment = release(directory, version)
    give_own_version(directory)
    return environment
