"""The leader's part of `stack rm --volumes`: decides which data is the stack's alone, and removes its volumes."""

import asyncio
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from flota.manager.access.permissions import check_stack, known_stacks, may_change, stack_of
from flota.manager.homes.placement import stack_volumes
from flota.manager.homes.placement.stack_volumes import Mounts, matches, volume_of
from flota.manager.homes.placement.users import uses_on_any_node
from flota.manager.homes.states import lineages
from flota.manager.homes.states.reports import wait_for_report
from flota.manager.nodecalls.calls import NodeCalls
from flota.manager.operations.in_use import described, of_services, uses_of
from flota.manager.store import Store
from flota.rpc.auth.callers import Caller
from flota.rpc.errors import FailedPrecondition, FlotaError, InvalidArgument
from flota.specs.access.ownership import SHARED, STACK
from flota.specs.ids import ID_LENGTH
from flota.specs.messages.command_lines import shell_words
from flota.specs.nodes.node_names import node_name
from flota.specs.stacks.stack_names import stack_by_prefix
from flota.specs.versions import full_name, name_of
from flota.specs.volumes.implicit import service_of_implicit
from flota.specs.volumes.kept_names import service_of_saved
from flota.stacks.versions import is_generated
from flota.v1.local_pb2 import ListVolumesRequest, ListVolumesResponse, RemoveVolumeRequest, RemoveVolumeResponse
from flota.v1.objects_pb2 import Node
from flota.v1.stack_pb2 import Stack
from flota.v1.types_pb2 import NodeState, Volume
from flota.v1.volumes_pb2 import RemoveStackVolumesResponse

_SERVICE = "/flota.v1.Agent/"
_AT_ONCE = 32
# Seconds for a node to answer or to report a removal, and to delete one volume.
_ANSWER_TIMEOUT, _REMOVAL_TIMEOUT = 15.0, 600.0
# Seconds for which the container of a removed task, a transfer or a backup may still hold a volume.
_RELEASE_TIMEOUT, _RELEASE_POLL = 30.0, 0.2


class _Found(NamedTuple):
    """A volume on a node. With an `error`, the node has not answered, and `volume` is its last report."""

    node: Node
    volume: Volume
    error: str = ""


