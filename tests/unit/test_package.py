"""Installation: dependency versions for the generated modules, Debian packages and systemd files."""

import os
import re
import subprocess
import sys
import tomllib
from collections.abc import Sequence
from importlib.metadata import packages_distributions
from pathlib import Path

import pytest

from flota.admin.machine import installation
from flota.admin.packaging.libraries import files_below

ROOT = Path(__file__).resolve().parents[2]
PROTO = ROOT / "proto/flota/v1"


def numbers(version: str) -> tuple[int, ...]:
    return tuple(int(part) for part in version.split("."))


def lowest(library: str) -> tuple[int, ...]:
    wanted = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    [bound] = [found[1] for each in wanted if (found := re.fullmatch(rf"{library}>=([\d.]+)(,<.*)?", each))]
    return numbers(bound)


def test_minimum_dependency_versions_match_the_generated_modules() -> None:
    grpc = {
        re.search(r"GRPC_GENERATED_VERSION = '([\d.]+)'", file.read_text())[1] for file in PROTO.glob("*_pb2_grpc.py")
    }
    protobuf = {
        ".".join(re.search(r"Domain\.PUBLIC,\s+(\d+),\s+(\d+),\s+(\d+),", file.read_text()).groups())
        for file in PROTO.glob("*_pb2.py")
    }
    assert lowest("grpcio") == max(map(numbers, grpc))
    assert lowest("protobuf") == max(map(numbers, protobuf))


def test_setup_installs_units_for_this_executable_idempotently(tmp_path: Path) -> None:
    written = installation.place(Path("/home/me/tools/flota/bin/flota"), tmp_path)
    unit = tmp_path / "systemd/system/flota.service"
    assert {unit, tmp_path / "sysctl.d/60-flota.conf"} <= set(written)
    assert "\nExecStart=/home/me/tools/flota/bin/flota daemon\n" in unit.read_text()
    assert installation.place(Path("/home/me/tools/flota/bin/flota"), tmp_path) == []
    assert installation.place(Path("/opt/other/bin/flota"), tmp_path) == [p for p in written if p.suffix == ".service"]


def test_setup_names_the_debian_packages_that_are_missing() -> None:
    def dpkg(command: Sequence[str]) -> tuple[int, str]:
        there = [name for name in command[3:] if name not in ("nftables", "conmon")]
        lines = [f"{name} installed" for name in there]
        # A removed package whose configuration remains, and a package with an architecture suffix.
        return 1, "\n".join(["conmon config-files", "crun:amd64 installed", *lines])

    assert installation.missing_packages(dpkg) == ["conmon", "nftables"]
    with pytest.raises(FileNotFoundError):
        installation.missing_packages(lambda command: (127, "no such file"))


@pytest.mark.parametrize(("refusals", "status"), [(2, 0), (99, 1)])
def test_the_install_script_waits_for_an_apt_that_is_busy(tmp_path: Path, refusals: int, status: int) -> None:
    """apt is often locked on a newly provisioned machine."""
    busy = "{ echo 'E: Could not get lock x'; exit 100; }"
    for name, script in (("apt-get", f"echo $* >> said; [ $(wc -l < said) -gt {refusals} ] || {busy}"), ("sleep", "")):
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    _, begin, rest = (ROOT / "tools/deb/install.sh").read_text().partition("log=$(mktemp)")
    steps = f"set -eu; fail() {{ exit 1; }}; {begin}{rest.partition('flota --version')[0]}"
    path = f"{tmp_path}:{os.environ['PATH']}"
    done = subprocess.run(["sh", "-c", steps], cwd=tmp_path, env={"PATH": path}, capture_output=True, text=True)
    assert done.returncode == status
    assert done.stderr.count("waiting") == 1


def test_the_package_leaves_forwarding_to_the_worker() -> None:
    """The worker restricts forwarding to flota's networks only if it enabled it itself (overlay/firewall/router.py)."""
    texts = [text for path, text in installation.wanted_files(Path("flota")) if path.parent.name == "sysctl.d"]
    assert texts
    assert [line for text in texts for line in text.splitlines() if re.match(r"net\..*forward", line)] == []


def test_the_wheel_includes_every_file_of_the_package() -> None:
    patterns = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["setuptools"]["package-data"]
    top = ROOT / "flota"
    files = {top / name for name, _ in files_below(top)}
    packages = {file.parent for file in files if file.name == "__init__.py" and "examples" not in file.parts}
    shipped = {
        file
        for package in packages
        for pattern in ("*.py", *patterns["*"], *patterns.get(".".join(package.relative_to(ROOT).parts), ()))
        for file in package.glob(pattern)
    }
    assert files - shipped == set()


ON_MACOS = """
import importlib, os, pkgutil, select, socket, sys
for name in sys.argv[1:]:
    sys.modules[name] = None
import asyncio, grpc.aio
for module, names in (
    (os, "O_PATH O_TMPFILE memfd_create pidfd_open getxattr setxattr fdatasync pipe2 sched_getaffinity waitid"),
    (socket, "SO_PEERCRED AF_NETLINK TCP_USER_TIMEOUT SOCK_CLOEXEC SOCK_NONBLOCK"),
    (select, "epoll"),
):
    for name in names.split():
        vars(module).pop(name, None)
for room in ("cli", "client", "dashboard", "specs", "stacks"):
    for found in pkgutil.walk_packages(importlib.import_module(f"flota.{room}").__path__, f"flota.{room}."):
        if not found.name.endswith("__main__"):
            importlib.import_module(found.name)
import flota.docker_api.swarm_reader, flota.simulation.report
from flota.cli.main import main
sys.platform = "darwin"
sys.exit(main(["daemon", "--image-max-age", "never"]))
"""


@pytest.mark.slow
def test_client_commands_import_no_linux_only_modules() -> None:
    wanted = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    of_nodes = {re.split("[<>]", each)[0] for each in wanted if each.endswith("sys_platform == 'linux'")}
    # aiohttp and requests depend on these, so clients have them too.
    of_nodes -= {"aiohappyeyeballs", "urllib3"}
    modules = [module for module, names in packages_distributions().items() if of_nodes & set(names)]
    assert {"re2", "uvloop", "zlib_ng"} <= set(modules)
    done = subprocess.run([sys.executable, "-c", ON_MACOS, *modules], capture_output=True, text=True)
    assert done.stderr == "flota: the daemon needs Linux: run the command on a node, or on another Linux machine\n"
