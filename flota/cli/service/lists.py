"""Flags that add entries to lists and maps, or remove them: --env-add, --env-rm and similar.

Removals come first, an added entry replaces one with the same key, and the others keep their order.
"""

import os
from collections.abc import Callable, Iterable, Mapping, MutableMapping
from contextlib import suppress
from functools import partial
from typing import Any

from flota.cli.service import values
from flota.cli.service.options import LISTS
from flota.cli.service.scalars import read_flag
from flota.specs.containers import capabilities
from flota.specs.errors import BadValue, did_you_mean
from flota.specs.networks.policy import inherit_allow
from flota.specs.routing.reverse_proxy import place_of
from flota.specs.services.secret_variables import reference
from flota.specs.settings.row import Setting
from flota.specs.syntax.devices import GPU, parse_device, parse_gpus
from flota.specs.syntax.hosts import parse_host
from flota.specs.syntax.log_options import normalize_sizes
from flota.specs.syntax.mounts import parse_mount
from flota.specs.syntax.pairs import key_value
from flota.specs.syntax.ports import parse_port, port_number, protocol_of
from flota.specs.syntax.routes import parse_place, parse_route
from flota.specs.volumes.backup_syntax import parse_backup
from flota.terminal.failures import BadFlag
from flota.v1.specs_pb2 import BackupPlan, ServiceSpec
from flota.v1.types_pb2 import ConfigReference, GenericResource, PortConfig, SecretReference

type Flags = Mapping[str, Any]
# Receives a warning for the user. Input that Docker refuses but earlier releases accepted causes a warning only.
type Warn = Callable[[str], None]


def _read(flags: Flags, name: str, read: Callable[[str], Any]) -> list[Any]:
    # `update` has --env-add where `create` has --env: errors name the flag that the user typed.
    shown = name.removesuffix("_add") if flags.get("creating") else name
    return [read_flag(shown, read, text) for text in flags.get(name) or ()]


def _last_of_each(items: list[Any], what: str, key: str, warn: Warn) -> list[Any]:
    """Keep the last item for each `key`, and warn if it differs from an earlier one."""
    last: dict[str, Any] = {}
    for item in items:
        name = getattr(item, key)
        if last.get(name, item) != item:
            warn(f"duplicate {what} {name!r}: only the last one counts")
        last[name] = item
    return list(last.values())


def _change_list(
    field: Any, added: Iterable[Any], removed: Iterable[str], key: Callable[[Any], Any], missing: str = ""
) -> None:
    """Replace in a repeated field, by key. With `missing`, removing an absent entry is an error."""
    gone = set(removed)
    if missing and (unknown := gone - {key(each) for each in field}):
        raise BadFlag(f"{missing} {sorted(unknown)[0]!r}: the service does not have it")
    kept = {key(each): each for each in field if key(each) not in gone}
    for each in added:
        kept[key(each)] = each
    items = list(kept.values())
    # Copy the items first: they may belong to the field that is about to be cleared.
    copies = [item if isinstance(item, str) else type(item).FromString(item.SerializeToString()) for item in items]
    del field[:]
    field.extend(copies)


def _change_map(field: Any, added: Iterable[tuple[str, str]], removed: Iterable[str]) -> None:
    for key in removed:
        field.pop(key, None)
    for key, value in added:
        field[key] = value


def _change_plain(field: Any, setting: Setting, flags: Flags) -> None:
    """Apply the -add and -rm flags of a list of strings or a map of KEY=VALUE pairs."""
    added, removed = f"{setting.name}_add", flags.get(f"{setting.name}_rm") or ()
    if isinstance(field, MutableMapping):
        _change_map(field, _read(flags, added, values.strict_key_value), map(_env_key, removed))
    else:
        read = {"ADDRESS": values.address, "DOMAIN": values.search_domain}.get(setting.value, _itself)
        gone = set(removed)
        for text in removed:
            # An invalid value is either absent, or was stored verbatim by an earlier release.
            with suppress(BadValue):
                gone.add(read(text))
        # In these lists a removal overrides an addition, as in Docker's client.
        _change_list(field, [each for each in _read(flags, added, read) if each not in gone], gone, _itself)


def _itself(text: str) -> str:
    return text


def _env_key(text: str) -> str:
    return text.partition("=")[0]


