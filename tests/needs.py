"""Test prerequisites other than Python: root, capabilities, a lab, and programs that `make setup` installs or fetches.

A test declares them with `@pytest.mark.needs("haproxy")`; a fixture or helper calls `require("haproxy")`. If one is
missing, the test is skipped and listed at the end of the run. In CI (the variable CI is set), the test fails instead.
"""

import os
import re
import shutil
from pathlib import Path

import pytest

from tools.lab_probe import why_no_lab

CACHE = Path(__file__).parents[1] / ".cache"
# A path is a file that tools/setup/test-tools.sh fetches. A string is an installed program, by name or path.
TOOLS: dict[str, Path | str] = {
    "apparmor_parser": CACHE / "apparmor/apparmor_parser",
    "axe-core": CACHE / "axe-core-4.14.2/axe.min.js",
    "bash": "bash",
    "bind": CACHE / "bind/named",
    "buildx": CACHE / "buildx/bin/docker-buildx",
    "caddy": CACHE / "caddy/caddy",
    "canaille": CACHE / "canaille/bin/canaille",
    "chromium": "chromium-headless-shell",
    "compose-1": "docker-compose",
    "compose-newest": CACHE / "compose/bin/docker-compose",
    "curl": "curl",
    "docker": CACHE / "docker/docker",
    "docker-newest": CACHE / "buildx/bin/docker",
    "docker-registry": "docker-registry",
    "dockerd": CACHE / "dockerd/dockerd",
    "fish": "fish",
    "git": "git",
    "groff": "groff",
    "haproxy": CACHE / "haproxy/haproxy",
    "haproxy-13": CACHE / "haproxy-13/haproxy",
    "haproxy-newest": CACHE / "haproxy-newest/haproxy",
    "ip": "ip",
    "iptables": "iptables-nft",
    "journald": "/lib/systemd/systemd-journald",
    "libfiu": CACHE / "fiu/fiu_posix_preload.so",
    "libusrsctp": CACHE / "usrsctp/libusrsctp.so",
    "mkfs.btrfs": "mkfs.btrfs",
    "mkfs.ext4": "mkfs.ext4",
    "mkfs.xfs": "mkfs.xfs",
    "ntfy": CACHE / "ntfy/ntfy",
    "pebble": CACHE / "pebble/pebble",
    "pgrep": "pgrep",
    "postgres": CACHE / "postgres/bin/postgres",
    "prometheus": CACHE / "prometheus/prometheus",
    "promtool": CACHE / "prometheus/promtool",
    "rclone": CACHE / "rclone/bin/rclone",
    "restic": "restic",
    "runc": CACHE / "runc/runc",
    "skopeo": "skopeo",
    "cosign": CACHE / "cosign/bin/cosign",
    "sops": CACHE / "sops/bin/sops",
    "ssh": "ssh",
    "sshd": CACHE / "ssh/sshd",
    "traefik": CACHE / "traefik/bin/traefik",
    "oauth2-proxy": CACHE / "oauth2-proxy/bin/oauth2-proxy",
    "wg": "wg",
    "wireguard-go": "wireguard-go",
    "zsh": "zsh",
}
# From the oldest to the newest.
HAPROXIES = ("haproxy", "haproxy-13", "haproxy-newest")
# Their numbers in capabilities(7). Root in a container lacks these by default.
CAPABILITIES = {"CAP_DAC_READ_SEARCH": 2, "CAP_NET_ADMIN": 12, "CAP_SYS_ADMIN": 21, "CAP_SYS_NICE": 23}
# `make test` installs no other program. A test that declares another runs in `make test-gate` or the full run.
BASIC = {"root", "lab", *CAPABILITIES, "bash", "git", "ip", "pgrep", "ssh", "wg", "wireguard-go"}


def declared_by(item: pytest.Item) -> list[str]:
    return [name for marker in item.iter_markers("needs") for name in marker.args]


def is_there(name: str) -> bool:
    """Whether this run has `name`: "root", "lab", or a key of CAPABILITIES or TOOLS."""
    if name == "root":
        return os.geteuid() == 0
    if name == "lab":
        return not why_no_lab()
    if name in CAPABILITIES:
        [effective] = re.findall(r"CapEff:\s*(\w+)", Path("/proc/self/status").read_text())
        return bool(int(effective, 16) & (1 << CAPABILITIES[name]))
    place = TOOLS[name]
    return place.exists() if isinstance(place, Path) else shutil.which(place) is not None


def require(*names: str) -> None:
    """Skip the current test, or fail it in CI, unless all of `names` are available."""
    if missing := [name for name in names if not is_there(name)]:
        lacking(f"a lab, but {why_no_lab()}" if "lab" in missing else ", ".join(missing))


def lacking(what: str) -> None:
    """Skip the current test, or fail it in CI, because `what` is missing."""
    if os.environ.get("CI", "").lower() not in ("", "0", "false"):
        pytest.fail(f"needs {what}, and CI skips no test for that (make setup)", pytrace=False)
    pytest.skip(f"needs {what}")
