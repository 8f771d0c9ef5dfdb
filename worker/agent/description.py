"""The description of the machine that a worker sends to the managers."""

import asyncio
import hashlib
import os
import platform
from collections.abc import Callable, Iterable
from functools import cache
from pathlib import Path

from flota.base import conditions
from flota.base.notifier import Notifier
from flota.base.own_version import release
from flota.base.processes.memory_budgets import total_memory
from flota.rpc.auth import x509_facts
from flota.rpc.auth.identity import Identity
from flota.v1.images_pb2 import HeldImages
from flota.v1.objects_pb2 import EngineDescription, NodeDescription, NodeUsage, TlsInfo
from flota.v1.process_pb2 import WorkerConfig
from flota.v1.types_pb2 import GenericResource, Platform, Resources
from flota.worker.agent.node_pressure import Gauge

_VERSION = release()
_DEBOUNCE = 0.05
_PRODUCT_UUID = Path("/sys/class/dmi/id/product_uuid")


class Description:
    """The description of this node for managers, with its images. `refresh` it when something may have changed."""

    def __init__(
        self,
        make: Callable[[], NodeDescription],
        gauge: Gauge | None = None,
        outdated: Callable[[], bool] = lambda: False,
    ) -> None:
        """`make` builds the description, which includes the resource pressures of `gauge`. Propagates `make`'s errors.

        `outdated` is called at each heartbeat and returns whether the description has changed, apart from the
        pressures.
        """
        self._outdated = outdated
        self._make = make
        self._gauge = gauge
        self._refresh_timer: asyncio.TimerHandle | None = None
        self._changes = Notifier()
        self.current = make()
        self.images = HeldImages()

    def usage(self) -> NodeUsage:
        """Measure resource usage, and refresh the description if the resource pressures have changed."""
        if self._gauge is None:
            return NodeUsage()
        usage = self._gauge.poll()
        if tuple(self.current.pressures) != self._gauge.pressures or self._outdated():
            self.refresh()
        return usage

    def fresh(self) -> NodeDescription:
        """Return the description for a new session. Links and routes may have changed since the last heartbeat."""
        if self._outdated():
            self.refresh()
        return self.current

    def refresh(self) -> None:
        """Rebuild the description, and wake the callers of `changed` if it differs."""
        now = self._make()
        if now != self.current:
            self.current = now
            self._changes.notify()

    def hold(self, images: HeldImages) -> None:
        """Set the images that other nodes can pull from this node."""
        if images != self.images:
            self.images = images
            self._changes.notify()

    def refresh_soon(self) -> None:
        """Schedule a debounced `refresh`."""
        if self._refresh_timer is None:
            self._refresh_timer = asyncio.get_running_loop().call_later(_DEBOUNCE, self._refresh_now)

    def _refresh_now(self) -> None:
        self._refresh_timer = None
        self.refresh()

    async def changed(self, known: NodeDescription, images: HeldImages | None = None) -> None:
        """Wait until the description differs from `known`, or the images differ from `images`."""
        await self._changes.wait_for(lambda: self.current != known or images not in (None, self.images))


def describe(
    config: WorkerConfig, identity: Identity | None = None, devices: Iterable[GenericResource] = ()
) -> NodeDescription:
    """Describe the machine, without the state of its components. Raises ValueError for an invalid generic resource.

    `devices` are auto-detected resources. A configured resource overrides detected ones of the same kind.
    """
    generic = generic_resources(config.generic_resources)
    declared = {one.kind for one in generic}
    return NodeDescription(
        hostname=config.hostname or platform.node(),
        platform=Platform(architecture=platform.machine(), os=platform.system().lower()),
        resources=Resources(
            nano_cpus=len(os.sched_getaffinity(0)) * 1_000_000_000,
            memory_bytes=total_memory(),
            generic=[*generic, *(one for one in devices if one.kind not in declared)],
        ),
        engine=EngineDescription(version=_VERSION, labels=dict(config.engine_labels)),
        tls_info=_tls_info(identity) if identity is not None else None,
        data_path_address=config.data_path_address,
        boot_id=config.boot_id,
        can_reboot=bool(config.reboot_command and config.boot_id),
        hardware_id=hardware_id(_PRODUCT_UUID),
        moved_at=config.moved_at,
        confirmed_at=config.confirmed_at,
        conditions=conditions.listed(),
    )


@cache
def hardware_id(uuid_file: Path) -> str:
    """Return a digest of the machine's UUID, or "" if it has none. The UUID is hashed because only root may read it."""
    try:
        return hashlib.sha256(uuid_file.read_bytes()).hexdigest()[:16]
    except OSError:
        return ""


def generic_resources(words: Iterable[str]) -> list[GenericResource]:
    """Parse generic resources: "gpu=2" is a count, "gpu=UUID1" a named resource. Raises ValueError."""
    result: dict[tuple[str, str], GenericResource] = {}
    for word in words:
        kind, _, value = (part.strip() for part in word.partition("="))
        if not kind or not value:
            raise ValueError(f"invalid generic resource {word!r}: KIND=NUMBER or KIND=NAME is needed")
        counted = value.isascii() and value.isdigit()
        one = GenericResource(kind=kind, count=int(value)) if counted else GenericResource(kind=kind, name=value)
        if result.setdefault((kind, one.name), one) is not one:
            raise ValueError(f"generic resource {word!r} is given twice")
    kinds = {kind for kind, name in result if name} & {kind for kind, name in result if not name}
    if kinds:
        raise ValueError(f"generic resource {min(kinds)!r} is given as a count and by name: it can be one of them")
    return list(result.values())


def _tls_info(identity: Identity) -> TlsInfo:
    issuer = x509_facts.read_issuer(identity.certificate_pem)
    return TlsInfo(
        trust_root=identity.root_pem, issuer_subject=issuer.subject_der, issuer_public_key=issuer.public_key_der
    )
