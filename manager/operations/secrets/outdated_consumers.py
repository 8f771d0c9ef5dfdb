"""Finds the consumers of a secret or config that do not have its current version. Pure."""

from collections.abc import Iterator
from typing import NamedTuple

from flota.manager.operations.in_use import Use, holders_of, uses_of
from flota.manager.store import Transaction
from flota.manager.store.references import INDEX, SECRET_NAME
from flota.manager.store.versions import current_version, family_of
from flota.specs.access.ownership import STACK
from flota.specs.messages.command_lines import shell_words
from flota.specs.messages.diagnostics import Wording
from flota.specs.stacks.stack_releases import sync_remedy
from flota.specs.syntax.pairs import join_fields
from flota.specs.versions import (
    File,
    age_order,
    full_name,
    is_activated,
    kind_of,
    name_of,
    owner_of,
)


class Outdated(NamedTuple):
    """A consumer, and the name of the version that it has instead of `current`."""

    use: Use
    version: str
    current: File
    # The consumer's stack, if it has one.
    stack: str
    fix: Wording

    @property
    def text(self) -> str:
        consumer = f"{self.use.kind} {self.use.name}".strip()
        replaced = f"{kind_of(self.current)} {self.version}"
        return f"{consumer} still uses {replaced}, but the current version is {full_name(self.current)}"


def outdated_consumers(tx: Transaction, kind: str, name: str) -> Iterator[Outdated]:
    """Yield the consumers of the other versions of the plain name `name`."""
    family = family_of(tx, kind, name)
    current = current_version(tx, kind, name)
    if current is None:
        return
    for version in (each for each in family if each.id != current.id):
        holders = holders_of(tx, version)
        for use in sorted(holders):
            yield Outdated(use, full_name(version), current, _stack_of(tx, use), _fix(tx, use, version, current))
        if not is_activated(family):
            owner = owner_of(current)
            fix = _deploy(tx, owner) if owner else f"rotate {full_name(current)} in the dashboard"
            for use in sorted(set(uses_of(tx, version)) - holders):
                yield Outdated(use, full_name(version), current, _stack_of(tx, use), fix)
    if kind == "secret" and is_activated(family):
        yield from _with_earlier_variables(tx, current)


def _with_earlier_variables(tx: Transaction, current: File) -> Iterator[Outdated]:
    """Yield the followed stacks whose commit was read before their `--env-secret` was rotated."""
    name = name_of(current)
    for stack in tx.followed_stacks.by(INDEX, (SECRET_NAME, name)):
        version = stack.status.variables_version or name
        if stack.spec.variables_secret == name and stack.status.commit and version != full_name(current):
            yield Outdated(Use("followed stack", stack.name), version, current, stack.name, _deploy(tx, stack.name))


def _stack_of(tx: Transaction, use: Use) -> str:
    if use.kind == "service" and (service := tx.services.by_name(use.name)) is not None:
        return service.spec.annotations.labels.get(STACK, "")
    return use.name if use.kind == "followed stack" else ""


def _deploy(tx: Transaction, stack: str) -> Wording:
    if tx.followed_stacks.by_name(stack) is not None:
        return "deploy the newest commit, " + sync_remedy(stack)
    return f"deploy the file, which overwrites changes by hand: flota stack deploy -c FILE {shell_words(stack)}"


def _fix(tx: Transaction, use: Use, version: File, current: File) -> Wording:
    old, new = full_name(version), full_name(current)
    if use.kind == "backup target" and (target := tx.backup_targets.by_name(use.name)) is not None:
        flag = "--password-secret" if target.password_secret == old else "--credentials-secret"
        return f"flota backup target update {flag} {shell_words(new, use.name)}"
    if use.kind != "service" or (service := tx.services.by_name(use.name)) is None:
        return f"remove {use.kind} {use.name}, and add it again"
    # No deploy takes an external name back to an older version.
    is_ahead = age_order(version) > age_order(current) and bool(current.meta.created_index)
    if (stack := _stack_of(tx, use)) and not is_ahead:
        return _deploy(tx, stack)
    kind = kind_of(current)
    for reference in getattr(service.spec.task.container, f"{kind}s"):
        if getattr(reference, f"{kind}_id") == version.id:
            file = reference.file
            mount = [
                f"source={new}",
                f"target={file.name}",
                f"uid={file.uid}",
                f"gid={file.gid}",
                f"mode={file.mode:04o}",
            ]
            return f"flota service update {shell_words(f'--{kind}-add', join_fields(mount), use.name)}"
    return f"name {new} in the route: flota service update --route-add ROUTE {shell_words(use.name)}"
