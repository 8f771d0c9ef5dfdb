"""`stack export`: a running stack as a Compose file. Deploying the file under the same name changes nothing.

The contents of secrets stay in the cluster, so the file declares the secrets as external.
"""

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from flota.specs.networks.network_options import PREDEFINED
from flota.specs.versions import name_of
from flota.stacks.hidden_values import HIDDEN_CONTENT, has_hidden_values
from flota.stacks.translation.names import NAMESPACE
from flota.stacks.translation.to_compose import (
    Tree,
    mounts_of,
    network_tree,
    own_labels,
    service_tree,
    short_name,
    some,
    unsupported,
    volume_tree,
)
from flota.v1.objects_pb2 import Config, Network
from flota.v1.specs_pb2 import ServiceSpec

_KEY = re.compile(r"[a-zA-Z0-9._-]+")


@dataclass
class Exported:
    """The exported file's tree, and warnings about fields that Compose lacks."""

    tree: dict[str, Any] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)


def export(
    stack: str, services: Iterable[ServiceSpec], networks: Mapping[str, Network], configs: Mapping[str, Config]
) -> Exported:
    """Export a stack. `networks` holds all networks by ID, and `configs` holds the referenced configs by name."""
    specs = sorted(services, key=lambda spec: spec.annotations.name)
    exported = Exported()
    network_keys = _network_keys(stack, specs, networks)
    volume_keys = _keys_of(stack, (mount.source for mount in mounts_of(specs)))
    volumes = {
        volume_keys[mount.source]: volume_tree(mount, volume_keys[mount.source], stack) for mount in mounts_of(specs)
    }
    made: Tree = {}
    files = _Files(stack, specs, configs, exported)
    for spec in specs:
        name = short_name(stack, spec.annotations.name)
        tree = service_tree(spec, stack, network_keys, volume_keys)
        files.name_in(tree)
        made[name] = tree
        exported.warnings += [f"service {name}: Compose cannot express this: {each}" for each in unsupported(spec)]
    if any(map(has_hidden_values, specs)):
        exported.warnings.append(
            "commands and the values of variables are hidden: only an operator of the stack can export them"
        )
    exported.tree |= {"name": stack, "services": made} | some(
        networks=_networks(stack, specs, networks, network_keys), volumes=volumes
    )
    return exported


def _key_of(stack: str, name: str) -> str:
    """Return an object's key in the Compose file: its name without the stack prefix and invalid characters."""
    key = short_name(stack, name)
    return key if _KEY.fullmatch(key) else re.sub(r"[^a-zA-Z0-9._-]+", "-", key).strip("-") or "unnamed"


def _keys_of(stack: str, names: Iterable[str], reserved: Iterable[str] = ()) -> dict[str, str]:
    """Map each name to a distinct key. In a collision, the name with the stack prefix keeps the unnumbered key."""
    keys: dict[str, str] = {}
    taken = set(reserved)
    for name in sorted(set(names), key=lambda name: (not name.startswith(f"{stack}_"), name)):
        key = plain = _key_of(stack, name)
        number = 1
        while key in taken:
            number += 1
            key = f"{plain}-{number}"
        taken.add(key)
        keys[name] = key
    return keys


def _network_keys(stack: str, specs: Iterable[ServiceSpec], networks: Mapping[str, Network]) -> dict[str, str]:
    """Map the IDs of the networks in use to their keys."""
    used = {attachment.target for spec in specs for attachment in spec.task.networks}
    names = {id: networks[id].spec.annotations.name for id in used.difference(PREDEFINED) if id in networks}
    keys = _keys_of(stack, names.values(), reserved=used.intersection(PREDEFINED))
    return {id: keys[name] for id, name in names.items()}


def _networks(
    stack: str, specs: Iterable[ServiceSpec], networks: Mapping[str, Network], keys: Mapping[str, str]
) -> Tree:
    used = {attachment.target for spec in specs for attachment in spec.task.networks}
    tree: Tree = {}
    for id in used:
        if id in PREDEFINED:
            tree[id] = {"external": True}
            continue
        network = networks.get(id)
        if network is None:
            continue
        name = network.spec.annotations.name
        if network.spec.annotations.labels.get(NAMESPACE) == stack:
            tree[keys[id]] = network_tree(network.spec, keys[id], stack)
        else:
            tree[keys[id]] = {"external": True} | some(name=name if name != keys[id] else None)
    return {} if tree == {"default": {}} else tree


class _Files:
    """The secrets and configs that services refer to."""

    def __init__(
        self, stack: str, specs: Iterable[ServiceSpec], configs: Mapping[str, Config], exported: Exported
    ) -> None:
        self._stack = stack
        self._configs = configs
        self._exported = exported
        # Maps each unversioned name to the version that is exported under that name.
        self._plain: dict[str, str] = {}
        names: dict[str, list[str]] = {"secrets": [], "configs": []}
        for spec in specs:
            names["secrets"] += [self._name("secrets", each.secret_name) for each in spec.task.container.secrets]
            names["configs"] += [self._name("configs", each.config_name) for each in spec.task.container.configs]
        self._keys = {section: _keys_of(stack, used) for section, used in names.items()}

    def _name(self, section: str, name: str) -> str:
        """A version's name in the exported file: the unversioned name, unless another version has taken it."""
        config = self._configs.get(name) if section == "configs" else None
        plain = name_of(config) if config is not None else name
        return plain if self._plain.setdefault(plain, name) == name else name

    def name_in(self, service: Tree) -> None:
        """Replace a service's secret and config names with keys, and define those keys at the top of the file."""
        for section in ("secrets", "configs"):
            for reference in service.get(section, ()):
                name = reference["source"]
                key = self._keys[section][self._name(section, name)]
                entries: Tree = self._exported.tree.setdefault(section, {})
                if key not in entries:
                    entries[key] = self._entry(section, name, key)
                reference["source"] = key
                if reference["target"] == (key if section == "secrets" else f"/{key}"):
                    del reference["target"]

    def _entry(self, section: str, name: str, key: str) -> Tree:
        config = self._configs.get(name) if section == "configs" else None
        if config is not None and config.spec.data == HIDDEN_CONTENT:
            self._exported.warnings.append(f"config {name}: its content is hidden, so the file names it as external")
        elif config is not None and config.spec.annotations.labels.get(NAMESPACE) == self._stack:
            try:
                content = config.spec.data.decode()
            except UnicodeDecodeError:
                self._exported.warnings.append(f"config {name}: it is not text, so the file names it as external")
            else:
                own = self._name("configs", name)
                return {"content": content} | some(
                    name=own if own != f"{self._stack}_{key}" else None,
                    labels=own_labels(config.spec.annotations.labels),
                    template_driver=config.spec.template_driver,
                )
        return {"external": True} | some(name=name if name != key else None)
