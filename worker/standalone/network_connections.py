"""Connects one standalone container to networks and disconnects it, whether or not it is running.

    connect / disconnect ──► validate ──► if running, change its namespace (bridges.py) ──► update the record
    a run gets its namespace ──► settle: reconcile the namespace with the record

The record is authoritative: it is written last when a network is added, and first when one is removed. `settle` can
therefore complete a change that a crash or a concurrent start has interrupted.
"""

import asyncio
import copy
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator, Set
from contextlib import suppress
from functools import partial
from typing import Any

import structlog

from flota.base.background import cancel
from flota.base.backoff import Backoff
from flota.overlay import NotAttached, OverlayError
from flota.rpc.errors import AlreadyExists, FailedPrecondition, FlotaError, InvalidArgument, NotFound
from flota.specs.messages.error_reasons import Reason
from flota.specs.networks.network_options import HOST, NONE, PREDEFINED, SHARED
from flota.specs.task_states import task_name
from flota.v1.containers_pb2 import PlainContainer
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import NetworkAttachment, NetworkAttachmentConfig
from flota.worker.standalone.bridges import Bridges

_log = structlog.get_logger("containers")

# The range of the exponential backoff for `settle`, in seconds.
_FIRST_PAUSE, _MAX_PAUSE = 0.5, 30.0
_NAMES_ONLY = (HOST, NONE)

type EditHosts = Callable[[Callable[[str], str]], Awaitable[None]]


