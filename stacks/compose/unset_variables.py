"""Finds the unset variables that reach what a deploy applies or selects.

Each use in a Compose file is noted on its service, network, volume, secret or config (`Map.gaps`). Merging drops the
uses in values that a later file replaces, and a disabled service takes its own along. The value of an env file carries
its unset variables itself (`Incomplete`). Where a use cannot be traced, it counts.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from flota.specs.services.hooks import HOOKS
from flota.stacks.compose.canonical.builds import SERVICE_CONTEXT
from flota.stacks.compose.confidential import unset_in
from flota.stacks.compose.tree import Gap, Map, Place

# Keys of a service that nothing reads.
_UNREAD = frozenset({
    "annotations", "attach", "cpu_count", "cpu_percent", "credential_spec", "develop", "isolation",
    "pull_refresh_after",
})  # fmt: skip
# The extension keys that flota reads.
_OWN_EXTENSIONS = frozenset({
    "x-affinity", "x-allow", "x-flota", "x-generate", "x-interface", "x-on-loss", "x-proxy-protocol", "x-writable",
})  # fmt: skip
# The keys of these mappings are names, so one that begins with x- is no extension.
_OF_NAMES = frozenset({
    "additional_contexts", "args", "aux_addresses", "depends_on", "driver_opts", "environment", "extra_hosts", "labels",
    "networks", "options", "ssh", "sysctls",
})  # fmt: skip


def note_gaps(tree: Map, gaps: Sequence[Gap]) -> Iterator[Gap]:
    """Note the gaps of a canonical file on their entries. Yields those that belong to none, such as an `include`."""
    for gap in gaps:
        section, name = [*gap.path, ""][:2]
        entries = tree.get(str(section))
        if section in ("version", "models") or not _is_read(gap.path):
            continue
        if isinstance(entries, Map) and isinstance(entry := entries.get(str(name)), Map):
            entry.gaps = entry.gaps or []
            entry.gaps.append(gap._replace(path=gap.path[2:]))
        else:
            yield gap


def _is_read(path: Sequence[str | int]) -> bool:
    for index, key in enumerate(path[2:], 2):
        is_name = index > 2 and path[index - 1] in _OF_NAMES
        if str(key).startswith("x-") and key not in _OWN_EXTENSIONS and not is_name:
            return False
    return not (path[0] == "services" and len(path) > 2 and path[2] in _UNREAD)


def reached(
    tree: Map, disabled: Mapping[str, Map], environment: Mapping[str, str]
) -> Iterator[tuple[Mapping[str, Place], str]]:
    """Yield the unset variables that a finished project uses, and the service if its build uses them."""
    services = tree["services"].values()
    yield unset_in(environment.get("COMPOSE_PROFILES")), ""
    bases = {base for service in (*services, *disabled.values()) for base in _bases_of(service)}
    for name, service in disabled.items():
        for gap in service.gaps or ():
            if (key := gap.path[0]) in ("profiles", "extends") or (key in ("build", "image") and name in bases):
                yield gap.unset, ""
    for service_name, service in tree["services"].items():
        yield from ((gap.unset, service_name if gap.path[0] == "build" else "") for gap in service.gaps or ())
        for name, value in service.get("build", {}).get("args", {}).items():
            yield unset_in(environment.get(name) if value is None else value), service_name
        for owner in (service, *(hook for kind in HOOKS for hook in service.get(kind, ()))):
            values = (*owner.get("environment", {}).values(), *owner.get("labels", {}).values())
            yield from ((unset, "") for unset in map(unset_in, values) if unset)
    for entry in _used_objects(tree):
        yield from ((gap.unset, "") for gap in entry.gaps or ())
        yield unset_in(environment.get(entry.get("environment", ""))), ""


def _bases_of(service: Mapping[str, Any]) -> Iterator[str]:
    contexts = service.get("build", {}).get("additional_contexts", {}).values()
    return (one.removeprefix(SERVICE_CONTEXT) for one in contexts if one.startswith(SERVICE_CONTEXT))


def _used_objects(tree: Map) -> Iterator[Map]:
    """Yield the networks and volumes that services use. A deploy creates all secrets and configs."""
    services = tree["services"].values()
    used = {
        "networks": {name for service in services for name in service["networks"]},
        "volumes": {mount.get("source") for service in services for mount in service.get("volumes", ())},
    }
    for section in ("networks", "volumes", "secrets", "configs"):
        yield from (entry for name, entry in tree.get(section, {}).items() if name in used.get(section, (name,)))
