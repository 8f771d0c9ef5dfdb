"""Converts a validation error of `flota.specs` into an error about the corresponding line of the Compose file.

A validation error identifies a message field by its path. The tables map each field to its Compose key and to an error
text for Compose users. If that text is empty, the validation rule's own text is used.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager

from flota.specs.constraints import FORMS
from flota.specs.errors import SpecError
from flota.specs.messages.diagnostics import diagnostic_of
from flota.specs.settings.mount import MOUNT_SETTINGS
from flota.specs.settings.service import SERVICE_SETTINGS
from flota.stacks.compose.tree import Items, Map, Normalized, SourceLocation, text_of
from flota.stacks.errors import ComposeError

# An error text, or a function that returns one. It may use {value} and {allowed} from the validation error, and
# {written} and {key} from the file.
type Words = str | Callable[[SpecError], str]
type Table = Mapping[str, tuple[str, Words]]

# Message field → (its key below the service, error text). * stands for the same index on both sides. The settings
# tables supply most keys. The other entries cover list items, whole messages, and errors with a custom text.
SERVICE: Table = {
    **{each.field: (key, "") for each in SERVICE_SETTINGS if (key := each.key or each.custom_key)},
    **{f"task.container.mounts.*.{each.field}": (f"volumes.*.{each.key}", "") for each in MOUNT_SETTINGS if each.key},
    "": ("", ""),
    "annotations.name": (
        "",
        lambda error: (
            f"its name in the swarm, {{value}}, has {len(str(error.value))} characters; at most 63 are allowed"
            if len(str(error.value)) > 63
            else "{key!r} cannot be a service's name in a swarm: {allowed} (it is a name in DNS)"
        ),
    ),
    "depends_on.*": ("depends_on.*", ""),
    "backups.*": ("x-flota.backups.*", ""),
    **{
        f"backups.*.{key}": (f"x-flota.backups.*.{key}", "")
        for key in ("path", "to", "schedule", "time_zone", "pause", "verify", "verify_command")
    },
    "balance": ("x-flota.balance", "{allowed}"),
    "endpoint.ports": (
        "ports",
        "with endpoint_mode: dnsrr there is no address to publish through the mesh; use mode: host, or vip",
    ),
    "endpoint.ports.*": ("ports.*", "port {value} is published twice"),
    "allow_from": ("x-flota.allow_from", ""),
    "allow_from.*": ("x-flota.allow_from.*", ""),
    "endpoint.ports.*.allow": ("ports.*.x-allow", ""),
    "endpoint.ports.*.interface": ("ports.*.x-interface", "{value!r}: {allowed}"),
    "endpoint.ports.*.proxy_protocol": ("ports.*.x-proxy-protocol", ""),
    "endpoint.ports.*.target_port": ("ports.*.target", ""),
    "rebalance": ("x-flota.rebalance", "only services in mode replicated are rebalanced"),
    "replicated": ("deploy.replicas", ""),
    "rollback": ("deploy.rollback_config", ""),
    "routes.*": ("x-flota.routes.*", ""),
    "schedule": ("x-flota", ""),
    "follow_image": ("x-flota", ""),
    "task.container": ("", ""),
    "task.container.capability_add.*": ("cap_add.*", "{written!r} is not a capability such as NET_ADMIN"),
    "task.container.capability_drop.*": ("cap_drop.*", "{written!r} is not a capability such as NET_ADMIN"),
    "task.container.configs.*": ("configs.*", "another one has the same target, {value}"),
    "task.container.configs.*.file": ("configs.*", ""),
    "task.container.configs.*.file.gid": ("configs.*.gid", "{value!r} is not a number"),
    "task.container.configs.*.file.name": ("configs.*.target", ""),
    "task.container.configs.*.file.uid": ("configs.*.uid", "{value!r} is not a number"),
    "task.container.devices.*": ("devices.*", ""),
    "task.container.env.*": ("environment.*", ""),
    "task.container.healthcheck": ("healthcheck", ""),
    "task.container.healthcheck.test": ("healthcheck.test", "the command is missing after {value[0]}"),
    "task.container.healthcheck.test.*": (
        "healthcheck.test",
        "the list begins with {value!r}; NONE, CMD or CMD-SHELL must come first (or write one text)",
    ),
    "task.container.image": ("image", "{value!r} is not an image: {allowed}"),
    "task.container.mounts.*": ("volumes.*", "another mount has the same target, {value}"),
    "task.container.mounts.*.source": ("volumes.*.source", ""),
    "task.container.secrets.*": ("secrets.*", "another one has the same target, {value}"),
    "task.container.secrets.*.file": ("secrets.*", ""),
    "task.container.secrets.*.file.gid": ("secrets.*.gid", "{value!r} is not a number"),
    "task.container.secrets.*.file.name": ("secrets.*.target", ""),
    "task.container.secrets.*.file.uid": ("secrets.*.uid", "{value!r} is not a number"),
    "task.container.ulimits.*": ("ulimits.*", ""),
    "task.container.ulimits.*.soft": (
        "ulimits.*",
        lambda error: "the soft limit {} is above the hard one, {}".format(*str(error.value).split(":")),
    ),
    "task.log_driver": ("logging", ""),
    "task.networks.*": ("networks.*", ""),
    "task.networks.*.driver_options": ("networks.*.driver_opts", ""),
    "task.placement": ("deploy.placement", ""),
    "task.placement.constraints.*": ("deploy.placement.constraints.*", "{allowed}"),
    "task.placement.constraints.*.operator": (
        "deploy.placement.constraints.*",
        f"{{value!r}} is not {FORMS}, such as node.role==manager",
    ),
    "task.placement.constraints.*.place": (
        "deploy.placement.constraints.*",
        "{value!r} is not a valid placement; use same-node or other-node",
    ),
    "task.resources": ("deploy.resources", ""),
    "task.resources.memory_swap_bytes": ("memswap_limit", "{allowed}"),
    "task.restart": ("deploy.restart_policy", ""),
    "update": ("deploy.update_config", "a job has no updates: a change begins a new run of it"),
}
NETWORK: Table = {
    "": ("", ""),
    "annotations.labels": ("labels", ""),
    "annotations.name": ("name", ""),
    "driver.name": (
        "driver",
        "networks of driver {value!r} are for one machine; leave it out, or say overlay, macvlan or ipvlan",
    ),
    "driver.options": ("driver_opts", ""),
    "ipam.*": ("ipam.config.*", ""),
    "ipam.*.range": ("ipam.config.*.ip_range", ""),
    "ipam.*.reserved": ("ipam.config.*.aux_addresses", ""),
}
FILE: Table = {
    "": ("", ""),
    "annotations.labels": ("labels", ""),
    "annotations.name": ("name", ""),
    "data": ("", lambda error: "it has {value:,} bytes; {allowed}" if error.value else "it is empty; {allowed}"),
}


@contextmanager
def refusing(tree: Map, location: SourceLocation, table: Table) -> Iterator[None]:
    """Convert a SpecError raised in this block into a ComposeError about a key of `tree`, which is at `location`."""
    try:
        yield
    except SpecError as error:
        raise _explained(error, tree, location, table) from None


def _explained(error: SpecError, tree: Map, location: SourceLocation, table: Table) -> ComposeError:
    for length in range(len(error.path), -1, -1):
        start, rest = error.path[:length], error.path[length:]
        pattern = ".".join("*" if isinstance(part, int) else part for part in start)
        if pattern in table:
            break
    keys, words = table[pattern]
    indexes = iter([part for part in start if isinstance(part, int)])
    path = [next(indexes) if key == "*" else key for key in keys.split(".") if key]
    written, here = _descend(tree, location, _mount_path(tree, [*path, *rest]))
    form = words(error) if callable(words) else "" if rest and words and not _covers_nested(words) else words
    value = written.written if isinstance(written, Normalized) else error.value
    if not form:
        return here.error(f"{value!r}: " + error.rule if error.allowed else diagnostic_of(error))
    shown = value if isinstance(written, Map | Items | Normalized) else text_of(written)
    return here.error(form.format(value=value, allowed=error.allowed, written=shown, key=here.path[-1]))


def _mount_path(tree: Map, path: list[str | int]) -> list[str | int]:
    """Map a mount's index to its key in the file. A spec lists the `volumes:` entries first, then the `tmpfs:` ones."""
    match path:
        case ["volumes", int(index), *rest] if index >= (volumes := len(tree.get("volumes", ()))):
            return ["tmpfs", index - volumes, *rest]
    return path


def _covers_nested(words: str) -> bool:
    """Whether an error text also applies to the nested fields of its field."""
    return words == "{allowed}"


def _descend(tree: Map | Items, location: SourceLocation, path: list[str | int]) -> tuple[object, SourceLocation]:
    """Return the value and location of the longest prefix of `path` that exists in the file.

    A list in the spec may be a mapping in the file. An index then selects the mapping's entry by position.
    """
    value: object = tree
    for part in path:
        key = list(value)[part] if isinstance(value, Map) and isinstance(part, int) and part < len(value) else part
        if isinstance(value, Map) and key in value:
            location, value = location.of(value, key), value[str(key)]
        elif isinstance(value, Items) and isinstance(key, int) and key < len(value):
            location, value = location.of(value, key), value[key]
        else:
            break
    return value, location
