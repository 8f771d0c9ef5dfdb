"""Three-way merge of a git commit into a service, from the previous revision, the new one and the live spec. Pure.

A field is named by its path in the spec, such as `task/container/env/PORT`. Items of lists are identified by a key, so
a commit and a user can change different variables, mounts or routes of one service without overwriting each other.
"""

import copy
import json
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from google.protobuf.json_format import MessageToDict, ParseDict

from flota.specs.access.ownership import TAKEN_OVER
from flota.specs.defaults import mode_of, with_defaults
from flota.specs.services.task_images import variants_of
from flota.stacks.translation.names import IMAGE
from flota.stacks.unnamed import has_commands
from flota.v1.specs_pb2 import ServiceSpec

type Tree = dict[str, Any]
type Fields = Mapping[str, Collection[str]]

# A single field that covers the image name in the file, its resolved digest, its variants and their platforms.
IMAGE_FIELD = "image"


def _by(*names: str) -> Callable[[Tree], str]:
    return lambda item: ",".join(json.dumps(item[name], sort_keys=True) for name in names if name in item)


def _file_name(reference: Tree) -> str:
    return str(reference.get("file", {}).get("name", ""))


# The key of an item in each list. Other lists, such as a command, are single values.
_ITEM_KEYS: dict[str, Callable[[Any], str]] = {
    "task/container/env": lambda variable: variable.partition("=")[0],
    "task/container/mounts": _by("target"),
    "task/container/devices": _by("target"),
    "task/container/ulimits": _by("name"),
    "task/container/secrets": _file_name,
    "task/container/configs": _file_name,
    "task/container/groups": str,
    "task/container/hosts": str,
    "task/container/capability_add": str,
    "task/container/capability_drop": str,
    "task/placement/constraints": str,
    "task/networks": _by("target"),
    "endpoint/ports": _by("target_port", "protocol"),
    "routes": _by("host", "path", "auth_only"),
    "depends_on": _by("service"),
    "backups": _by("path", "to"),
}
# Messages and maps that mean the same when they are absent and when they are empty. Parents come first.
_GROUPS = (
    "annotations/labels",
    "task/container/labels",
    "task/container/sysctls",
    "task/container/dns",
    "task/placement",
    "task/resources",
    "task/resources/limits",
    "task/resources/reservations",
    "endpoint",
)
# Messages whose fields exclude or depend on each other.
_INDIVISIBLE = ("lost_after", "task/log_driver")


class Update(NamedTuple):
    """A service's new spec, and the paths of the fields that are written."""

    spec: ServiceSpec
    fields: frozenset[str]


@dataclass(frozen=True)
class Baseline:
    """The state that the files of a stack deployed from git are compared with. Mappings are keyed by service name."""

    # The specs of the last commit that completed.
    services: Mapping[str, ServiceSpec]
    # The fields that later commits changed without finishing their deploy. Each may have the old or the new value.
    unfinished: Fields = field(default_factory=dict)
    # The fields that a user has rolled back.
    rolled_back: Fields = field(default_factory=dict)
    # Whether manual changes are overwritten, except in the services in `paused`.
    undoes_drift: bool = False
    paused: Collection[str] = ()
    # Whether pruning also removes services that no commit has declared.
    prunes_all: bool = False
    # Whether the plan restores `services` instead of deploying a commit.
    restores: bool = False
    # StackRevision.objects of the deployed commit, without those that a later, failed commit has replaced.
    objects: Collection[str] = ()
    # Those of `objects` that a user has removed, by their `content_digest`.
    removed: Mapping[bytes, str] = field(default_factory=dict)
    # The services that get their first host access. Until now, operators could change what they run.
    first_host_access: Collection[str] = ()

    def update_of(self, new: ServiceSpec, live: ServiceSpec | None) -> Update | None:
        """Return the update for a service in the files, or None to leave it alone. `live` comes from `by_names`."""
        update = self._restored(new, live) if self.restores else self._released(new, live)
        if update is None or live is None or new.annotations.name not in self.first_host_access:
            return update
        fields = update.fields | differences_in_what_runs(live, new)
        return Update(merged(live, new, fields), fields)

    def may_remove(self, name: str) -> bool:
        """Whether pruning removes a service that the files lack."""
        if self.restores:
            return name not in self.unfinished and name not in self.rolled_back
        if name in self.services or name in self.unfinished:
            return True
        return (self.prunes_all or self.undoes_drift) and name not in self.rolled_back

    def _released(self, new: ServiceSpec, live: ServiceSpec | None) -> Update | None:
        name = new.annotations.name
        previous, rolled_back = self.services.get(name), frozenset(self.rolled_back.get(name, ()))
        fields = frozenset(self.unfinished.get(name, ()))
        if previous is not None:
            fields |= changed_fields(previous, new)
            if live is not None and _has_new_platforms(new, previous, live):
                fields |= {IMAGE_FIELD}
        elif live is not None:
            fields |= {path for path in differing_fields(live, new) if not is_set_by_hand(path)}
        is_changed = bool(fields) or previous is None or name in self.unfinished
        if live is None:
            is_restored = self.undoes_drift and name not in self.rolled_back
            return Update(new, fields) if is_changed or is_restored else None
        if any(_overlaps(path, rolled_back) for path in fields):
            # The commit changes a rolled-back field, so apply all rolled-back fields from the commit. Keeping some
            # would produce a spec that nobody wrote.
            fields, rolled_back = fields | rolled_back, frozenset()
        if self.undoes_drift and name not in self.paused:
            fields |= {path for path in differing_fields(live, new) if not _overlaps(path, rolled_back)}
        has_new_login = new.task.container.registry_auth not in ("", live.task.container.registry_auth)
        is_updated = is_changed or fields or (has_new_login and name not in self.paused)
        return Update(merged(live, new, fields), fields) if is_updated else None

    def _restored(self, new: ServiceSpec, live: ServiceSpec | None) -> Update | None:
        name = new.annotations.name
        if live is None:
            return Update(new, frozenset()) if self.may_remove(name) else None
        no_drift = {*self.unfinished.get(name, ()), *self.rolled_back.get(name, ())}
        fields = frozenset(path for path in differing_fields(live, new) if not _overlaps(path, no_drift))
        return Update(merged(live, new, fields), fields) if fields and name not in self.paused else None


