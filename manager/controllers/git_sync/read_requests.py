"""Collects what the process that reads a commit needs from the store."""

import asyncio

from flota.manager.access.image_rights import shared_images
from flota.manager.access.permissions import acting_for, is_admin
from flota.manager.controllers.stacks import history
from flota.manager.operations import Operation
from flota.manager.operations.swarm.git_sync import secret_data
from flota.manager.store import Store
from flota.specs.images.platforms import is_mixed
from flota.stacks.orphaned_data import deployed_storage
from flota.stacks.unapplied import LastRevisions, variables_among
from flota.v1.following_pb2 import FollowedStack, ReadCommitRequest


async def read_request(
    store: Store, op: Operation, stack: FollowedStack, credentials: bytes, built: dict[str, str], commit: str
) -> ReadCommitRequest:
    """Return the request to read `commit` with the caller's rights. Raises NotFound, PermissionDenied (a secret)."""
    tx, spec, status = store.trial(), stack.spec, stack.status
    request = ReadCommitRequest(name=stack.name, spec=spec, git_credentials=credentials, built=built, commit=commit)
    request.age_identities = secret_data(tx, op, spec.age_secret)
    request.registry_logins = secret_data(tx, op, spec.registry_secret)
    request.variables_file = secret_data(tx, op, spec.variables_secret)
    request.env_file_values = status.env_file_values
    request.pulls = status.applies_all
    request.is_admin = is_admin(op.caller_in(tx))
    if stacks := acting_for(op.caller_in(tx), stack.name).stacks:
        request.image_stacks.extend(sorted(stacks))
        request.shared_images.update({key: ",".join(by) for key, by in shared_images(tx, stacks).items()})
    request.checks_variables = status.checks_variables or not status.commit
    request.allowed_unset.extend(status.unset_variables)
    if not status.commit:
        last = await asyncio.to_thread(LastRevisions, history.revisions(store, stack.name))
        request.allowed_unset.extend(variables_among(last.keys))
    services = store.services.by("stack", stack.name)
    request.storage.CopyFrom(deployed_storage(stack.name, services, store.nodes))
    if is_mixed(store.nodes):
        request.nodes.extend(store.nodes)
        for service in services:
            request.placements[service.spec.annotations.name].CopyFrom(service.spec.task.placement)
    return request
