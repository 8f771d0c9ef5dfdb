"""The rule that a deploy changes only what a file has named. Pure.

An entry is one setting that protects or scales a service, such as "backups of volume shop_data to nas". A deploy keeps
each entry that neither its files nor the service's last deploy have named. Deleting a key from a file thus ends it.
"""

import copy
from collections.abc import Iterator, MutableMapping, Set
from posixpath import normpath

from flota.specs.access.ownership import SHARED
from flota.specs.access.sharing import shared_with
from flota.specs.errors import SpecError
from flota.specs.networks.policy import inherit_allow
from flota.specs.rules.service import check_service
from flota.specs.volumes.backup_rules import mount_of
from flota.specs.volumes.claims import claims_of
from flota.specs.volumes.copies import is_copied
from flota.v1.specs_pb2 import BackupPlan, ServiceSpec
from flota.v1.types_pb2 import Mount, OnLoss, PortConfig

REPLICAS, _LOST_AFTER, _ALLOW_FROM = "replicas", "lost_after", "allow_from"
SHARING = "sharing with "
# The fields of a mount that describe its copies, with their keys.
_OF_COPIES = {
    "volume_copies": "copies",
    "volume_copy_every": "every",
    "volume_copy_pause": "pause",
    "volume_on_loss": "on_loss",
    "volume_lease": "lease",
}
_MAX_LISTED = 12


def entries_of(spec: ServiceSpec) -> set[str]:
    """Return the entries that a spec has. One replica is the default, so a spec cannot tell whether a file named it."""
    entries = sharing_entries(shared_with(spec.annotations.labels))
    if spec.replicated.HasField("replicas") and spec.replicated.replicas != 1:
        entries.add(REPLICAS)
    if spec.lost_after.ByteSize():
        entries.add(_LOST_AFTER)
    if spec.allow_from:
        entries.add(_ALLOW_FROM)
    entries.update(port_entry(port) for port in spec.endpoint.ports if port.allow)
    entries.update(_backup_entry(plan, spec) for plan in spec.backups)
    for mount in filter(is_copied, spec.task.container.mounts):
        entries.update(_copy_entry(field, mount) for field in _set_fields(mount) & _OF_COPIES.keys())
    return entries


def sharing_entries(stacks: Set[str]) -> set[str]:
    return {SHARING + stack for stack in stacks}


def protections(entries: Set[str]) -> set[str]:
    """Return the entries that neither scale nor share a service."""
    return {entry for entry in entries if entry != REPLICAS and not entry.startswith(SHARING)}


def keep(spec: ServiceSpec, live: ServiceSpec, entries: Set[str]) -> list[str]:
    """Copy these entries from `live` into `spec`. Returns those that `spec` has a place for."""
    kept = [
        *_keep_settings(spec, live, entries),
        *_keep_allow(spec, live, entries),
        *_keep_backups(spec, live, entries),
        *_keep_copies(spec, live, entries),
    ]
    return kept + keep_sharing(spec.annotations.labels, live.annotations.labels, entries)


def compatible(spec: ServiceSpec, live: ServiceSpec, entries: Set[str]) -> set[str]:
    """Return the entries with which `spec` stays valid. A rollback keeps only those, as it must not be refused."""
    accepted: set[str] = set()
    # The replicas come last, as they matter less than a protection. Ports restrict nothing else, and may be thousands.
    for entry in sorted(entries, key=lambda entry: (entry == REPLICAS, entry)):
        if entry.startswith("allow of") or _is_valid_with(spec, live, accepted | {entry}):
            accepted.add(entry)
    return accepted


def _is_valid_with(spec: ServiceSpec, live: ServiceSpec, entries: Set[str]) -> bool:
    trial = copy.deepcopy(spec)
    keep(trial, live, entries)
    try:
        check_service(trial)
    except SpecError:
        return False
    return True


def described(kept: list[str]) -> str:
    """Return the words with which a plan lists what it keeps; empty if that is nothing."""
    more = f" and {len(kept) - _MAX_LISTED} more" if len(kept) > _MAX_LISTED else ""
    return f"it keeps what no file has named: {', '.join(kept[:_MAX_LISTED])}{more}" if kept else ""


def has_commands(plan: BackupPlan) -> bool:
    return bool(plan.before or plan.after or plan.verify_command)


def without_commands(spec: ServiceSpec) -> ServiceSpec:
    """Return a copy without the commands of its backups."""
    plain = copy.deepcopy(spec)
    for backup in plain.backups:
        backup.before = backup.after = backup.verify_command = ""
    return plain


def keep_sharing(labels: MutableMapping[str, str], live: MutableMapping[str, str], entries: Set[str]) -> list[str]:
    """Like `keep`, for the labels of a service, secret or config."""
    present, named = shared_with(live), shared_with(labels)
    kept = {stack for stack in present - named if SHARING + stack in entries}
    if kept:
        is_unchanged = named | kept == present or "*" in kept
        labels[SHARED] = live[SHARED] if is_unchanged else ",".join(sorted(named | kept))
    return sorted(sharing_entries(kept))


