"""Checks the validity period of this node's certificate, explains problems, and lets a manager renew an expired one.

The explanation is computed from the current clock, and distinguishes a wrong clock from a node that was offline for too
long.
"""

import asyncio
import datetime
from collections.abc import Sequence
from dataclasses import dataclass
from time import monotonic
from typing import TYPE_CHECKING

import structlog
from cryptography import x509

from flota.manager.ca.clocks import clock_at, clocks_differ
from flota.manager.ca.own_signature import sign_for_itself
from flota.manager.raft.interface import StorageCorrupt, StorageLocked
from flota.rpc.errors import FlotaError

if TYPE_CHECKING:
    from flota.node.node import Node

_log = structlog.get_logger("node")


def now() -> datetime.datetime:
    """What this machine's clock says."""
    return datetime.datetime.now(datetime.UTC)


@dataclass(frozen=True)
class OtherClock:
    """What the clock of a manager said, and when that was in seconds that no clock can turn (monotonic)."""

    address: str
    said: datetime.datetime
    heard: float

    def now(self) -> datetime.datetime:
        """What it says now."""
        return self.said + datetime.timedelta(seconds=monotonic() - self.heard)


def is_good(certificate: x509.Certificate, now: datetime.datetime) -> bool:
    """Whether it is valid at the time `now`."""
    return certificate.not_valid_before_utc <= now <= certificate.not_valid_after_utc


def trouble(
    certificate: x509.Certificate, now: datetime.datetime, other: OtherClock | None = None, signing_error: str = ""
) -> str:
    """What is wrong with a certificate and what to do; empty when it is good.

    `other`: a manager's clock, if one could be asked. `signing_error`: why a manager signs no other one for itself.
    """
    if is_good(certificate, now):
        return ""
    if other is not None and is_good(certificate, other.now()):
        return clocks_differ(now, other.now(), other.address)
    begin, end = certificate.not_valid_before_utc, certificate.not_valid_after_utc
    if now < begin:
        return (
            f"this node's certificate is good from {begin:%F %T} UTC on, and its clock says {now:%F %T}: set it right"
        )
    told = f"this node's certificate was good until {end:%F %T} UTC, and its clock says {now:%F %T}"
    if signing_error:
        return f"{told}: this manager cannot sign another one ({signing_error})"
    doubt = "" if other is not None else "if that is right, "
    return f"{told}: {doubt}run flota swarm leave, then what flota swarm join-token worker prints on a manager"


async def sign_locally(node: "Node") -> bool:
    """Have a manager whose certificate is not good now sign another one for itself; whether it did.

    Its manager process must not run.
    """
    identity = node.identity
    if identity is None or not identity.is_manager or is_good(identity.certificate, now()):
        return False
    former = identity.certificate
    try:
        issued = await asyncio.to_thread(sign_for_itself, node.paths.raft, node.keys.unlock_keys, identity, now())
        await node.take_identity(issued)
        # The cluster is to know the certificate that is used, and its own clock decides how long that lives.
        node.key_exposed, node.signing_error = True, ""
    except (FlotaError, StorageCorrupt, StorageLocked, OSError, ValueError) as error:
        node.signing_error = str(error)
        _log.error("this manager cannot sign a certificate for itself", reason=node.signing_error)
        return False
    _log.warning(
        "this manager has signed a certificate for itself: its last one is not good now",
        good_until=str(former.not_valid_after_utc),
        now=str(now()),
    )
    return True


async def after_refusal(node: "Node", managers: Sequence[str]) -> bool:
    """After a failed renewal: find out why, or, on a manager, sign a certificate locally; returns whether it did."""
    identity = node.identity
    if identity is None or is_good(identity.certificate, now()):
        return False
    node.other_clock = await _ask(managers)
    clock_is_wrong = node.other_clock is not None and is_good(identity.certificate, node.other_clock.now())
    if clock_is_wrong or not node.is_manager or node.signing_error:
        return False
    await node.manager.stop()
    try:
        return await sign_locally(node)
    finally:
        await node.manager.ensure_running(node.manager_config)


async def _ask(managers: Sequence[str]) -> OtherClock | None:
    """The clock of a manager, if one tells it."""
    said = await asyncio.gather(*(asyncio.to_thread(clock_at, address) for address in managers))
    return next((OtherClock(a, time, monotonic()) for a, time in zip(managers, said, strict=True) if time), None)
