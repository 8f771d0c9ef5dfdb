"""Finds out whether this machine can run a lab, for `make demo` and the tests.

Root in a container often cannot, so the probe tries each operation, in namespaces that end with it.
"""

import os
import shutil
import subprocess
from functools import cache

from flota.lab import LabError, cgroups, machine

_PROGRAMS = ("busybox", "catatonit", "conmon", "crun")
# What a lab needs of the kernel, and a command that fails without it.
_KERNEL_FEATURES = {
    "create namespaces and mounts (CAP_SYS_ADMIN)": "true",
    "configure networks (CAP_NET_ADMIN)": "ip link set lo up",
    "create bridges, veth pairs and VXLAN links": (
        "ip link add type bridge && ip link add type veth && ip link add type vxlan id 1 dstport 4789"
    ),
    "use nftables": "nft add table inet probe",
}
_TIMEOUT = 60


@cache
def why_no_lab() -> str:
    """Return the reason why no lab can run here, or "" if one can."""
    try:
        machine.check_tools()
    except LabError as error:
        return str(error)
    for feature, script in _KERNEL_FEATURES.items():
        command = ["unshare", "--net", "--pid", "--fork", "--mount-proc", "sh", "-c", script]
        if subprocess.run(command, capture_output=True, timeout=_TIMEOUT).returncode:
            return f"this process cannot {feature}"
    if not all(os.access(tree.path, os.W_OK) for tree in cgroups.hierarchies()):
        return f"the control groups at {cgroups.ROOT} are read-only"
    if missing := [program for program in _PROGRAMS if shutil.which(program) is None]:
        return f"programs are missing: {', '.join(missing)}"
    return ""
