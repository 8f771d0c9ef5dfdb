"""Checks this node's swarm membership. The checks work without a leader."""

import asyncio
import datetime
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from flota.admin.doctor.addresses import own_address
from flota.admin.doctor.result import CheckResult, failure, ok, warning
from flota.specs.messages.problems import RESTORE_QUORUM
lazy from flota.rpc.auth import x509_facts
lazy from flota.rpc.auth.identity import Identity
lazy from flota.specs.nodes import clones
lazy from flota.v1.local_pb2 import InfoResponse

_REACH_SECONDS = 3.0
OPEN_METRICS = "flota daemon --metrics-host ADDRESS"
# A certificate is renewed at 50 % to 80 % of its lifetime. After this fraction, the renewal counts as failed.
_LATE = 0.9


def only_here(address: str) -> bool:
    """Whether host:port is reachable only from this machine."""
    return address.startswith(("127.", "[::1]:", "localhost:"))


def node(info: InfoResponse, client_version: str) -> Iterator[CheckResult]:
    """Check the daemon and this node's swarm membership."""
    if info.version != client_version:
        yield warning(
            "daemon",
            f"it is version {info.version}, this command {client_version}",
            "restart it: systemctl restart flota",
        )
    else:
        yield ok("daemon", f"version {info.version}, {info.runtime} {info.runtime_version}".rstrip())
    if info.metrics_addresses and all(only_here(address) for address in info.metrics_addresses):
        yield ok("metrics", f"for this machine only; for Prometheus elsewhere: {OPEN_METRICS}")
    yield from own_address(info)
    match info.state:
        case InfoResponse.STATE_ERROR if info.is_clone:
            yield failure("swarm", info.error.removesuffix(f": {clones.REMEDY}"), clones.REMEDY)
        case InfoResponse.STATE_ACTIVE if info.lacks_session:
            yield failure("swarm", info.error, f"tasks run on meanwhile; {RESTORE_QUORUM} on one that is left")
        case InfoResponse.STATE_ACTIVE if info.error:
            yield failure("swarm", info.error, "journalctl -u flota says more")
        case InfoResponse.STATE_ACTIVE:
            yield ok("swarm", f"in a swarm, as node {info.node_id}")
        case InfoResponse.STATE_INACTIVE:
            yield ok("swarm", "this node is in no swarm (flota swarm init, flota swarm join)")
        case InfoResponse.STATE_LOCKED:
            yield failure("swarm", "this manager is locked", "flota swarm unlock")
        case _:
            yield failure("swarm", info.error or "joining or connecting", "journalctl -u flota says more")


def certificate(directory: Path, now: datetime.datetime) -> Iterator[CheckResult]:
    """Check that this node's certificate is valid and is being renewed on time."""
    try:
        mine = Identity(directory)
        begun, end = x509_facts.lifetime(mine.certificate)
    except OSError, ValueError:
        return
    share = (now - begun) / (end - begun)
    validity = f"valid until {end:%Y-%m-%d %H:%M} UTC"
    if share >= 1:
        # Do not advise a manager to leave: if it is the last one, the swarm is lost.
        cure = "restart flota: a manager signs another one" if mine.is_manager else "flota swarm leave, then join again"
        yield failure("certificate", f"it was {validity}", f"{cure}; is the clock right?")
    elif now < (valid_from := mine.certificate.not_valid_before_utc):
        yield failure("certificate", f"valid from {valid_from:%Y-%m-%d %H:%M} UTC only", "set the clock")
    elif share > _LATE:
        yield warning(
            "certificate", f"{validity} and not renewed", "does this node reach a manager? Is there a leader?"
        )
    else:
        yield ok("certificate", validity)


async def managers_reached(addresses: Iterable[str]) -> list[CheckResult]:
    """Check that every manager is reachable from this node."""
    listed = sorted(set(addresses))

    async def reach(address: str) -> CheckResult | None:
        host, _, port = address.rpartition(":")
        try:
            async with asyncio.timeout(_REACH_SECONDS):
                _, writer = await asyncio.open_connection(host.strip("[]"), int(port))
        except (OSError, TimeoutError, ValueError) as error:
            why = getattr(error, "strerror", None) or "no answer"
            return failure(
                "managers",
                f"{address} cannot be reached: {why}",
                "does it run? Is 2377/tcp open between you? If it has a new address: flota swarm join NEW_ADDRESS",
            )
        writer.close()
        with suppress(OSError):
            await writer.wait_closed()
        return None

    found = [each for each in await asyncio.gather(*map(reach, listed)) if each is not None]
    return found or ([ok("managers", f"reached: {', '.join(listed)}")] if listed else [])