@dataclass
class StackData:
    """One request about the volumes and generated secrets of `stack`."""

    store: Store
    nodes: NodeCalls
    caller: Caller
    stack: str

    async def remove(self, *, dry_run: bool) -> RemoveStackVolumesResponse:
        """Raises InvalidArgument, PermissionDenied, and FailedPrecondition while the stack has services."""
        if not self.stack:
            raise InvalidArgument("no stack is named")
        check_stack(self.caller, self.stack)
        await self.store.catch_up()
        revisions = list(self.store.stack_revisions.by("stack", self.stack))
        history = await asyncio.to_thread(stack_volumes.of_revisions, self.stack, revisions)
        mounts, answer = stack_volumes.known(self.store, self.stack, history), RemoveStackVolumesResponse()
        turns = asyncio.Semaphore(_AT_ONCE)
        listed = await asyncio.gather(*(self._candidates(node, mounts, turns) for node in self.store.nodes))
        if not dry_run and self.store.services.by("stack", self.stack):
            raise FailedPrecondition(f"stack {self.stack} has services, so none of its volumes was removed")
        own = await self._select([one for of_node in listed for one in of_node], mounts, answer)
        errors = [one.error for one in own]
        if not dry_run:
            errors = await asyncio.gather(*(self._remove(one, turns) for one in own))
            gone = [one for one, error in zip(own, errors, strict=True) if not error]
            # A deploy that follows at once must not be placed by the volumes that were removed.
            await wait_for_report(self.store, lambda: not any(map(self._is_reported, gone)), _ANSWER_TIMEOUT)
        for one, error in zip(own, errors, strict=True):
            answer.volumes.add(name=one.volume.name, node=node_name(one.node), error=error)
        self._add_secrets(answer)
        return answer

    async def _candidates(self, node: Node, mounts: Mounts, turns: asyncio.Semaphore) -> list[_Found]:
        """Ask a node for the volumes that may be the stack's. Its report lacks users and new volumes."""

        def candidates(volumes: Iterable[Volume]) -> list[Volume]:
            return [
                one for one in volumes if one.labels.get(STACK) == self.stack or _declarations(mounts, _original(one))
            ]

        reported = candidates(node.description.volumes)
        if not reported and node.status.state == NodeState.NODE_STATE_DOWN:
            return []
        try:
            async with turns, asyncio.timeout(_ANSWER_TIMEOUT):
                request = ListVolumesRequest()
                answer = await self.nodes.ask(node.id, f"{_SERVICE}ListVolumes", request, ListVolumesResponse)
        except (FlotaError, TimeoutError) as error:
            return [_Found(node, volume, str(error) or "the node does not answer") for volume in reported]
        return [_Found(node, volume) for volume in candidates(answer.volumes)]

    async def _select(
        self, found: Iterable[_Found], mounts: Mounts, answer: RemoveStackVolumesResponse
    ) -> list[_Found]:
        """Return the volumes to remove, and name the others in `answer`."""
        by_name: defaultdict[str, list[_Found]] = defaultdict(list)
        for one in found:
            by_name[_original(one.volume)].append(one)
        others = [service for service in self.store.services if stack_of(service.spec.annotations) != self.stack]
        # Stored messages never change, so a thread may read them.
        users = dict(await asyncio.to_thread(uses_on_any_node, set(by_name), others, list(self.store.nodes)))
        stacks = known_stacks(self.store) | {self.stack}
        own = []
        for name, states in sorted(by_name.items()):
            in_use = f"service {users[name]} uses it" if name in users else _container_of(states)
            for one in states:
                if why := self._why_not_own(one.volume, mounts, stacks) or in_use or self._other_stack_of(one.volume):
                    answer.kept.append(f"the volume {one.volume.name} on {node_name(one.node)} is kept: {why}")
                else:
                    own.append(one)
        return own

    def _why_not_own(self, volume: Volume, mounts: Mounts, stacks: frozenset[str]) -> str:
        name, label = _original(volume), volume.labels.get(STACK)
        if not all(_declarations(mounts, name)):
            return "it is external"
        owner = label or stack_by_prefix(name, [self.stack]) or stack_by_prefix(name, stacks)
        if owner and owner != self.stack:
            return f"it belongs to stack {owner}"
        if not label and SHARED in volume.labels:
            return "an admin has made it outside the stack, and shares it"
        # A template also matches names to which it has never expanded.
        hostnames = {node.description.hostname for node in self.store.nodes}
        is_made_by_task = (
            service_of_saved(name)
            or service_of_implicit(name)
            or any(matches(source, name, hostnames) for source in mounts)
        )
        if name not in mounts and not (label and is_made_by_task):
            return f"no recorded deploy has mounted it (to remove it: flota volume rm {shell_words(volume.name)})"
        if not label and not may_change(self.caller, stack_by_prefix(name, stacks)):
            return f"it was made outside the stack, and user {self.caller.user} may not remove it"
        return ""

    def _other_stack_of(self, volume: Volume) -> str:
        """Name another stack that has mounted the volume. A removed stack has no claim to one that this stack made."""
        name = _original(volume)
        for other in self.store.stacks:
            has_claim = STACK not in volume.labels or self.store.services.by("stack", other.name)
            if other.name != self.stack and has_claim and name in (*other.mounts.own, *other.mounts.external):
                return f"stack {other.name} has mounted it"
        return ""

    async def _remove(self, found: _Found, turns: asyncio.Semaphore) -> str:
        """Remove a volume, and return why that has failed. The node refuses a volume that is in use."""
        if found.error:
            return found.error
        request, loop = RemoveVolumeRequest(name=found.volume.name, force=True), asyncio.get_running_loop()
        deadline = loop.time() + _RELEASE_TIMEOUT
        while True:
            try:
                async with turns, asyncio.timeout(_REMOVAL_TIMEOUT):
                    await self.nodes.ask(found.node.id, f"{_SERVICE}RemoveVolume", request, RemoveVolumeResponse)
                return ""
            except (FlotaError, TimeoutError) as error:
                if not isinstance(error, FailedPrecondition) or loop.time() > deadline:
                    return str(error) or "the node does not answer"
            await asyncio.sleep(_RELEASE_POLL)

    def _is_reported(self, found: _Found) -> bool:
        node = self.store.nodes.get(found.node.id)
        return node is not None and lineages.reported(node, found.volume.name) is not None

    def _add_secrets(self, answer: RemoveStackVolumesResponse) -> None:
        tx = self.store.trial()
        own = of_services(tx.services.by("stack", self.stack))
        external = (tx.stacks.by_name(self.stack) or Stack()).mounts.external_secrets
        for secret in sorted(filter(is_generated, tx.secrets.by("stack", self.stack)), key=full_name):
            name = full_name(secret)
            if name in external or name_of(secret) in external:
                answer.kept.append(f"the generated secret {name} is kept: it is external")
            elif others := [use for use in uses_of(tx, secret) if use not in own and use.name != self.stack]:
                answer.kept.append(f"the generated secret {name} is kept: it is in use by {described(others)}")
            else:
                answer.secrets.add(id=secret.id, name=name)


def _original(volume: Volume) -> str:
    """Return the name of the volume that this one is a state of. A user's volume may end in `.copy` too."""
    return volume.name if volume.name.endswith(".copy") and not volume.is_copy else volume_of(volume.name)


def _declarations(mounts: Mounts, name: str) -> list[bool]:
    """For each recorded mount of the volume, return whether it is the stack's own."""
    return [is_own for source, is_own in mounts.items() if matches(source, name)]


def _container_of(states: Sequence[_Found]) -> str:
    """Name a standalone container that has the volume. Its id is longer than a task's; a backup's begins with a dot."""
    users = (user for one in states for user in one.volume.task_ids)
    return next((f"container {user[:12]} uses it" for user in users if len(user) > ID_LENGTH and user[0] != "."), "")