def change_lists(spec: ServiceSpec, flags: Flags, network_ids: Mapping[str, str], warn: Warn) -> None:
    """Apply every -add and -rm flag. `network_ids` maps names to ids, for --network-rm. Raises BadFlag."""
    container, task = spec.task.container, spec.task
    _change_map(spec.annotations.labels, _read(flags, "label_add", key_value), flags.get("label_rm") or ())
    _change_map(container.labels, _read(flags, "container_label_add", key_value), flags.get("container_label_rm") or ())
    _change_senders(spec, flags, warn)
    for setting in LISTS:
        if not setting.custom_flag and (flags.get(f"{setting.name}_add") or flags.get(f"{setting.name}_rm")):
            _change_plain(getattr(*setting.place(spec)), setting, flags)
    if container.HasField("dns") and not container.dns.ListFields():
        container.ClearField("dns")
    if flags.get("log_opt"):
        _change_map(task.log_driver.options, _read(flags, "log_opt", values.strict_key_value), ())
        normalize_sizes(task.log_driver.options)
    for domain in flags.get("dns_search_add") or ():
        if domain.strip() != "." and not any(map(str.isalpha, domain)):
            warn(f"the DNS search domain {domain!r} has no letter; Docker refuses it")
    _change_variables(spec, flags, warn)
    _change_hosts(spec, flags)
    _change_list(
        container.ulimits,
        _read(flags, "ulimit_add", values.ulimit),
        map(_env_key, flags.get("ulimit_rm") or ()),
        lambda limit: limit.name,
    )
    _change_list(
        container.devices,
        _read(flags, "device_add", parse_device),
        flags.get("device_rm") or (),
        lambda device: device.target or device.source,
        missing="--device-rm",
    )
    mounts = _read(flags, "mount_add", partial(parse_mount, folder=os.getcwd(), warn=warn))
    _change_list(
        container.mounts,
        _last_of_each(mounts, "mount target", "target", warn),
        flags.get("mount_rm") or (),
        lambda mount: mount.target,
        missing="--mount-rm",
    )
    _change_files(spec, flags, warn)
    _change_capabilities(spec, flags)
    _change_placement(spec, flags, warn)
    _change_networks(spec, flags, network_ids, warn)
    _change_ports(spec, flags, warn)
    _change_routes(spec, flags)
    _change_backups(spec, flags)
    if flags.get("depends_on_add") or flags.get("depends_on_rm"):
        _change_list(
            spec.depends_on,
            _read(flags, "depends_on_add", values.dependency),
            flags.get("depends_on_rm") or (),
            lambda dependency: dependency.service,
            missing="--depends-on-rm",
        )


def _change_variables(spec: ServiceSpec, flags: Flags, warn: Warn) -> None:
    """Apply --env-add and --env-rm.

    A NAME without "=" is a variable that is not set in the user's shell. It unsets the image's variable of that name,
    but keeps a value that the service sets.
    """
    field, removed = spec.task.container.env, flags.get("env_rm") or ()
    variables = list(flags.get("env_add") or ())
    valued = {_env_key(each) for each in field if "=" in each} - set(removed)
    valued |= {_env_key(each) for each in variables if "=" in each}
    for name in (each for each in variables if "=" not in each):
        result = "the service keeps its own" if name in valued else "it is unset, even if the image has one"
        warn(f"the variable {name} has no value in this shell: {result}")
    variables = [each for each in variables if each not in valued]
    if flags.get("creating"):
        # A repeated variable takes the position of its last occurrence.
        last = {_env_key(each): each for each in variables}
        variables = [each for each in variables if each == last[_env_key(each)]]
    _change_list(field, variables, removed, _env_key)


def _change_backups(spec: ServiceSpec, flags: Flags) -> None:
    """Apply --backup-add and --backup-rm. A bare target name removes all plans with that target."""

    def key(plan: BackupPlan) -> str:
        return f"{plan.to}:{plan.path}"

    names = flags.get("backup_rm") or ()
    gone = [one for name in names for one in [key(plan) for plan in spec.backups if plan.to == name] or [name]]
    _change_list(spec.backups, _read(flags, "backup_add", parse_backup), gone, key, missing="--backup-rm")


def _absent_files(spec: ServiceSpec, flags: Flags, kind: str) -> Iterable[str]:
    """Yield a warning for each --secret-rm, or --config-rm, that removes nothing."""
    references = getattr(spec.task.container, f"{kind}s")
    names = [getattr(each, f"{kind}_name") for each in references]
    known = {*names, *(getattr(each, f"{kind}_id") for each in references)}
    for name in sorted(set(flags.get(f"{kind}_rm") or ()) - known):
        yield f"--{kind}-rm {name!r}: the service does not have it{did_you_mean(name, names)}"


