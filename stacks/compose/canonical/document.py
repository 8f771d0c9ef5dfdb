"""Converts one file's tree to the canonical form, using a table with one reader per key."""

from functools import cache

from flota.specs.limits import MAX_TASKS
from flota.specs.rules.files import MAX_GENERATED, MIN_GENERATED
from flota.specs.services.hooks import HOOKS
from flota.specs.settings.service import SERVICE_SETTINGS
from flota.specs.syntax.mounts import absolute
from flota.specs.volumes.backup_syntax import MAX_KEPT, PERIODS
from flota.stacks.compose.canonical import builds, entries, mounts, ports
from flota.stacks.compose.canonical.simple_values import (
    Reader,
    count,
    cpus,
    duration,
    each_item,
    each_value,
    fields,
    flag,
    keeps_variables,
    or_left_out,
    pairs,
    size,
    text,
    texts,
    unique_texts,
    unless_empty,
    words,
)
from flota.stacks.compose.tree import Map, SourceLocation
from flota.stacks.fields import EXTENSION, GENERATE, readers

# Readers for the keys that are not in the settings table. `readers` adds the keys from that table.
_DEPLOY = {
    "replicas": count(most=MAX_TASKS),
    "labels": pairs(),
    "placement": {"constraints": texts, "preferences": each_item(fields({"spread": text}))},
    "resources": {
        "reservations": {
            "generic_resources": each_item(fields({"discrete_resource_spec": {"kind": text, "value": count(-1)}}))
        }
    },
}
_BACKUP = {"pause": duration, "live": flag, **{f"keep_{period}": count(most=MAX_KEPT) for period in PERIODS}}
_EXTENSION = {"max_concurrent": count(1, MAX_TASKS), "backups": each_item(fields(_BACKUP)), "routes": unique_texts}
_HOOK = {
    "command": words,
    "environment": entries.environment,
    "user": text,
    **dict.fromkeys(("per_replica", "privileged"), flag),
}
_SERVICE = {
    "cpuset": text,
    "image": text,
    **dict.fromkeys(("attach", "oom_kill_disable", "use_api_socket"), flag),
    **dict.fromkeys(("cap_add", "cap_drop", "expose"), unique_texts),
    **dict.fromkeys(("device_cgroup_rules", "external_links", "links", "security_opt", "volumes_from"), unique_texts),
    **dict.fromkeys(("annotations", "labels"), pairs()),
    **dict.fromkeys(("mem_limit", "mem_reservation"), size),
    **dict.fromkeys(("secrets", "configs"), entries.references),
    **dict.fromkeys(HOOKS, each_item(fields(_HOOK))),
    "cpus": cpus,
    "depends_on": entries.depends_on,
    "deploy": _DEPLOY,
    "environment": entries.environment,
    "devices": or_left_out(entries.devices),
    "extra_hosts": entries.extra_hosts,
    "healthcheck": {"test": entries.health_test, "disable": flag},
    "logging": {"options": pairs()},
    "networks": entries.networks,
    "pids_limit": count(-1),
    "platform": unless_empty(entries.platform),
    "ports": ports.ports,
    "profiles": unique_texts,
    "restart": unless_empty(or_left_out(entries.restart)),
    "scale": count(most=MAX_TASKS),
    "tmpfs": unless_empty(or_left_out(mounts.tmpfs)),
    "volume_driver": unless_empty(text),
    "ulimits": entries.ulimits,
    EXTENSION: _EXTENSION,
}


def _path(folder: str) -> Reader:
    def read(value: str, location: SourceLocation) -> str:
        if not value.strip():
            location.fail("a file's path is needed")
        return absolute(value, folder)

    return read


def _external(value: object, location: SourceLocation) -> object:
    return value if isinstance(value, Map) else flag(value, location)


def _generate(value: object, location: SourceLocation) -> Map | None:
    """Read a secret's generation settings as {length}. `true` selects the default length."""
    if not isinstance(value, Map):
        return Map(location.place) if value else None
    made: Map = fields({"length": count(MIN_GENERATED, MAX_GENERATED)})(value, location)
    return made


@cache
def _service_readers(folder: str) -> Reader:
    by_folder: dict[str, Reader] = {
        "build": builds.build(folder),
        "volumes": mounts.mounts(folder),
        "env_file": entries.files(folder),
        "label_file": entries.files(folder),
    }
    return fields(readers(SERVICE_SETTINGS, _SERVICE | by_folder))


def _object(readers: dict[str, Reader]) -> Reader:
    """Return the reader for a network, volume, secret or config.

    It rewrites `external: {name: x}` as `external: true, name: x`.
    """
    plain = fields(readers | {"external": _external, "name": text, "labels": pairs(), "driver_opts": pairs()})

    def read(value: object, location: SourceLocation) -> Map:
        made: Map = plain(value, location)
        external = made.get("external")
        if isinstance(external, Map):
            name = external.get("name")
            if name and made.get("name", name) != name:
                location.of(made, "external").fail(f"it is named {name!r} here and {made['name']!r} under name:")
            made.put("external", True)
            if name:
                made.put("name", text(name, location), external.place_of("name"))
        return made

    return read


_IPAM = fields(
    {
        "options": pairs(),
        "config": each_item(
            fields(
                {
                    "aux_addresses": each_value(text),
                    "gateway": text,
                    "ip_range": text,
                    "subnet": text,
                }
            )
        ),
    }
)
_NETWORK = _object({"ipam": _IPAM, **dict.fromkeys(("internal", "attachable", "enable_ipv4", "enable_ipv6"), flag)})
_VOLUME = _object({})


def make_canonical(tree: Map, folder: str) -> None:
    """Convert a whole file, in place; relative paths start at `folder`. Raises ComposeError."""
    top = SourceLocation(tree.place, ())
    tree.drop("version")
    for key in [key for key, value in tree.items() if value is None]:
        tree.drop(key)
    sections: dict[str, Reader] = {
        "services": _service_readers(folder),
        "networks": _NETWORK,
        "volumes": _VOLUME,
        "secrets": _object({"file": _path(folder), GENERATE: _generate}),
        "configs": _object({"file": _path(folder)}),
    }
    for section, reader in sections.items():
        if section in tree:
            location = top.of(tree, section)
            for name, value in tree[section].items():
                tree[section][name] = reader(value, location.of(tree[section], name))
    for volume in tree.get("volumes", {}).values():
        if "driver_opts" in volume and not keeps_variables():
            mounts.resolve_device(volume["driver_opts"], folder)
