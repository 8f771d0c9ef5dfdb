"""The default AppArmor profile of containers, which is as strict as Docker's `docker-default`.

Its denials follow Docker's documentation (docs.docker.com/engine/security/apparmor) and profile, and the syntax is
described in apparmor.d(5). Capabilities and system calls are limited elsewhere, for each container. The worker loads
the profile into the kernel at each start. Unlike with Docker's profile, all denials appear in the kernel's log.
"""

import shutil
from pathlib import Path

from flota.base import blocking_programs

NAME = "flota-default"
# The name in specs for no profile, and Docker's name for the default one.
UNCONFINED, DOCKERS = "unconfined", "docker-default"
_LABEL = Path("/proc/self/attr/current")
_TIMEOUT = 60.0

_PROFILE = """
profile flota-default flags=(attach_disconnected, mediate_deleted) {
  capability,
  network,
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
    return _PROFILE.replace("@DAEMON@", daemon)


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
