"""Reading a Docker swarm through its API, for `flota migrate`."""

from __future__ import annotations

from typing import Any
from urllib.parse import quote

import aiohttp

from flota.docker_api.api_versions import NEWEST
from flota.docker_api.docker_swarm import DockerSwarm, Json
from flota.rpc.errors import InvalidArgument, Unavailable

# The API version assumed for daemons that report none. Such daemons date from before 2016.
_OLDEST = (1, 24)
_LIMIT = aiohttp.ClientTimeout(total=60)


async def read_swarm(host: str, relay: str = "") -> DockerSwarm:
    """Read the swarm from a manager at unix:///path or tcp://host:port. Raises InvalidArgument, Unavailable.

    `relay` is the path of a socket that leads to a host of another kind.
    """
    scheme, _, rest = ("unix", "", relay) if relay else host.partition("://")
    if scheme == "unix" and rest.startswith("/"):
        connector: aiohttp.BaseConnector = aiohttp.UnixConnector(rest)
        base = "http://docker"
    elif scheme == "tcp" and rest:
        connector, base = aiohttp.TCPConnector(), f"http://{rest}"
    else:
        raise InvalidArgument.of(
            "--from", host, "unix:///path, ssh://host or tcp://host:port of a Docker manager is needed"
        )
    async with aiohttp.ClientSession(connector=connector, timeout=_LIMIT) as session:
        try:
            async with session.get(f"{base}/_ping") as answer:
                version = _common(answer.headers.get("Api-Version", ""))
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            raise Unavailable(f"Docker at {host} does not answer: {error}") from None

        async def get(kind: str, *, may_be_missing: bool = False) -> Any:
            try:
                async with session.get(f"{base}/v{version}/{kind}") as answer:
                    body = await answer.json(content_type=None)
            except (aiohttp.ClientError, TimeoutError, OSError, ValueError) as error:
                raise Unavailable(f"Docker at {host} does not answer: {error}") from None
            if answer.status == 404 and may_be_missing:
                return None
            if answer.status != 200:
                raise Unavailable(f"Docker at {host} refuses to list its {kind}: {body.get('message', body)}")
            return body

        networks = await get("networks")
        services = await get("services")
        # The list has `host` and `bridge` under their local ids, but services name them by the swarm's.
        for target in sorted(_network_targets(services) - {network.get("Id") for network in networks}):
            if network := await get(f"networks/{quote(target, safe='')}", may_be_missing=True):
                networks.append({"Id": target, "Name": network.get("Name", target)})
        return DockerSwarm(
            networks=networks,
            configs=await get("configs"),
            secrets=await get("secrets"),
            services=services,
            nodes=await get("nodes"),
            info=await get("info"),
            tasks=await get("tasks"),
            volumes=(await get("volumes") or {}).get("Volumes") or [],
            containers=await get("containers/json"),
            images=await get("images/json"),
        )


def _network_targets(services: list[Json]) -> set[str]:
    specs = [service.get("Spec") or {} for service in services]
    parts = [*specs, *(spec.get("TaskTemplate") or {} for spec in specs)]
    return {network["Target"] for part in parts for network in part.get("Networks") or () if network.get("Target")}


def _common(newest: str) -> str:
    """The newest API version that both sides support; daemons refuse versions that are too old for them."""
    major, _, minor = newest.partition(".")
    theirs = (int(major), int(minor)) if major.isdigit() and minor.isdigit() else _OLDEST
    return ".".join(map(str, min(theirs, NEWEST)))
