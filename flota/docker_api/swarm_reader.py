"""Reading a Docker swarm through its API, for `flota migrate`."""

from __future__ import annotations

from typing import Any

import aiohttp

from flota.docker_api.api_versions import NEWEST
from flota.docker_api.migration import DockerSwarm
from flota.rpc.errors import InvalidArgument, Unavailable

# The API version assumed for daemons that report none. Such daemons date from before 2016.
_OLDEST = (1, 24)
_LIMIT = aiohttp.ClientTimeout(total=60)


async def read_swarm(host: str) -> DockerSwarm:
    """Read the swarm from a manager at unix:///path or tcp://host:port. Raises InvalidArgument, Unavailable."""
    scheme, _, rest = host.partition("://")
    if scheme == "unix" and rest.startswith("/"):
        connector: aiohttp.BaseConnector = aiohttp.UnixConnector(rest)
        base = "http://docker"
    elif scheme == "tcp" and rest:
        connector, base = aiohttp.TCPConnector(), f"http://{rest}"
    else:
        raise InvalidArgument.of("--from", host, "unix:///path or tcp://host:port of a Docker manager is needed")
    async with aiohttp.ClientSession(connector=connector, timeout=_LIMIT) as session:
        try:
            async with session.get(f"{base}/_ping") as answer:
                version = _common(answer.headers.get("Api-Version", ""))
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            raise Unavailable(f"Docker at {host} does not answer: {error}") from None

        async def get(kind: str) -> Any:
            try:
                async with session.get(f"{base}/v{version}/{kind}") as answer:
                    body = await answer.json(content_type=None)
            except (aiohttp.ClientError, TimeoutError, OSError, ValueError) as error:
                raise Unavailable(f"Docker at {host} does not answer: {error}") from None
            if answer.status != 200:
                raise Unavailable(f"Docker at {host} refuses to list its {kind}: {body.get('message', body)}")
            return body

        return DockerSwarm(
            networks=await get("networks"),
            configs=await get("configs"),
            secrets=await get("secrets"),
            services=await get("services"),
            nodes=await get("nodes"),
            info=await get("info"),
        )


def _common(newest: str) -> str:
    """The newest API version that both sides support; daemons refuse versions that are too old for them."""
    major, _, minor = newest.partition(".")
    theirs = (int(major), int(minor)) if major.isdigit() and minor.isdigit() else _OLDEST
    return ".".join(map(str, min(theirs, NEWEST)))
