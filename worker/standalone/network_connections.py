"""Connects one standalone container to networks and disconnects it, whether it runs or not.

    connect / disconnect ──► checked ──► if it runs: its namespace is changed (bridges.py) ──► the record
    a run has its namespace ──► settle: what the record says and the namespace has not, or the other way round

The record is authoritative: it is written last when a network is added, and first when one is removed. So `settle`
completes what a crash, or a concurrent start, leaves half done.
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
from flota.v1.containers_pb2 import PlainContainer
from flota.v1.network_options import HOST, NONE, PREDEFINED, SHARED
from flota.v1.objects_pb2 import Task
from flota.v1.task_states import task_name
from flota.v1.types_pb2 import NetworkAttachment, NetworkAttachmentConfig
from flota.worker.standalone.bridges import Bridges

_log = structlog.get_logger("containers")

# Between tries to settle: doubled each time.
_FIRST_PAUSE, _MAX_PAUSE = 0.5, 30.0
_NAMES_ONLY = (HOST, NONE)

EditHosts = Callable[[Callable[[str], str]], Awaitable[None]]


class Wiring:
    """See the module's docstring. All methods on the event loop; `leave` it before the worker ends."""

    def __init__(
        self, record: PlainContainer, bridges: Bridges, save: Callable[[], None], edit_hosts: EditHosts
    ) -> None:
        """`save` writes the record down; `edit_hosts` changes the /etc/hosts of the container that runs."""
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
        """Where it is, and (without addresses) where it will be when it runs."""
        there = self._bridges.attachments(self._task.id)
        for place in there:
            shown = copy.deepcopy(place)
            shown.target = self._bridges.name_of(place.network_id) or place.target
            yield shown
        for wanted in self._task.spec.networks:
            if not wanted.target.startswith(SHARED) and not any(self._is_on(wanted.target, place) for place in there):
                shown = self._attachment(wanted)
                del shown.addresses[:]
                shown.target = self._bridges.name_of(wanted.target) or wanted.target
                yield shown

    async def connect(self, wanted: NetworkAttachmentConfig, priority: int) -> None:
        """Be on one more network, at once if it runs.

        Raises AlreadyExists, InvalidArgument, NotFound, FailedPrecondition, Unavailable; then it is as it was.
        """
        await self._finish(self._connect(wanted, priority))

    async def disconnect(self, network: str) -> None:
        """Be on a network (its id or name) no longer. Raises InvalidArgument, FailedPrecondition, Unavailable."""
        await self._finish(self._disconnect(network))

    async def settle(self) -> None:
        """Have a run's namespace on just the networks of the record. Runs until that is so, or it is cancelled."""
        backoff = Backoff(_FIRST_PAUSE, _MAX_PAUSE)
        while not await self._settled():  # noqa: ASYNC110 - a retry, not a wait for an event
            await asyncio.sleep(backoff.next_delay())

    async def leave(self) -> None:
        """The worker stops: what is under way is the next one's to settle."""
        await cancel(*self._calls)

    async def _finish(self, change: Coroutine[Any, Any, None]) -> None:
        """A change that has begun is completed even if its caller cancels."""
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
                # If it ends meanwhile, then from its next start on.
                with suppress(NotAttached):
                    await self._attach(attachment(wanted, priority))
            self._task.spec.networks.append(wanted)
            if priority:
                self._record.gateway_priorities[wanted.target] = priority
            self._save()

    def _check(self, wanted: NetworkAttachmentConfig) -> bool:
        """Whether there is anything to do. Raises AlreadyExists, InvalidArgument."""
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
            raise AlreadyExists(f"endpoint with name {name} already exists in network {network}")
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
                # If it ends meanwhile, it is off as well.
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
        """One network after the other; false if it cannot be said yet whether one is meant."""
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
        """The container's own name leads to an address that it has."""
        hostname, there = self._task.spec.container.hostname, self._places()
        if not hostname:
            return
        here = [_bare(address) for address in there[0].addresses] if there else []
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
        """Whether two words, ids or names, mean one network."""
        places = self._places()
        is_one_place = any(self._is_on(target, place) and self._is_on(other, place) for place in places)
        return is_one_place or other in (target, self._bridges.name_of(target))

    def _attachment(self, wanted: NetworkAttachmentConfig) -> NetworkAttachment:
        return attachment(wanted, self._record.gateway_priorities.get(wanted.target, 0))


def updated_hosts(text: str, hostname: str, gone: Set[str], here: Iterable[str]) -> str:
    """/etc/hosts without what leads from a container's own name to addresses that are `gone`; it leads to those
    that it has `here` then, if to nothing else. Other entries stay.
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
    """Without its prefix length."""
    return address.partition("/")[0]


def check_endpoint(wanted: NetworkAttachmentConfig) -> None:
    """What cannot be asked of a network by what it is. Raises InvalidArgument."""
    if wanted.target in PREDEFINED:
        if wanted.addresses:
            raise InvalidArgument("user specified IP address is supported on user defined networks only")
        if wanted.aliases:
            raise InvalidArgument("network-scoped alias is supported only for containers in user defined networks")


def check_together(targets: list[str]) -> None:
    """Whether a container can be on all of these networks. Raises InvalidArgument."""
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
    """As in Docker: on networks that users created the container's id is a name, too."""
    if wanted.target not in PREDEFINED and not wanted.target.startswith(SHARED) and task.id[:12] not in wanted.aliases:
        wanted.aliases.append(task.id[:12])


def attachment(wanted: NetworkAttachmentConfig, priority: int) -> NetworkAttachment:
    """What is asked of a network for a container."""
    return NetworkAttachment(
        network_id=wanted.target,
        addresses=wanted.addresses,
        aliases=wanted.aliases,
        links=wanted.links,
        gateway_priority=priority,
    )
