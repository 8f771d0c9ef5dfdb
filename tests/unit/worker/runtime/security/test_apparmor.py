"""The default AppArmor profile: which containers get it, and what it allows according to Debian's parser."""

import re
import subprocess
from dataclasses import replace

import pytest

from flota.worker.runtime.security import apparmor
from tests.needs import TOOLS
from tests.unit.worker.runtime.bundles import MACHINE, configuration, container

PARSER = TOOLS["apparmor_parser"]
# Bits of a rule for files: parser/parser.h and the kernel's apparmor/include/file.h.
EXECUTE, WRITE, READ, LINK, LOCK = 1, 2, 4, 16, 32


@pytest.mark.parametrize(
    ("wanted", "loaded", "has"),
    [
        ("", True, "flota-default"),
        ("docker-default", True, "flota-default"),
        ("unconfined", True, None),
        ("mine", True, "mine"),
        ("", False, None),
        ("mine", False, "mine"),
    ],
)
def test_the_profile_depends_on_the_spec_and_on_whether_the_default_is_loaded(
    wanted: str, loaded: bool, has: str | None
) -> None:
    machine = replace(MACHINE, apparmor=True, apparmor_profile=loaded)
    process = configuration(container(command=["x"], apparmor=wanted), machine)["process"]
    assert process.get("apparmorProfile") == has


@pytest.fixture(scope="module")
def rules() -> list[tuple[re.Pattern[str], int, bool]]:
    """The profile's file rules as (path pattern, permission bits, whether the rule denies)."""
    command = [PARSER, "--skip-kernel-load", "--skip-cache", "--config-file=/dev/null", "--dump=rule-exprs"]
    done = subprocess.run(command, input=apparmor.profile(), capture_output=True, text=True, errors="replace")
    assert done.returncode == 0, done.stderr[-2000:]
    found = re.findall(r"^rule: (/.*?)  ->  .*?( deny)? \(0x([0-9a-f]+)/", done.stdout + done.stderr, re.MULTILINE)
    return [(re.compile(path), int(bits, 16), bool(deny)) for path, deny, bits in found]


@pytest.mark.needs("apparmor_parser")
@pytest.mark.parametrize(
    ("path", "allowed", "refused"),
    [
        *((path, WRITE | READ | EXECUTE | LINK | LOCK, 0) for path in ("/bin/sh", "/p", "/proca", "/srv/a", "/system")),
        ("/proc/1/oom_score_adj", WRITE | READ, 0),
        ("/proc/sys/kernel/shmmax", WRITE | READ, 0),
        ("/sys/fs/cgroup/a/cgroup.procs", WRITE | READ, 0),
        ("/proc/sys/kernel/core_pattern", READ, WRITE),
        ("/proc/sys/vm/drop_caches", READ, WRITE),
        ("/proc/bus/pci/00", READ, WRITE),
        ("/proc/uptime", READ, WRITE),
        ("/proc/sysrq-trigger", 0, READ | WRITE),
        ("/proc/kcore", 0, READ | WRITE),
        ("/sys/kernel/uevent_helper", READ, WRITE),
        ("/sys/fs/bpf/x", READ, WRITE),
        ("/sys/firmware/efi/vars", 0, READ | WRITE),
        ("/sys/kernel/security/apparmor/.load", 0, READ | WRITE),
        ("/sys/devices/virtual/powercap/intel-rapl/energy_uj", 0, READ | WRITE),
    ],
)
def test_the_profile_allows_and_denies_the_expected_file_access(
    rules: list[tuple[re.Pattern[str], int, bool]], path: str, allowed: int, refused: int
) -> None:
    may = may_not = 0
    for expression, bits, deny in rules:
        if expression.fullmatch(path):
            may, may_not = (may, may_not | bits) if deny else (may | bits, may_not)
    assert may & ~may_not & (allowed | refused) == allowed


def test_the_profile_denies_mounts_and_allows_signals_from_the_daemon() -> None:
    text = apparmor.profile("flotad")
    assert not re.search(r"^ *(re)?mount\b", text, re.MULTILINE)
    assert 'signal (receive) peer="flotad",' in text


@pytest.mark.needs("apparmor_parser")
@pytest.mark.parametrize("family", ["alg", "ax25"])
def test_the_profile_denies_socket_families_under_an_abi_with_network_rules(tmp_path, monkeypatch, family) -> None:
    (abi := tmp_path / "3.0").write_text("network_v8 {af_mask {unix inet ax25 alg vsock\n}\n}\n")
    monkeypatch.setattr(apparmor, "_ABI", abi)

    def compiled(text: str) -> bytes:
        command = [PARSER, "--stdout", "--skip-cache", "--config-file=/dev/null", f"--kernel-features={abi}"]
        return subprocess.run(command, input=text.encode(), capture_output=True, check=True).stdout

    assert compiled(apparmor.profile()) != compiled(apparmor.profile().replace(f"audit deny network {family},", ""))
    assert "deny network inet" not in apparmor.profile()


async def test_the_profile_is_loaded_again_when_it_is_missing(tmp_path, monkeypatch) -> None:
    """The machine that runs this test may have no AppArmor, so a file stands for the kernel's list."""
    listed, errors = tmp_path / "profiles", ["", "no parser", ""]

    def load() -> None:
        if error := errors.pop(0):
            raise apparmor.NotLoaded(error)
        listed.write_text("flota-default (enforce)\n")

    for name, value in (("load", load), ("_LOADED", listed), ("_RETRY_AFTER", 0)):
        monkeypatch.setattr(apparmor, name, value)
    profile = apparmor.DefaultProfile(enabled=True)
    await profile.ensure()
    await profile.ensure()
    listed.write_text("not-flota-default (enforce)\n")
    await profile.ensure()
    assert (profile.was_loaded, profile.failure) == (True, "no parser")
    await profile.ensure()
    assert (listed.read_text(), profile.failure) == ("flota-default (enforce)\n", "")
