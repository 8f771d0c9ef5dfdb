"""The default AppArmor profile of containers, which is as strict as Docker's `docker-default`.

Its denials follow Docker's documentation (docs.docker.com/engine/security/apparmor) and profile, and the syntax is
described in apparmor.d(5). Capabilities and system calls are limited elsewhere, for each container. The worker loads
the profile into the kernel at each start, and whenever it is missing. Unlike with Docker's profile, all denials appear
in the kernel's log.
"""

import asyncio
import json
import shutil
import time
from contextlib import suppress
from pathlib import Path

import structlog

from flota.base.files import path_checks, small_files
from flota.base.processes import blocking_programs
from flota.worker.runtime.machine import is_system_service
from flota.worker.runtime.security.seccomp import DENIED_FAMILIES

_log = structlog.get_logger("runtime")
NAME = "flota-default"
# The name in specs for no profile, and Docker's name for the default one.
UNCONFINED, DOCKERS = "unconfined", "docker-default"
_LABEL = Path("/proc/self/attr/current")
_LOADED = Path("/sys/kernel/security/apparmor/profiles")
_FILE = Path("/etc/apparmor.d", NAME)
# Without an ABI, a parser may leave out the network rules. Later ABIs would need rules for further features.
_ABI = Path("/etc/apparmor.d/abi/3.0")
_TIMEOUT, _RETRY_AFTER = 60.0, 5.0

_PROFILE = """
profile flota-default flags=(attach_disconnected, mediate_deleted) {
  capability,
  network,
  # seccomp cannot see the family of a socket that a 32-bit program opens through socketcall(2).
@DENIED_FAMILIES@
  unix,
  umount,

  # Mounts are refused, for there is no rule for them.

  signal (receive) peer=unconfined,
  signal (receive) peer=crun,
  signal (receive) peer=runc,
  signal (receive) peer="@DAEMON@",
  signal (send, receive) peer=flota-default,
  ptrace (readby, tracedby),
  ptrace (read, trace) peer=flota-default,

  # All that is not below /proc and /sys.
  /{,p,pr,pro,s,sy} rwlkmix,
  /{[^ps],p[^r],pr[^o],pro[^c],proc[^/],s[^y],sy[^s],sys[^/]}** rwlkmix,

  /{proc,sys}/{,**} r,
  /proc/[1-9]*/** wlk,
  /proc/sys/kernel/shm* w,
  /sys/fs/cgroup/** wlk,

  deny /proc/{sysrq-trigger,kcore} rwlkmx,
  deny /sys/{firmware,kernel/security,devices/virtual/powercap}/** rwlkmx,
}
"""


class NotLoaded(Exception):
    """The profile could not be loaded. The message is for users."""


def profile(daemon: str = UNCONFINED) -> str:
    """The profile's text; `daemon` is the profile that the daemon itself runs under."""
    abi = f'\nabi "{_ABI}",' if path_checks.exists(_ABI) else ""
    # AppArmor has no name for DECnet.
    rules = [f"  audit deny network {name.lower()}," for name in DENIED_FAMILIES if name != "DECnet"]
    return abi + _PROFILE.replace("@DENIED_FAMILIES@", "\n".join(rules)).replace("@DAEMON@", daemon)


def load() -> None:
    """Load the profile into the kernel, replacing an older version. Blocks. Raises NotLoaded."""
    parser = shutil.which("apparmor_parser", path="/usr/sbin:/sbin:/usr/bin")
    if parser is None:
        raise NotLoaded("there is no apparmor_parser: apt-get install apparmor")
    try:
        daemon = _LABEL.read_text().partition(" (")[0].strip("\0\n") or UNCONFINED
        done = blocking_programs.run(
            [parser, "--replace", "--skip-cache", "--quiet"], input=profile(daemon), timeout=_TIMEOUT
        )
    except OSError as error:
        raise NotLoaded(str(error)) from None
    if done.code:
        raise NotLoaded(" ".join(done.errors.split()) or f"apparmor_parser ended with {done.code}")
    if is_system_service():
        # aa-remove-unknown unloads profiles that have no file, which leaves running containers unconfined for good.
        with suppress(OSError):
            _save(f"# Written by flota; changes are lost.{profile(daemon)}".encode())


def _save(content: bytes) -> None:
    if not path_checks.exists(_FILE) or _FILE.read_bytes() != content:
        # Write a hidden file first. AppArmor ignores it, so a write to a full disk leaves no partial profile.
        (new := _FILE.with_name(f".{NAME}")).write_bytes(content)
        new.replace(_FILE)


class DefaultProfile:
    """Keeps the profile in the kernel. `enabled`: the kernel has AppArmor."""

    def __init__(self, *, enabled: bool) -> None:
        # Once this is true, containers fail to start rather than run without the profile.
        self.was_loaded = False
        self.failure = ""
        self._enabled = enabled
        self._lock = asyncio.Lock()
        self._retry_at = 0.0

    async def ensure(self) -> None:
        """Load the profile if it is missing. If loading fails, `failure` holds the reason."""
        if self._enabled:
            async with self._lock:
                await asyncio.to_thread(self._ensure)

    def _ensure(self) -> None:
        if self.was_loaded and not _is_missing():
            self.failure = ""
        elif time.monotonic() >= self._retry_at:
            try:
                load()
            except NotLoaded as error:
                if str(error) != self.failure:
                    _log.warning("cannot load the containers' AppArmor profile", reason=str(error))
                self.failure, self._retry_at = str(error), time.monotonic() + _RETRY_AFTER
            else:
                _log.info("loaded the containers' AppArmor profile")
                self.was_loaded, self.failure = True, ""


def _is_missing() -> bool:
    with suppress(OSError):
        return f"\n{NAME} (".encode() not in b"\n" + small_files.read(_LOADED)
    return False


def has_lost_profile(pid: int, config: Path) -> bool:
    """Whether a started container is unconfined although its config.json names a profile. Blocks."""
    with suppress(OSError, ValueError):
        if small_files.read(f"/proc/{pid}/attr/current").strip() == UNCONFINED.encode():
            return "apparmorProfile" in json.loads(config.read_bytes())["process"]
    return False


def chosen(wanted: str, *, enabled: bool, default: bool) -> str:
    """Return the name of a container's profile, or "" for none. Raises ValueError if it is not available.

    `enabled`: the kernel has AppArmor. `default`: flota's profile is loaded.
    """
    if wanted == UNCONFINED:
        return ""
    if wanted in ("", DOCKERS, NAME):
        return NAME if default else ""
    if not enabled:
        raise ValueError(f"the AppArmor profile {wanted} is asked for, and this node has no AppArmor")
    return wanted
