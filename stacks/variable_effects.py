"""Finds what an operator's variables do to a commit, by comparing it with the commit under the accepted ones. Pure.

The values of environment variables and of ordinary secrets are no effect, so that an operator can rotate a password.
"""

import copy
from collections.abc import Collection, Iterator

from flota.specs.access.ownership import BACKUP_SECRET
from flota.specs.routing.reverse_proxy import PURPOSE
from flota.specs.services.hooks import HOOKS
from flota.specs.versions import name_fields
from flota.stacks.difference import differing_fields
from flota.stacks.model import Stack
from flota.stacks.pruning import entry
from flota.stacks.versions import FROM_VARIABLE
from flota.v1.following_pb2 import VariableEffects
from flota.v1.specs_pb2 import SecretSpec, ServiceSpec
from flota.v1.types_pb2 import Mount


def without_values(spec: ServiceSpec) -> ServiceSpec:
    """Return a copy in which the environments of the container and its hooks have only names."""
    spec = copy.deepcopy(spec)
    container = spec.task.container
    hooks = [hook for kind in HOOKS for hook in getattr(container, kind)]
    for holder in (container, *hooks):
        holder.env[:] = [variable.partition("=")[0] for variable in holder.env]
    return spec


def effects_of(stack: Stack, accepted: Stack, rebuilt: Collection[str] = ()) -> VariableEffects:
    """Compare two readings of one commit, before their images are built.

    `rebuilt` are the services with an image whose build differs.
    """
    effects = VariableEffects(same_objects=_same_objects(stack, accepted))
    carriers = {one.annotations.name for one in (*stack.secrets, *accepted.secrets) if _carries_variable(one)}
    contents = {one.annotations.name: one for one in stack.configs}
    changed_configs = {one.annotations.name for one in accepted.configs if contents.get(one.annotations.name) != one}
    by_name = {spec.annotations.name: spec for spec in accepted.services}
    for spec in stack.services:
        name = spec.annotations.name
        if name not in by_name:
            continue
        reference = _comparable(by_name[name], carriers)
        # Contents are not part of a service's spec, so remove the names of those that differ.
        for message, field in name_fields(reference, "config"):
            if getattr(message, field) in changed_configs:
                setattr(message, field, "")
        if name in rebuilt:
            _clear_images(reference)
        effects.services[name].accepted.CopyFrom(reference)
        effects.services[name].paths.extend(sorted(differing_fields(reference, _comparable(spec, carriers))))
    return effects


def _carries_variable(secret: SecretSpec) -> bool:
    return FROM_VARIABLE in secret.annotations.labels


def _comparable(spec: ServiceSpec, carriers: Collection[str]) -> ServiceSpec:
    """Return `spec` without the values of its environment, and without the secrets that carry such values."""
    spec = without_values(spec)
    secrets = spec.task.container.secrets
    for reference in [one for one in secrets if one.secret_name in carriers]:
        secrets.remove(reference)
    return spec


def _clear_images(spec: ServiceSpec) -> None:
    container = spec.task.container
    container.image = ""
    for step in container.pre_start:
        step.image = ""
    for mount in container.mounts:
        if mount.type == Mount.TYPE_IMAGE:
            mount.source = ""


def _same_objects(stack: Stack, accepted: Stack) -> Iterator[str]:
    for kind in ("network", "secret", "config"):
        earlier = {spec.annotations.name: spec for spec in getattr(accepted, f"{kind}s")}
        for spec in getattr(stack, f"{kind}s"):
            other = earlier.get(spec.annotations.name)
            # The managers use the content of a secret or config with one of these labels, such as a certificate.
            is_ordinary = kind != "network" and {PURPOSE, BACKUP_SECRET}.isdisjoint(spec.annotations.labels)
            if other is not None and (other.annotations == spec.annotations if is_ordinary else other == spec):
                yield entry(kind, spec.annotations.name)