class Wiring:
    """Manages one container's networks. Call all methods on the event loop, and `leave` before the worker exits."""

    def __init__(
        self, record: PlainContainer, bridges: Bridges, save: Callable[[], None], edit_hosts: EditHosts
    ) -> None:
        """`save` persists the record. `edit_hosts` changes /etc/hosts of the running container."""
        self._record = record
        self._edit_hosts = edit_hosts
        self._bridges = bridges
        self._save = save
        self._lock = asyncio.Lock()
        self._calls: set[asyncio.Task[None]] = set()

    @property
    def _task(self) -> Task:
        return self._record.task

    def shown(self) -> Iterator[NetworkAttachment]:
        """Yield the current attachments, and then the configured ones that are not active, without addresses."""
        existing = self._bridges.attachments(self._task.id)
        for place in existing:
            shown = copy.deepcopy(place)
            shown.target = self._bridges.name_of(place.network_id) or place.target
            yield shown
        for wanted in self._task.spec.networks:
            if not wanted.target.startswith(SHARED) and not any(
                self._is_on(wanted.target, place) for place in existing
            ):
                shown = self._attachment(wanted)
                del shown.addresses[:]
                shown.target = self._bridges.name_of(wanted.target) or wanted.target
                yield shown

    async def connect(self, wanted: NetworkAttachmentConfig, priority: int) -> None:
        """Add a network to the container, immediately if it is running.

        Raises AlreadyExists, InvalidArgument, NotFound, FailedPrecondition or Unavailable without changing anything.
        """
        await self._finish(self._connect(wanted, priority))

    async def disconnect(self, network: str) -> None:
        """Remove a network, given by ID or name. Raises InvalidArgument, FailedPrecondition, Unavailable."""
        await self._finish(self._disconnect(network))

    async def settle(self) -> None:
        """Reconcile the running container's networks with the record. Retries until it succeeds or is cancelled."""
        backoff = Backoff(_FIRST_PAUSE, _MAX_PAUSE)
        while not await self._settled():  # noqa: ASYNC110 - a retry, not a wait for an event
            await asyncio.sleep(backoff.next_delay())

    async def leave(self) -> None:
        """Cancel changes in progress, because the worker stops. The next worker reconciles them."""
        await cancel(*self._calls)

    async def _finish(self, change: Coroutine[Any, Any, None]) -> None:
        """Run a network change to completion, even if the caller is cancelled."""
        work = asyncio.create_task(change, name=f"container {self._task.id}: networks")
        self._calls.add(work)
        work.add_done_callback(self._calls.discard)
        try:
            await asyncio.shield(work)
        except OverlayError as error:
            raise FailedPrecondition(str(error)) from None

    async def _connect(self, wanted: NetworkAttachmentConfig, priority: int) -> None:
        async with self._lock:
            if not self._check(wanted):
                return
            add_own_alias(self._task, wanted)
            if self._bridges.is_attached(self._task.id) and wanted.target not in _NAMES_ONLY:
                # If the container exits meanwhile, the network takes effect at its next start.
                with suppress(NotAttached):
                    await self._attach(attachment(wanted, priority))
            self._task.spec.networks.append(wanted)
            if priority:
                self._record.gateway_priorities[wanted.target] = priority
            self._save()

    def _check(self, wanted: NetworkAttachmentConfig) -> bool:
        """Validate a connect request, and return whether it changes anything. Raises AlreadyExists, InvalidArgument."""
        check_endpoint(wanted)
        targets = [one.target for one in self._task.spec.networks]
        if any(target == HOST or target.startswith(SHARED) for target in targets):
            raise InvalidArgument(
                "container cannot be disconnected from host network or connected to host network"
                if wanted.target == HOST
                else "container sharing network namespace with another container or host cannot be connected to any "
                "other network"
            )
        if wanted.target == HOST:
            raise InvalidArgument("container cannot be disconnected from host network or connected to host network")
        if not any(self._is_same(target, wanted.target) for target in targets):
            check_together([*targets, wanted.target])
            return True
        if not self._bridges.is_attached(self._task.id):
            return False
        name, network = task_name(self._task), self._bridges.name_of(wanted.target) or wanted.target
        if wanted.target == NONE:
            check_together([*targets, NONE])
        if self._bridges.is_local(wanted.target):
            raise AlreadyExists(
                f"endpoint with name {name} already exists in network {network}", reason=Reason.ATTACHMENT_REFUSED
            )
        raise AlreadyExists(f"{name} is already attached to network {network}")

    async def _disconnect(self, network: str) -> None:
        async with self._lock:
            wanted = next((one for one in self._task.spec.networks if self._is_same(one.target, network)), None)
            runs = self._bridges.is_attached(self._task.id)
            if wanted is None:
                name = self._bridges.name_of(network) or network
                the = "" if runs else "the "
                raise FailedPrecondition(f"container {self._task.id} is not connected to {the}network {name}")
            if wanted.target == HOST:
                raise InvalidArgument("container cannot be disconnected from host network or connected to host network")
            place = next((one for one in self._places() if self._is_on(wanted.target, one)), None)
            before = copy.deepcopy(self._record)
            self._task.spec.networks.remove(wanted)
            self._record.gateway_priorities.pop(wanted.target, None)
            self._save()
            if place is None:
                return
            try:
                # If the container exits meanwhile, it is disconnected anyway.
                with suppress(NotAttached):
                    await self._detach(place)
            except BaseException:
                del self._task.spec.networks[:]
                self._task.spec.networks.extend(before.task.spec.networks)
                self._record.gateway_priorities.MergeFrom(before.gateway_priorities)
                self._save()
                raise

    async def _settled(self) -> bool:
        async with self._lock:
            if not self._bridges.is_attached(self._task.id):
                return True
            try:
                return await self._reconcile()
            except NotAttached:
                return True
            except (OverlayError, FlotaError) as error:
                if isinstance(error, NotFound):
                    _log.warning("a container's network no longer exists", container=self._task.id, reason=str(error))
                    return True
                _log.warning(
                    "cannot connect a container to its networks yet, retrying",
                    container=self._task.id,
                    reason=str(error),
                )
                return False

    async def _reconcile(self) -> bool:
        """Detach and attach networks to match the record. Returns False while a network's name is still unknown."""
        wanted = [one for one in self._task.spec.networks if one.target not in _NAMES_ONLY]
        if any(not self._bridges.name_of(place.network_id) and not place.target for place in self._places()):
            return False
        for place in list(self._places()):
            if not any(self._is_on(one.target, place) for one in wanted):
                await self._detach(place)
        for one in wanted:
            if not any(self._is_on(one.target, place) for place in self._places()):
                await self._attach(self._attachment(one))
        return True

    async def _attach(self, wanted: NetworkAttachment) -> None:
        await self._bridges.connect(self._task, wanted)
        await self._update_hosts(())

    async def _detach(self, place: NetworkAttachment) -> None:
        await self._bridges.disconnect(self._task, place.network_id)
        await self._update_hosts(place.addresses)

    async def _update_hosts(self, gone: Iterable[str]) -> None:
        """Update /etc/hosts, so that the container's hostname resolves to one of its current addresses."""
        hostname, existing = self._task.spec.container.hostname, self._places()
        if not hostname:
            return
        here = [_bare(address) for address in existing[0].addresses] if existing else []
        change = partial(updated_hosts, hostname=hostname, gone={*map(_bare, gone)}, here=here)
        try:
            await self._edit_hosts(change)
        except OSError as error:
            _log.warning("cannot update a container's /etc/hosts", container=self._task.id, reason=str(error))

    def _places(self) -> list[NetworkAttachment]:
        return self._bridges.attachments(self._task.id)

    def _is_on(self, target: str, place: NetworkAttachment) -> bool:
        """Whether an attachment is to the network that users call `target`."""
        return target in (place.network_id, place.target, self._bridges.name_of(place.network_id))

    def _is_same(self, target: str, other: str) -> bool:
        """Whether two network IDs or names refer to the same network."""
        places = self._places()
        is_one_place = any(self._is_on(target, place) and self._is_on(other, place) for place in places)
        return is_one_place or other in (target, self._bridges.name_of(target))

    def _attachment(self, wanted: NetworkAttachmentConfig) -> NetworkAttachment:
        return attachment(wanted, self._record.gateway_priorities.get(wanted.target, 0))