def by_names(stored: ServiceSpec, network_names: Mapping[str, str]) -> ServiceSpec:
    """A copy of a stored spec that refers to networks, secrets and configs by name, as files do."""
    spec = copy.deepcopy(stored)
    for attachment in spec.task.networks:
        attachment.target = network_names.get(attachment.target, attachment.target)
    for secret in spec.task.container.secrets:
        secret.secret_id = ""
    for config in spec.task.container.configs:
        config.config_id = ""
    return spec


def changed_fields(old: ServiceSpec, new: ServiceSpec) -> frozenset[str]:
    """The fields that differ between two revisions. A new digest under the same image name is no change."""
    fields = differing_fields(old, new)
    is_same_name = old.annotations.labels.get(IMAGE) == new.annotations.labels.get(IMAGE)
    has_same_variants = old.task.container.image_variants == new.task.container.image_variants
    return fields - {IMAGE_FIELD} if is_same_name and has_same_variants else fields


def _has_new_platforms(new: ServiceSpec, previous: ServiceSpec, live: ServiceSpec) -> bool:
    """Whether a commit changes the running image's platforms, through `platform` or through its builds."""
    wanted, *known = (list(one.task.placement.platforms) for one in (new, previous, live))
    return bool(wanted) and wanted not in known and new.task.container.image == live.task.container.image


def differing_fields(first: ServiceSpec, second: ServiceSpec) -> frozenset[str]:
    """The fields in which two specs differ."""
    return frozenset(() if first == second else _differing(_tree(first), _tree(second), ""))


def is_any_different(first: ServiceSpec, second: ServiceSpec, fields: Collection[str]) -> bool:
    """Whether two specs differ in one of `fields`."""
    return any(_overlaps(path, fields) for path in differing_fields(first, second))


def still_different(declared: Mapping[str, ServiceSpec], live: Mapping[str, ServiceSpec], fields: Fields) -> list[str]:
    """Return the services in `fields` that differ from a commit, which has the specs `declared`.

    A service differs if one of its listed fields differs, or if it exists in only one of `declared` and `live`.
    """

    def differs(name: str) -> bool:
        if name not in declared or name not in live:
            return (name in declared) != (name in live)
        return is_any_different(declared[name], live[name], fields[name])

    return sorted(filter(differs, fields))


def merged(live: ServiceSpec, new: ServiceSpec, fields: Collection[str]) -> ServiceSpec:
    """Return `live` with the `fields` and the registry credentials taken from `new`."""
    if fields and mode_of(live) != mode_of(new):
        # The mode cannot change. Return the new spec, so that the update is refused with a clear message.
        return copy.deepcopy(new)
    if fields:
        spec = _spec(_merged(_tree(live), _tree(new), "", fields), live)
        if not differing_fields(spec, new):
            # Keep the file's own form, so that `stack diff` finds no difference in the order of a list.
            spec = copy.deepcopy(new)
    else:
        spec = copy.deepcopy(live)
    spec.task.force_update = live.task.force_update
    spec.task.container.registry_auth = new.task.container.registry_auth
    return spec


