"""The record of the volumes that a stack's deploys have mounted (`Stack.mounts`). Pure.

A volume's stack label is no such record: an operator's `volume create` and a restore set it too, and a volume that
existed before the first deploy lacks it. The record outlives the stack's history, for as long as one of its volumes.
"""

import re
from collections.abc import Collection, Iterable, Sequence

from flota.manager.store import ReadTables
from flota.specs.access.ownership import GENERATED, STACK
from flota.specs.ids import ID_LENGTH
from flota.specs.versions import name_of
from flota.specs.volumes.kept_names import original_of
from flota.stacks.records import unpack
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.stack_pb2 import Stack, StoredRevision
from flota.v1.types_pb2 import Mount

# By volume name, which may have templates: whether the volume is the stack's own, and not external.
type Mounts = dict[str, bool]
_ANY_TEMPLATE = re.compile(r"({{[^{}]*}})")
_FIELD = re.compile(r"{{\s*\.([\w.]+)\s*}}")
_ID = re.compile(f"[a-z0-9]{{{ID_LENGTH}}}")
# The slot of a global service's task is its node's id.
_FORMS = {"Task.Slot": re.compile(rf"\d+|{_ID.pattern}"), "Task.ID": _ID, "Service.ID": _ID, "Node.ID": _ID}


def mounted_by(stack: str, specs: Iterable[ServiceSpec]) -> Mounts:
    """Return the named volumes of `specs`. A deploy gives the stack's label to each mount that is not external."""
    found: Mounts = {}
    for spec in specs:
        for mount in spec.task.container.mounts:
            if mount.type == Mount.TYPE_VOLUME and mount.source:
                source = _with_service_name(mount.source, spec.annotations.name)
                found[source] = found.get(source, False) or mount.volume_labels.get(STACK) == stack
    return found


def _with_service_name(source: str, name: str) -> str:
    values = {"Service.Name": name, "Task.Name": name + ".{{.Task.Slot}}.{{.Task.ID}}"}
    return _FIELD.sub(lambda found: values.get(found[1], found[0]), source)


def of_revisions(stack: str, revisions: Sequence[StoredRevision]) -> Mounts:
    """Return the volumes of a history. The newest revision with a volume says whether it is external. Slow."""
    found: Mounts = {}
    for stored in sorted(revisions, key=lambda each: each.number):
        if (revision := unpack(stored.content)) is not None:
            found |= mounted_by(stack, revision.services)
    return found


def known(tables: ReadTables, stack: str, history: Mounts) -> Mounts:
    """Return the stack's volumes from its record, its `history` and its services, which Docker's client may deploy."""
    services = tables.services.by("stack", stack)
    current = mounted_by(stack, (service.spec for service in services))
    previous = mounted_by(stack, (service.previous_spec for service in services))
    # Only external mounts of the services overrule the files, because the managers label an operator's new volumes.
    external = {source: False for source, is_own in current.items() if not is_own}
    return previous | current | recorded(tables.stacks.by_name(stack) or Stack()) | history | external


def recorded(stack: Stack) -> Mounts:
    """Return the volumes in a stack's record."""
    return dict.fromkeys(stack.mounts.own, True) | dict.fromkeys(stack.mounts.external, False)


def record(tables: ReadTables, stack: Stack, history: Mounts, deployed: Mounts) -> None:
    """Add the volumes of a new run to `stack`, and drop those that are neither mounted nor on a node."""
    in_use = mounted_by(stack.name, (service.spec for service in tables.services.by("stack", stack.name)))
    earlier = known(tables, stack.name, history)
    existing = _existing(tables, earlier.keys() - in_use.keys() - deployed.keys())
    mounts = {source: is_own for source, is_own in earlier.items() if source in in_use or source in existing} | deployed
    stack.mounts.own[:] = sorted(source for source, is_own in mounts.items() if is_own)
    stack.mounts.external[:] = sorted(source for source, is_own in mounts.items() if not is_own)


def is_record_needed(tables: ReadTables, stack: Stack) -> bool:
    """Whether a removed stack has left something about which `stack rm --volumes` has to decide."""
    generated = (one for one in tables.secrets.by("stack", stack.name) if GENERATED in one.spec.annotations.labels)
    has_external = any(name_of(secret) in stack.mounts.external_secrets for secret in generated)
    return has_external or bool(_existing(tables, set(recorded(stack))))


def _existing(tables: ReadTables, sources: set[str]) -> set[str]:
    names = {volume_of(one.name) for node in tables.nodes for one in node.description.volumes} if sources else set()
    templated = (source for source in sources if "{{" in source)
    return (sources & names) | {source for source in templated if any(matches(source, name) for name in names)}


def volume_of(name: str) -> str:
    """Return the name of the volume whose copy or kept state has this name, or else the name itself."""
    return original_of(name) or name.removesuffix(".copy")


def matches(source: str, name: str, hostnames: Collection[str] | None = None) -> bool:
    """Whether a mount's source is this name, or may expand to it.

    With the nodes' `hostnames`, no template stands for arbitrary text, so a match is evidence enough for a removal.
    """
    if "{{" not in source:
        return source == name
    # Not one regular expression, because a source with many templates would make it backtrack for hours.
    ends = {0}
    for index, part in enumerate(_ANY_TEMPLATE.split(source)):
        field = found[1] if (found := _FIELD.fullmatch(part)) else ""
        if index % 2 == 0:
            ends = {at + len(part) for at in ends if name.startswith(part, at)}
        elif form := _FORMS.get(field):
            ends = {end for at in ends for end in range(at, at + ID_LENGTH + 1) if form.fullmatch(name, at, end)}
        elif hostnames is None:
            ends = set(range(min(ends), len(name) + 1)) if ends else set()
        else:
            values = hostnames if field == "Node.Hostname" else ()
            ends = {at + len(value) for at in ends for value in values if name.startswith(value, at)}
    return len(name) in ends