def updated_hosts(text: str, hostname: str, gone: Set[str], here: Iterable[str]) -> str:
    """Return /etc/hosts without the lines that map `hostname` to the addresses in `gone`.

    If no line for `hostname` remains, lines for the addresses in `here` are added. Other entries are kept.
    """
    lines = [line.split() for line in text.splitlines()]
    own = [hostname in words[1:] for words in lines]
    kept = [
        line
        for line, words, is_own in zip(text.splitlines(), lines, own, strict=True)
        if not (is_own and words[0] in gone)
    ]
    if not any(is_own and words[0] not in gone for words, is_own in zip(lines, own, strict=True)):
        kept += [f"{address} {hostname}" for address in here]
    return "".join(f"{line}\n" for line in kept)


def _bare(address: str) -> str:
    """Return the address without its prefix length."""
    return address.partition("/")[0]


def check_endpoint(wanted: NetworkAttachmentConfig) -> None:
    """Reject fixed addresses and aliases on predefined networks. Raises InvalidArgument."""
    if wanted.target in PREDEFINED:
        if wanted.addresses:
            raise InvalidArgument("user specified IP address is supported on user defined networks only")
        if wanted.aliases:
            raise InvalidArgument("network-scoped alias is supported only for containers in user defined networks")


def check_together(targets: list[str]) -> None:
    """Check that a container can be on all of these networks at once. Raises InvalidArgument."""
    if len(targets) > 1 and NONE in targets:
        raise InvalidArgument(
            "container cannot be connected to multiple networks with one of the networks in private (none) mode"
        )
    if len(targets) > 1 and HOST in targets:
        raise InvalidArgument(
            "container sharing network namespace with another container or host cannot be connected to any other "
            "network"
        )


def add_own_alias(task: Task, wanted: NetworkAttachmentConfig) -> None:
    """Add the container's short ID as an alias on a user-defined network, as Docker does."""
    if wanted.target not in PREDEFINED and not wanted.target.startswith(SHARED) and task.id[:12] not in wanted.aliases:
        wanted.aliases.append(task.id[:12])


def attachment(wanted: NetworkAttachmentConfig, priority: int) -> NetworkAttachment:
    """Convert a container's network configuration into an attachment request."""
    return NetworkAttachment(
        network_id=wanted.target,
        addresses=wanted.addresses,
        aliases=wanted.aliases,
        links=wanted.links,
        gateway_priority=priority,
    )