def differences_in_what_runs(live: ServiceSpec, new: ServiceSpec) -> frozenset[str]:
    """Return the differing fields that say what runs in the containers. Backup plans count if `live` has commands."""
    parts = ["task", IMAGE_FIELD, "release"]
    if any(map(has_commands, live.backups)):
        parts.append("backups")
    return frozenset(path for path in differing_fields(live, new) if _overlaps(path, parts))


def is_set_by_hand(path: str) -> bool:
    """Whether the field is one that users set manually: `stopped`, or a route's maintenance mode."""
    return path == "stopped" or (path.startswith("routes/") and path.endswith("/maintenance"))


def _overlaps(path: str, fields: Collection[str]) -> bool:
    """Whether one of `fields` is `path`, contains it, or is part of it."""
    return any(f"{one}/".startswith(f"{path}/") or path.startswith(f"{one}/") for one in fields)


def _child(path: str, key: str) -> str:
    step = key.replace("%", "%25").replace("/", "%2F")
    return f"{path}/{step}" if path else step


def _differing(old: Any, new: Any, path: str) -> set[str]:
    if old == new:
        return set()
    if not isinstance(old, dict) or not isinstance(new, dict) or path in _INDIVISIBLE:
        return {path}
    return {one for key in {*old, *new} for one in _differing(old.get(key), new.get(key), _child(path, key))}


def _merged(live: Any, new: Any, path: str, fields: Collection[str]) -> Any:
    """Merge the `fields` of `new` into `live`, recursively. None represents an absent value."""
    if path and not _overlaps(path, fields):
        return live
    if path in fields or not isinstance(live, dict) or not isinstance(new, dict):
        return new
    values = {key: _merged(live.get(key), new.get(key), _child(path, key), fields) for key in new | live}
    return {key: value for key, value in values.items() if value is not None}


def _parent(tree: Tree, path: str) -> tuple[Tree, str]:
    *parents, key = path.split("/")
    for parent in parents:
        tree = tree.setdefault(parent, {})
    return tree, key


def _value(tree: Any, path: str) -> Any:
    for key in path.split("/"):
        tree = None if tree is None else tree.get(key)
    return tree


def _tree(given: ServiceSpec) -> Tree:
    """A spec as nested mappings, without the values that no file declares."""
    spec = with_defaults(given)
    variants, platforms = copy.deepcopy((variants_of(spec.task), list(spec.task.placement.platforms)))
    image = (spec.annotations.labels.pop(IMAGE, None), spec.task.container.image, variants, platforms)
    spec.annotations.labels.pop(TAKEN_OVER, None)
    spec.task.container.ClearField("image_variants")
    spec.task.force_update = 0
    spec.task.container.image = spec.task.container.registry_auth = ""
    spec.task.placement.ClearField("platforms")
    tree: Tree = MessageToDict(spec, preserving_proto_field_name=True) | {IMAGE_FIELD: image}
    for path in _GROUPS:
        parent, key = _parent(tree, path)
        parent.setdefault(key, {})
    for path, key_of in _ITEM_KEYS.items():
        parent, key = _parent(tree, path)
        items: Tree = {}
        seen: Counter[str] = Counter()
        for item in parent.get(key, ()):
            seen[name := key_of(item)] += 1
            items[name if seen[name] == 1 else f"{name}#{seen[name]}"] = item
        parent[key] = items
    return tree


def _spec(tree: Tree, live: ServiceSpec) -> ServiceSpec:
    """The inverse of `_tree`; changes `tree`. An empty group is present only if it is in `live`."""
    original = MessageToDict(live, preserving_proto_field_name=True)
    name, image, variants, platforms = tree.pop(IMAGE_FIELD)
    for path in _ITEM_KEYS:
        parent, key = _parent(tree, path)
        if items := list(parent.pop(key).values()):
            parent[key] = items
    empty = {path for path in _GROUPS if _value(original, path) == {}}
    for path in reversed(_GROUPS):
        parent, key = _parent(tree, path)
        if not parent[key] and path not in empty:
            del parent[key]
    spec = ParseDict(tree, ServiceSpec())
    spec.task.container.image = image
    spec.task.container.image_variants.extend(variants)
    if platforms:
        spec.task.placement.platforms.extend(platforms)
    if name is not None:
        spec.annotations.labels[IMAGE] = name
    return spec