def _change_files(spec: ServiceSpec, flags: Flags, warn: Warn) -> None:
    for warning in (*_absent_files(spec, flags, "secret"), *_absent_files(spec, flags, "config")):
        warn(warning)
    container = spec.task.container
    added = _read(flags, "secret_add", values.secret_reference)
    secrets = [SecretReference(secret_name=name, file=file) for name, file, _ in added]
    former_targets = {each.file.name for each in container.secrets}
    configs = [
        ConfigReference(config_name=name, file=file)
        for name, file in _read(flags, "config_add", lambda text: values.file_reference(text, "/"))
    ]
    gone_secrets, gone_configs = set(flags.get("secret_rm") or ()), set(flags.get("config_rm") or ())
    kept_secrets = [each for each in container.secrets if not {each.secret_name, each.secret_id} & gone_secrets]
    kept_configs = [each for each in container.configs if not {each.config_name, each.config_id} & gone_configs]
    if len(kept_secrets) != len(container.secrets):
        container.ClearField("secrets")
        container.secrets.extend(kept_secrets)
    if len(kept_configs) != len(container.configs):
        container.ClearField("configs")
        container.configs.extend(kept_configs)
    _change_list(container.secrets, secrets, (), lambda each: each.file.name)
    _change_list(container.configs, configs, (), lambda each: each.file.name)
    variables = {variable: reference(file.name) for _, file, variable in added if variable}
    _change_secret_variables(spec, flags, variables, former_targets - {each.file.name for each in container.secrets})


def _change_secret_variables(spec: ServiceSpec, flags: Flags, added: Mapping[str, str], gone_targets: set[str]) -> None:
    """Add the variables of `--secret …,env=NAME`, and remove those of secrets that the service no longer has."""
    field = spec.task.container.env
    if twice := sorted(added.keys() & set(map(_env_key, flags.get("env_add") or ()))):
        raise BadFlag(f"the variable {twice[0]} is given by --env and by --secret: leave one of them out")
    gone_values = set(map(reference, gone_targets))
    gone = [_env_key(each) for each in field if each.partition("=")[2] in gone_values]
    if added or gone:
        _change_list(field, (f"{name}={value}" for name, value in added.items()), gone, _env_key)


def _change_capabilities(spec: ServiceSpec, flags: Flags) -> None:
    container = spec.task.container
    add, drop = (
        [read_flag(name, values.capability, text) for text in flags.get(name) or ()] for name in ("cap_add", "cap_drop")
    )
    if flags.get("creating"):
        add, drop = capabilities.of_new_service(add, drop)
    elif add or drop:
        add, drop = capabilities.updated(container.capability_add, container.capability_drop, add, drop)
    else:
        return
    container.capability_add[:], container.capability_drop[:] = add, drop


def _change_placement(spec: ServiceSpec, flags: Flags, warn: Warn) -> None:
    task = spec.task
    names = ("constraint", "placement_pref")
    if any(flags.get(f"{name}_{what}") for name in names for what in ("add", "rm")):
        placement = task.placement
        removed = _read(flags, "constraint_rm", values.constraint)
        gone = {each for each in placement.constraints if _plain(each) in removed}
        _change_list(placement.constraints, _read(flags, "constraint_add", values.constraint), gone, _itself)
        _change_list(
            placement.preferences,
            _read(flags, "placement_pref_add", values.preference),
            [each.spread.descriptor for each in _read(flags, "placement_pref_rm", values.preference)],
            lambda preference: preference.spread.descriptor,
        )
    if flags.get("generic_resource_add") or flags.get("generic_resource_rm"):
        reserved, kinds = task.resources.reservations.generic, flags.get("generic_resource_rm") or ()
        for kind in sorted(set(kinds) - {each.kind for each in reserved}):
            warn(f"--generic-resource-rm {kind!r}: the service does not have it")
        added = _read(flags, "generic_resource_add", values.generic_resource)
        _change_list(reserved, _last_of_each(added, "generic resource", "kind", warn), kinds, lambda each: each.kind)
    if flags.get("gpus") is not None:
        count = read_flag("gpus", parse_gpus, flags["gpus"])
        wanted = [GenericResource(kind=GPU, count=count)] if count else []
        _change_list(task.resources.reservations.generic, wanted, [GPU], lambda resource: resource.kind)


def _plain(constraint: str) -> str:
    return constraint.replace(" ", "")


def _change_hosts(spec: ServiceSpec, flags: Flags) -> None:
    hosts = spec.task.container.hosts
    removed = _read(flags, "host_rm", values.host_to_remove)
    lines = list(hosts)
    if removed:
        lines = [line for line in (_without(line, removed) for line in lines) if line]
    hosts[:] = dict.fromkeys([*lines, *_read(flags, "host_add", parse_host)])


def _without(line: str, removed: Iterable[tuple[str, str]]) -> str:
    """Remove the (name, optional address) pairs from an /etc/hosts line. Return "" if no name is left."""
    address, *names = line.split() or [""]
    gone = {name for name, at in removed if at in ("", address)}
    kept = [name for name in names if name not in gone]
    return line if kept and kept == names else " ".join([address, *kept]) if kept else ""


