"""Counts a node's kernel objects and the resources of flota's processes, from outside, to find what was leaked."""

import json
import os
import re
from collections import Counter
from contextlib import suppress
from pathlib import Path

from flota.lab import cgroups, layout, network

# The growth of each resource that a storm may cause in a process: pools and caches grow to a limit.
_ALLOWED_GROWTH = {"descriptors": 40, "threads": 60, "MiB of memory": 100}
# The first network with IPv6, such as ingress, turns on IPv6 forwarding. One rule limits it until the node leaves.
_ALLOWED_GROWTH["firewall rules of table flota-gate"] = 1
# It has one element while the knocks of a neighbour arrive.
_ALLOWED_GROWTH["firewall elements of set heard"] = 1
_ID = re.compile(r"[0-9a-z]{25,}")
_PROCESS = re.compile(rb"\0-m\0flota\.(node|worker|manager)\0")


def take(lab, node):
    """Return the counts of a node's resources, keyed by description."""
    pid = node.pid
    mounts = [line.split()[4] for line in Path(f"/proc/{pid}/mountinfo").read_text().splitlines()]
    things = Counter(_ID.sub("ID", f"mounts at {path}") for path in mounts if _is_of_flota(path, node))
    things.update(f"links {link}" for link in _links(pid))
    things.update(_rules(pid))
    things.update(_ID.sub("ID", f"cgroups {group}") for group in _cgroups(lab, node))
    for role, process in _processes(pid):
        with suppress(OSError, KeyError):
            things.update({f"{kind} in its {role}": count for kind, count in resources(process).items()})
    return things


def resources(process):
    """What a process uses, given its folder in /proc. Raises OSError or KeyError if it has ended."""
    status = dict(line.split(":", 1) for line in (process / "status").read_text().splitlines())
    return {
        "descriptors": len(os.listdir(process / "fd")),
        "threads": int(status["Threads"]),
        "MiB of memory": int(status["RssAnon"].split()[0]) >> 10,
    }


def daemons(node):
    """The process ids of a node's daemon, worker and manager."""
    return {(role, process.name) for role, process in _processes(node.pid) if _is_child_of_daemon(process, node)}


def _is_child_of_daemon(process, node):
    """Whether the process is the daemon or its direct child.

    The command line is not enough: a worker's newly forked child still has the worker's.
    """
    with suppress(OSError):
        return node.daemon in (process.name, (process / "stat").read_text().rpartition(")")[2].split()[1])
    return False


def growth(before, after):
    """Describe the resource counts that have grown since before the storm."""
    for thing, count in sorted(after.items()):
        kind, is_of_process, _ = thing.partition(" in its ")
        if is_of_process and thing not in before:
            continue
        if count > before[thing] + _ALLOWED_GROWTH.get(kind, 0):
            yield f"{count} {thing} ({before[thing]} before the storm)"


def _is_of_flota(path, node):
    # A worker keeps a few spare namespaces for its next tasks.
    return path.startswith(("/run/flota/", f"{node.disk}/flota/")) and "/netns/spare" not in path


def _links(pid):
    links = json.loads(network.inside(pid, ["ip", "-json", "-details", "link"]))
    return [f"of kind {link.get('linkinfo', {}).get('info_kind', link['link_type'])}" for link in links]


def _rules(pid):
    for entry in json.loads(network.inside(pid, ["nft", "--json", "list", "ruleset"]))["nftables"]:
        for kind, thing in entry.items():
            if "table" in thing:
                yield f"firewall {kind}s of table {thing['table']}"
                yield from [f"firewall elements of {kind} {thing.get('name')}"] * len(thing.get("elem", ()))


def _cgroups(lab, node):
    """The cgroups without children. A cgroup that is in several hierarchies counts once."""
    tops = [tree.path / layout.cgroup(lab.name, node.name) for tree in cgroups.hierarchies()]
    paths = {os.path.relpath(path, top) for top in tops for path, below, _ in os.walk(top) if not below}
    return [path for path in paths if _ID.search(path) or "/stack-" in path]


def _processes(pid):
    for process in Path(f"/proc/{pid}/root/proc").glob("[0-9]*"):
        with suppress(OSError):
            if found := _PROCESS.search((process / "cmdline").read_bytes()):
                yield found[1].decode(), process
