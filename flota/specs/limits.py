"""Limits and names shared by validation, Compose files, flags and workers.

This module has no imports, so that workers can use it without loading anything else.
"""

# More tasks than any cluster needs. The limit keeps a typo from exhausting the managers' memory.
MAX_TASKS = 1_000_000
# A change writes a spec four times: twice in the service, and twice in its history. That must fit into a transaction.
MAX_SPEC_BYTES = 256 << 10
# The default limit on one service's tasks per node. Without it, tasks that reserve no resources would always fit.
DEFAULT_REPLICAS_PER_NODE = 500
# 0.001 CPU and 4 MiB: below that, the kernel's controllers do not work as expected.
MIN_NANO_CPUS = 1_000_000
MIN_MEMORY_BYTES = 4 << 20
MAX_SIGNAL = 64
ULIMITS = (
    "as", "core", "cpu", "data", "fsize", "locks", "memlock", "msgqueue", "nice", "nofile", "nproc", "rss", "rtprio",
    "rttime", "sigpending", "stack",
)  # fmt: skip
# A special count for a generic resource: request all that the node has, and at least one.
ALL_OF_NODE = -1
# What to do about a missing cgroup controller. Raspberry Pi OS boots without the one for memory.
CGROUP_REMEDY = (
    "add cgroup_enable=memory to the kernel's command line (Raspberry Pi: /boot/firmware/cmdline.txt), and reboot"
)


def spec_too_large(size: int) -> str:
    """The refusal of a service's spec of `size` bytes."""
    return (
        f"the service's spec is too large: it has {size:,} bytes, at most {MAX_SPEC_BYTES:,} are allowed; "
        "put large values into configs or secrets"
    )
