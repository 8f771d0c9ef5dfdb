"""Maintains the kernel settings that apply to the whole machine. All functions block briefly."""

import os
import re
from pathlib import Path

import structlog

from flota.base.memory_budgets import total_memory

_log = structlog.get_logger("host")
_OWN_FILE = "60-flota.conf"
# As in sysctl.d(5), a file in a later directory overrides a file of the same name in an earlier one.
_DIRECTORIES = ("usr/lib/sysctl.d", "usr/local/lib/sysctl.d", "run/sysctl.d", "etc/sysctl.d")
_SETTING = re.compile(r"^[ \t]*-?(\w[\w./]*)[ \t]*=[ \t]*([0-9]{1,18})[ \t]*$", re.MULTILINE)
# A conntrack entry takes about 320 bytes, so a full table takes 2 % of the memory.
_MEMORY_PER_CONNECTION, _MIN_CONNECTIONS, _MAX_CONNECTIONS = 16 << 10, 1 << 16, 1 << 20


def raise_sysctls(root: Path = Path("/")) -> str:
    """Raise the conntrack table size and the sysctls in 60-flota.conf if they are too low. Return the failures."""
    connections = min(max(total_memory() // _MEMORY_PER_CONNECTION, _MIN_CONNECTIONS), _MAX_CONNECTIONS)
    # sysctl.d cannot set these: they depend on the memory, and exist only once the module is loaded.
    wanted = {f"net.netfilter.nf_conntrack_{name}": connections for name in ("buckets", "max")}
    files = {file.name: file for directory in _DIRECTORIES for file in (root / directory).glob("*.conf")}
    # Other sysctl.d files may override the target values. Read the files in the same order as at boot.
    for name, file in sorted(files.items()):
        wanted |= {key: value for key, value in _settings(file).items() if name == _OWN_FILE or key in wanted}
    failures = []
    for name, least in wanted.items():
        file = root / "proc/sys" / name.replace(".", "/")
        try:
            if file.exists() and (present := int(file.read_text())) < least:
                file.write_text(str(least))
                _log.info("raised a kernel limit", sysctl=name, before=present, now=least)
        except (OSError, ValueError) as error:
            failures.append(f"cannot raise {name} to {least}: {error}")
    return "; ".join(failures)


def _settings(file: Path) -> dict[str, int]:
    """The numeric settings in a file. A dangling link, such as 99-sysctl.conf after an upgrade of Debian, has none."""
    text = file.read_text(errors="replace") if file.is_file() else ""
    return {name.replace("/", "."): int(value) for name, value in _SETTING.findall(text)}


def missing_modules(root: Path = Path("/")) -> str:
    """Describe why the kernel can no longer load modules on demand; empty if it can, or has no modules."""
    loaded, release = root / "proc/modules", os.uname().release
    if (root / "lib/modules" / release / "kernel").exists() or not loaded.exists() or not loaded.read_text():
        return ""
    return f"the modules of the running kernel {release} were removed, so new networks may fail: reboot the node"