def _keep_settings(spec: ServiceSpec, live: ServiceSpec, entries: Set[str]) -> Iterator[str]:
    # A scale to 0 stops a service, and a deploy starts it again.
    if REPLICAS in entries and spec.HasField("replicated") and live.replicated.replicas:
        spec.replicated.CopyFrom(live.replicated)
        yield f"{live.replicated.replicas} replicas"
    if _LOST_AFTER in entries:
        spec.lost_after.CopyFrom(live.lost_after)
        yield _LOST_AFTER
    if _ALLOW_FROM in entries:
        spec.allow_from[:] = live.allow_from
        yield _ALLOW_FROM


def port_entry(port: PortConfig) -> str:
    protocol = PortConfig.Protocol.Name(port.protocol).removeprefix("PROTOCOL_").lower()
    parts = (port.host_address or port.interface, port.published_port, port.target_port)
    return f"allow of port {':'.join(str(part) for part in parts if part)}/{protocol}"


def _keep_allow(spec: ServiceSpec, live: ServiceSpec, entries: Set[str]) -> Iterator[str]:
    """A port whose number or address changes stays restricted."""
    former = {port_entry(port): port for port in live.endpoint.ports}
    wanted = {port_entry(port): port for port in spec.endpoint.ports}
    for entry, port in wanted.items():
        if entry in entries:
            port.allow[:] = former[entry].allow
            yield entry
    replaced = [port for entry, port in former.items() if entry in entries and entry not in wanted]
    added = [port for entry, port in wanted.items() if entry not in former]
    yield from map(port_entry, inherit_allow(added, replaced))
    # If both numbers change, any new port may be the restricted one. Several are paired in their order.
    gone = [port for entry, port in former.items() if entry not in wanted]
    ended, fresh = _unrelated(replaced, added), [port for port in _unrelated(added, gone) if not port.allow]
    for protocol in sorted({port.protocol for port in ended}):
        lists = [port.allow for port in ended if port.protocol == protocol]
        for index, port in enumerate(port for port in fresh if port.protocol == protocol):
            port.allow[:] = lists[min(index, len(lists) - 1)]
            yield port_entry(port)


def _unrelated(ports: list[PortConfig], others: list[PortConfig]) -> list[PortConfig]:
    """Return the ports that have neither number in common with one of the others."""
    published = {(port.protocol, port.published_port) for port in others if port.published_port}
    targets = {(port.protocol, port.target_port) for port in others}
    return [
        port
        for port in ports
        if (port.protocol, port.published_port) not in published and (port.protocol, port.target_port) not in targets
    ]


def _successor(mount: Mount, spec: ServiceSpec) -> Mount | None:
    """Return the mount of the same volume in `spec`, or else that of the volume which takes its path."""
    mounts = claims_of(spec).volumes.mounts
    at_path = [other for other in mounts if normpath(other.target) == normpath(mount.target)]
    same_volume = [other for other in (*at_path, *mounts) if other.source == mount.source]
    return next(iter(same_volume + at_path), None)


def _backup_entry(plan: BackupPlan, spec: ServiceSpec) -> str:
    return f"backups of volume {(mount_of(plan, spec) or Mount()).source} to {plan.to}"


def _keep_backups(spec: ServiceSpec, live: ServiceSpec, entries: Set[str]) -> Iterator[str]:
    for plan in live.backups:
        if _backup_entry(plan, live) not in entries:
            continue
        mount = _successor(mount_of(plan, live) or Mount(), spec)
        if mount is None:
            continue
        kept = copy.deepcopy(plan)
        if mount_of(kept, spec) != mount:
            kept.path = mount.target
        if (entry := _backup_entry(kept, spec)) not in {_backup_entry(other, spec) for other in spec.backups}:
            spec.backups.append(kept)
            yield entry
    if len(spec.backups) == len(live.backups) and all(plan in spec.backups for plan in live.backups):
        # Another order is no change.
        del spec.backups[:]
        spec.backups.extend(live.backups)


def _set_fields(mount: Mount) -> set[str]:
    return {field.name for field, _ in mount.ListFields()}


def _copy_entry(field: str, mount: Mount) -> str:
    return f"{_OF_COPIES[field]} of volume {mount.source}"


def _keep_copies(spec: ServiceSpec, live: ServiceSpec, entries: Set[str]) -> Iterator[str]:
    for former in filter(is_copied, live.task.container.mounts):
        mount = _successor(former, spec)
        if mount is None or mount.read_only or mount.volume_on_loss == OnLoss.ON_LOSS_EMPTY:
            continue
        for field in _OF_COPIES:
            # The other settings need copies, which come first.
            has_place = field not in _set_fields(mount) and (field == "volume_copies" or is_copied(mount))
            if has_place and _copy_entry(field, former) in entries:
                mount.MergeFrom(Mount(**{field: getattr(former, field)}))
                yield _copy_entry(field, mount)