def _change_networks(spec: ServiceSpec, flags: Flags, network_ids: Mapping[str, str], warn: Warn) -> None:
    added = []
    removed = [network_ids.get(name, name) for name in flags.get("network_rm") or ()]
    staying = {attachment.target for attachment in spec.task.networks} - set(removed)
    for attachment in _read(flags, "network_add", values.network):
        name, attachment.target = attachment.target, network_ids.get(attachment.target, attachment.target)
        # Adding a network again replaces its aliases and options. Ignore a bare name, which would only erase them.
        if attachment.target in staying and len(attachment.ListFields()) == 1:
            warn(f"the service is already attached to network {name}")
        else:
            added.append(attachment)
    _change_list(spec.task.networks, added, removed, lambda attachment: attachment.target, missing="--network-rm")


def _change_ports(spec: ServiceSpec, flags: Flags, warn: Warn) -> None:
    if not flags.get("publish_add") and not flags.get("publish_rm"):
        return
    added = [port for ports in _read(flags, "publish_add", parse_port) for port in ports]
    removed = {each for ports in _read(flags, "publish_rm", _ports_to_remove) for each in ports}
    field = spec.endpoint.ports
    gone = [_port_key(port) for port in field if (port.target_port, port.protocol) in removed]
    replaced = {*gone, *map(_port_key, added)}
    # A value with both sides, such as 8000:80, leaves no doubt about which number is the container's.
    bare = [text for text in flags.get("publish_rm") or () if not any(mark in text for mark in "=:")]
    unmatched = {each for text in bare for each in _ports_to_remove(text)}
    unmatched -= {(port.target_port, port.protocol) for port in field}
    for port in field:
        # Otherwise the user would believe that the port is closed.
        if (port.published_port, port.protocol) in unmatched and _port_key(port) not in replaced:
            raise BadFlag(
                f"--publish-rm takes the port in the container: {port.published_port} leads to {port.target_port}"
            )
    for port in inherit_allow(added, [port for port in field if _port_key(port) in replaced]):
        number, kept = port.published_port or port.target_port, ",".join(f"allow={one}" for one in port.allow)
        warn(f"port {number} keeps {kept}; allow=0.0.0.0/0,allow=::/0 opens it to all")
    _change_list(field, added, gone, _port_key)


def _change_senders(spec: ServiceSpec, flags: Flags, warn: Warn) -> None:
    added, removed = flags.get("allow_from_add") or (), flags.get("allow_from_rm") or ()
    _change_list(spec.allow_from, added, removed, str, missing="--allow-from-rm")
    if removed and not spec.allow_from and "*" not in removed:
        raise BadFlag(
            "--allow-from-rm of the last sender would let every task on the service's networks connect: to allow that, "
            f"add --allow-from-add '*'; to allow no other service, add --allow-from-add {spec.annotations.name}"
        )


def _change_routes(spec: ServiceSpec, flags: Flags) -> None:
    added = _read(flags, "route_add", parse_route)
    gone = [place_of(route) for route in _read(flags, "route_rm", parse_place)]
    port = flags.get("port")
    if port is not None:
        port = read_flag("port", lambda number: port_number(str(number), number), port)
        # Without new routes the flag applies to the existing ones.
        for route in added or spec.routes:
            route.port = port if not added else route.port or port
        if not added and not spec.routes:
            raise BadFlag(
                "--port says where routes lead, and there is none: --route HOST makes one, -p publishes a port"
            )
    if added or gone:
        # Routes from labels may share a host and path. A flag for that host and path replaces or removes them all.
        places = {*gone, *map(place_of, added)}
        for index in reversed(range(len(spec.routes))):
            place = place_of(spec.routes[index])
            if place in places and place in map(place_of, spec.routes[:index]):
                del spec.routes[index]
        _change_list(spec.routes, added, gone, place_of, missing="--route-rm")
    for flag in ("access_log", "maintenance"):
        if flags.get(flag) is not None:
            if not spec.routes:
                word = flag.replace("_", "-")
                raise BadFlag(f"--{word} is about requests through routes, and there is none: --route HOST makes one")
            for route in spec.routes:
                setattr(route, flag, flags[flag])


def _ports_to_remove(text: str) -> list[tuple[int, int]]:
    """Parse a --publish-rm value: TARGET[/PROTOCOL], or the syntax of --publish."""
    if any(mark in text for mark in "=:-"):
        return [(port.target_port, port.protocol) for port in parse_port(text)]
    number, slash, protocol = text.partition("/")
    return [(port_number(number, text), protocol_of(protocol, text) if slash else PortConfig.PROTOCOL_TCP)]


def _port_key(port: PortConfig) -> Any:
    return (port.target_port, port.protocol, port.published_port, port.publish_mode)
