"""Lets the managers check a whole stack before any part of it is created or changed.

The files themselves were checked when they were read. Only managers can check the rest: ports, addresses and names that
are in use, and the current mode of a service.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterator
from typing import TYPE_CHECKING

from flota.cli.failures import CommandFailed
from flota.cli.stack.fingerprint import same_secret
from flota.stacks.translation.adapting import adapted
from flota.stacks.versions import choose_config, choose_secret, with_versions
from flota.v1.specs_pb2 import ConfigSpec, SecretSpec
from flota.v1.types_pb2 import Annotations

if TYPE_CHECKING:
    from flota.cli.session import Session
    from flota.cli.stack.inventory import Inventory
    from flota.stacks.translation.stack import Stack
    from flota.v1.control_pb2 import CheckChangesRequest

# A stack can use such an object that it did not make.
_TAKEN = re.compile(r"(?:network|secret|config) .* is taken by ")


async def check_stack(session: Session, stack: Stack, there: Inventory, prune: bool, resolve_image: str) -> None:
    """Raises CommandFailed when the managers would refuse anything."""
    if refused := await refusal(session, stack, there, prune, resolve_image):
        raise CommandFailed(f"{refused}; nothing of stack {stack.name} was changed")


async def refusal(session: Session, stack: Stack, there: Inventory, prune: bool, resolve_image: str) -> str:
    """`KIND NAME: why` of the first thing that the managers would refuse; empty when they would accept everything."""
    import grpc

    from flota.v1.control_pb2 import CheckChangesRequest

    # Comparing a secret's content takes a slow hash.
    changes = await asyncio.to_thread(lambda: list(_changes(stack, there, prune, resolve_image)))
    try:
        await session.control.CheckChanges(CheckChangesRequest(changes=changes))
    except grpc.aio.AioRpcError as error:
        details = error.details() or ""
        if error.code() == grpc.StatusCode.UNAVAILABLE:
            raise
        if error.code() == grpc.StatusCode.UNIMPLEMENTED and details.startswith("Method not found"):
            # Managers of an older release cannot check: they refuse when the part is created.
            return ""
        return f"{details} (external: true in the file uses it)" if _TAKEN.match(details) else details
    return ""


def _changes(stack: Stack, there: Inventory, prune: bool, resolve_image: str) -> Iterator[CheckChangesRequest.Change]:
    """The calls of a deploy, in order. Contents of secrets and configs are not sent: they are large, or secret."""
    from flota.v1 import control_pb2 as api

    change = api.CheckChangesRequest.Change
    if prune:
        wanted = {spec.annotations.name for spec in stack.services}
        for name, service in there.services.items():
            if name not in wanted:
                yield change(remove_service=api.RemoveServiceRequest(service_id=service.id))
    for network in stack.networks:
        if network.annotations.name not in there.networks:
            yield change(create_network=api.CreateNetworkRequest(spec=network))
    secrets, configs = {}, {}
    for secret in stack.secrets:
        chosen = choose_secret(secret, there.secrets, same_secret)
        secrets[secret.annotations.name] = chosen.name
        if not chosen.there:
            head = SecretSpec(annotations=_named(secret, chosen.name), template_driver=secret.template_driver)
            yield change(create_secret=api.CreateSecretRequest(spec=head))
    for config in stack.configs:
        chosen = choose_config(config, there.configs)
        configs[config.annotations.name] = chosen.name
        if not chosen.there:
            part = ConfigSpec(annotations=_named(config, chosen.name), template_driver=config.template_driver)
            yield change(create_config=api.CreateConfigRequest(spec=part))
    for asked in stack.services:
        spec = with_versions(asked, secrets, configs)
        existing = there.services.get(spec.annotations.name)
        if existing is None:
            yield change(create_service=api.CreateServiceRequest(spec=spec))
            continue
        spec = adapted(spec, existing.spec, resolve_image)
        yield change(
            update_service=api.UpdateServiceRequest(service_id=existing.id, version=existing.meta.version, spec=spec)
        )


def _named(spec: SecretSpec | ConfigSpec, name: str) -> Annotations:
    return Annotations(name=name, labels=spec.annotations.labels)
