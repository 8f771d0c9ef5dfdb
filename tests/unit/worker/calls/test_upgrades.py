"""How a node reports its release and installs another. Shell scripts stand in for apt and systemd."""

import asyncio
import fcntl
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from flota.integrations.package_files import describe
from flota.rpc.errors import FailedPrecondition, InvalidArgument, NotFound
from flota.v1.upgrades_pb2 import (
    BeginUpgradeRequest,
    CheckReleasesRequest,
    GetPackageRequest,
    NodeRelease,
    Package,
    PackagePart,
    Upgrade,
)
from flota.worker.calls.upgrades import UpgradeServicer
from tests.unit.debs import deb

PROGRAMS = {
    "apt-get": """
case "$1" in
  update) echo "Err: no answer" >&2; exit ${update:-0} ;;
  install) [ "$2" != -qs ] || exit 0
    [ -z "$(ls "$HERE/updates")" ] || { echo "E: dpkg was interrupted"; cat "$HERE/gate"; exit 100; }
    echo "$@" >> "$HERE/installed"; cat "$HERE/gate"; echo "E: broken"; exit ${install:-0} ;;
esac""",
    "apt-cache": """
case "$1" in
  policy) printf 'flota:\\n  Installed: 1.0\\n  Candidate: 2.0\\n  Version table:\\n' ;;
  madison) printf ' flota | 2.0 | file:/repository stable/main amd64 Packages\\n flota | 1.0 | file:/x stable\\n' ;;
esac""",
    "dpkg": 'case "$*" in *"--configure -a") rm "$HERE"/updates/* ;; *) echo amd64 ;; esac',
    "dpkg-query": 'case "$2" in *Status*) printf "${dpkg:-1.0 installed}" ;; *) printf 1.0 ;; esac',
    "systemd-run": """
while case "$1" in --*) ;; *) false ;; esac; do shift; done
exec setsid --fork "$@" >/dev/null 2>&1 """,
}


@pytest.fixture
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A folder with the fake programs. An installation blocks until the FIFO `gate` is written and closed."""
    for name, text in PROGRAMS.items():
        program = tmp_path / "bin" / name
        program.parent.mkdir(exist_ok=True)
        program.write_text(f"#!/bin/sh\n{text.strip()}\n")
        program.chmod(0o755)
    os.mkfifo(tmp_path / "gate")
    monkeypatch.setenv("PATH", f"{tmp_path}/bin:{os.environ['PATH']}")
    monkeypatch.setenv("HERE", str(tmp_path))
    # dpkg's journal.
    (tmp_path / "updates").mkdir()
    monkeypatch.setenv("DPKG_ADMINDIR", str(tmp_path))
    yield tmp_path
    # Unblock any installation that still reads the FIFO.
    os.close(os.open(tmp_path / "gate", os.O_RDWR | os.O_NONBLOCK))


def servicer(here: Path, version: str = "1.0") -> UpgradeServicer:
    return UpgradeServicer(here / "upgrade", Path("/usr/lib/flota", version))


async def asked(one: UpgradeServicer, offers: bool = False) -> NodeRelease:
    [release] = [release async for release in one.CheckReleases(CheckReleasesRequest(offers=offers), None)]
    return release


async def goes_on(here: Path, one: UpgradeServicer, text: str) -> Upgrade:
    """Let apt print `text` and exit. Wait for its lock to be released, and return the upgrade's status."""
    # The write returns once apt reads the FIFO. The installation holds the lock by then.
    await asyncio.to_thread((here / "gate").write_text, text)
    with (here / "upgrade/lock").open() as lock:
        await asyncio.to_thread(fcntl.flock, lock, fcntl.LOCK_EX)
    return (await asked(one)).upgrade


async def test_the_running_release_and_apts_offers_are_reported(here: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    release = await asked(servicer(here), offers=True)
    assert (release.running, release.offered, list(release.available)) == ("1.0", "2.0", ["2.0", "1.0"])
    assert not release.warning
    assert not release.HasField("upgrade")
    monkeypatch.setenv("update", "100")
    release = await asked(servicer(here), offers=True)
    assert (release.offered, release.warning) == ("2.0", "apt-get: Err: no answer")
    (here / "bin/apt-cache").write_text("#!/bin/sh\n[ $1 = madison ] || echo '  Candidate: 1.0'\n")
    release = await asked(servicer(here), offers=True)
    assert (release.running, release.offered, list(release.available)) == ("1.0", "", [])


async def test_an_installation_runs_independently_of_the_worker(here: Path) -> None:
    one, order = servicer(here), BeginUpgradeRequest(version="2.0")
    assert (await one.BeginUpgrade(order, None)).state == Upgrade.STATE_INSTALLING
    # A retry after a lost response is idempotent.
    assert (await one.BeginUpgrade(order, None)).state == Upgrade.STATE_INSTALLING
    with pytest.raises(FailedPrecondition, match=r"flota 2\.0 is being installed there at the moment"):
        await one.BeginUpgrade(BeginUpgradeRequest(version="1.0"), None)
    upgrade = await goes_on(here, one, "Unpacking\n")
    assert (upgrade.state, upgrade.version, upgrade.output) == (Upgrade.STATE_INSTALLED, "2.0", "Unpacking\nE: broken")
    [line] = (here / "installed").read_text().splitlines()
    assert line.endswith(" flota=2.0")
    assert "--reinstall" not in line
    # The upgraded worker reports the same outcome.
    after = await asked(servicer(here, "2.0"))
    assert (after.running, after.upgrade) == ("2.0", upgrade)


async def test_failed_and_interrupted_installations_are_reported_and_can_be_retried(
    here: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("install", "100")
    one = servicer(here)
    await one.BeginUpgrade(BeginUpgradeRequest(version="1.0"), None)
    upgrade = await goes_on(here, one, "")
    assert (upgrade.state, upgrade.output) == (Upgrade.STATE_FAILED, "E: broken")
    assert "--reinstall" in (here / "installed").read_text()
    # Simulate a crash and quick reboot during the installation.
    (here / "upgrade/outcome").unlink()
    (here / "updates/0001").touch()
    assert (await asked(one)).upgrade.state == Upgrade.STATE_INTERRUPTED
    monkeypatch.delenv("install")
    await one.BeginUpgrade(BeginUpgradeRequest(version="1.0"), None)
    assert (await goes_on(here, one, "")).state == Upgrade.STATE_INSTALLED
    # Simulate a crash before the script started.
    for name in ("outcome", "log"):
        (here / "upgrade" / name).unlink()
    assert (await asked(one)).upgrade.state == Upgrade.STATE_INSTALLING
    os.utime(here / "upgrade/version", (0, 0))
    assert (await asked(one)).upgrade.state == Upgrade.STATE_INTERRUPTED


async def test_refusals_change_nothing(here: Path) -> None:
    one = servicer(here)
    for version, refusal, words in (
        ("", InvalidArgument, "invalid version ''"),
        ("2.0 -oDir=/", InvalidArgument, "invalid version '2.0 -oDir=/'"),
        ("3.0", NotFound, r"its package sources have no flota 3\.0: there is 2\.0, 1\.0"),
    ):
        with pytest.raises(refusal, match=words):
            await one.BeginUpgrade(BeginUpgradeRequest(version=version), None)
    (here / "bin/systemd-run").write_text("#!/bin/sh\necho Failed to connect to bus >&2\nexit 1\n")
    with pytest.raises(FailedPrecondition, match="systemd-run: Failed to connect to bus"):
        await one.BeginUpgrade(BeginUpgradeRequest(version="2.0"), None)
    assert not (await asked(one)).HasField("upgrade")
    by_hand = UpgradeServicer(here / "upgrade", Path("/opt/flota"))
    assert "run flota setup" in (await asked(by_hand, offers=True)).error
    with pytest.raises(FailedPrecondition, match="no Debian package"):
        await by_hand.BeginUpgrade(BeginUpgradeRequest(version="2.0"), None)


async def put(one: UpgradeServicer, file: Path, data: bytes | None = None) -> Package:
    content = await asyncio.to_thread(file.read_bytes) if data is None else data

    async def parts():
        yield PackagePart(package=describe(file))
        yield PackagePart(data=content)

    return await one.PutPackage(parts(), None)


async def test_a_stored_package_is_served_and_installed_without_an_apt_source(here: Path) -> None:
    one = servicer(here)
    for number, version in enumerate(("1.0", "3.0", "4.0", "5.0")):
        await put(one, deb(here / "file", version))
        os.utime(here / f"upgrade/packages/flota_{version}_amd64.deb", (number, number))
    # The node keeps the running release's package and the two most recently received.
    assert list((await asked(one, offers=True)).available) == ["2.0", "1.0", "5.0", "4.0"]
    first, *rest = [part async for part in one.GetPackage(GetPackageRequest(version="5.0"), None)]
    assert (first.package, b"".join(part.data for part in rest)) == (
        describe(here / "file"),
        (here / "file").read_bytes(),
    )
    with pytest.raises(NotFound):
        await anext(one.GetPackage(GetPackageRequest(version="../3.0"), None))
    await one.BeginUpgrade(BeginUpgradeRequest(version="5.0"), None)
    with pytest.raises(FailedPrecondition, match="is being installed"):
        await put(one, here / "file")
    assert (await goes_on(here, one, "")).state == Upgrade.STATE_INSTALLED
    assert (here / "installed").read_text().endswith(f" {here}/upgrade/packages/flota_5.0_amd64.deb\n")


async def test_a_package_replaces_an_installation_that_failed_halfway(
    here: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    one = servicer(here)
    assert not (await asked(one)).unfinished
    for state in ("1.0 unpacked", "2.0 installed", "2.0 half-configured"):
        monkeypatch.setenv("dpkg", state)
        assert (await asked(one)).unfinished == f"dpkg has flota {state}"
    # In this state, the running release can no longer be repackaged.
    await put(one, deb(here / "file", "3.0"))
    await one.BeginUpgrade(BeginUpgradeRequest(version="3.0"), None)
    assert (await goes_on(here, one, "")).state == Upgrade.STATE_INSTALLED


async def test_a_package_that_differs_from_its_announcement_is_discarded(here: Path) -> None:
    one, file = servicer(here), deb(here / "file", "3.0", data=b"payload!")
    whole = file.read_bytes()
    for data, words in (
        (whole[:-3], "incomplete"),
        (whole + b"x", "longer than"),
        (whole.replace(b"payload!", b"altered!"), "not the announced one"),
    ):
        with pytest.raises(InvalidArgument, match=words):
            await put(one, file, data)
    with pytest.raises(InvalidArgument, match="needs a package for amd64"):
        await put(one, deb(here / "arm", "3.0", "arm64"))
    assert list((here / "upgrade/packages").iterdir()) == []
