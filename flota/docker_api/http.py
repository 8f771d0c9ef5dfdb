"""The request and response helpers that endpoints use. Endpoints use aiohttp directly only for streams."""

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence
from importlib.metadata import version
from typing import Any
from urllib.parse import parse_qsl

from aiohttp import web

from flota.docker_api.api_versions import NEWEST
from flota.docker_api.backend import Backend
from flota.docker_api.filters import Filters
from flota.docker_api.translation.fields import Fields, parse_json
from flota.rpc.errors import InvalidArgument
from flota.specs.images.registry_logins import without_empty_login

HEADERS = {
    "Api-Version": ".".join(map(str, NEWEST)),
    "Docker-Experimental": "false",
    "Ostype": "linux",
    "Server": f"flota/{version('flota')} (linux)",
}
BACKEND = web.AppKey("backend", Backend)
_FORM = "application/x-www-form-urlencoded"
_CHUNK = 1 << 20
# The request key that holds the authenticated user, if there is one.
PERSON = "person"


class Call:
    """One HTTP request to the Docker API."""

    def __init__(self, request: web.Request) -> None:
        self.request = request
        # The authenticated user's backend, or the default backend, which has root's rights.
        self.backend: Backend = request.get(PERSON) or request.app[BACKEND]
        # The query parameters. `read_form` prepends the parameters of a form in the body.
        self.parameters = request.query
        self._uploader: asyncio.Task[Any] | None = None
        self._is_answered = False

    @property
    def headers(self) -> dict[str, str]:
        """The headers that every response carries."""
        return HEADERS

    @property
    def is_from_docker(self) -> bool:
        """Whether Docker's own command line sends the request."""
        return self.request.headers.get("User-Agent", "").startswith("Docker-Client/")

    @property
    def version(self) -> tuple[int, int]:
        """The client's API version; the newest when the path has none."""
        text = self.request.match_info.get("version", "")
        if not text:
            return NEWEST
        major, _, minor = text.partition(".")
        return int(major), int(minor)

    async def upload(self) -> AsyncIterator[bytes]:
        """Yield the body in chunks. Meant to be consumed by the asyncio task that feeds a gRPC request stream."""
        if self._is_answered:
            raise ConnectionAbortedError("the request is answered")
        self._uploader = asyncio.current_task()
        async for data in self.request.content.iter_chunked(_CHUNK):
            yield data

    async def end_upload(self) -> None:
        """Cancel the task that reads `upload`. gRPC leaves that task waiting after the call is rejected.

        aiohttp must drain the rest of the body so that the client sees the response. It cannot drain the body while
        that task is still reading.
        """
        self._is_answered = True
        if self._uploader is not None and self._uploader.cancel():
            await asyncio.wait([self._uploader])

    def name(self, part: str = "id") -> str:
        """Return a variable of the URL path."""
        return self.request.match_info[part]

    def query(self, name: str) -> str:
        """A value in the query; empty when absent."""
        return self.parameters.get(name, "")

    def flag(self, name: str, default: bool = False) -> bool:
        """Return a boolean query parameter, parsed as Docker's daemon does."""
        text = self.query(name).strip().lower()
        return text not in ("0", "no", "false", "none") if text else default

    def number(self, name: str) -> int:
        """A whole number in the query; 0 when absent. Raises InvalidArgument."""
        text = self.query(name)
        if text and not (text.isascii() and text.lstrip("-").isdigit()):
            raise InvalidArgument.of(name, text, "a whole number is needed")
        return int(text or 0)

    def filters(self, known: Collection[str]) -> Filters:
        """Parse the `filters` parameter. `known` is the endpoint's table in selection.py. Raises InvalidArgument."""
        return Filters(self.query("filters"), known)

    def object_version(self) -> int:
        """The object's version on which an update is based. Raises InvalidArgument."""
        text = self.query("version")
        if not (text.isascii() and text.isdigit()):
            raise InvalidArgument.of("version", text, "the Version.Index of the object as it was read is needed")
        return int(text)

    async def read_form(self) -> None:
        """Add the parameters of a form body (`curl -d signal=HUP`). Ignoring a filter or a signal would be harmful."""
        if self.request.content_type != _FORM:
            return
        raw = await self.request.read()
        # `curl -d` also sends JSON with the form content type.
        if not raw.lstrip().startswith(b"{"):
            given = parse_qsl(raw.decode(errors="replace"), keep_blank_values=True)
            self.parameters = self.request.rel_url.with_query([*given, *self.request.query.items()]).query

    async def body(self) -> Fields:
        """The JSON object in the body; empty when there is none. Raises InvalidArgument."""
        raw = await self.request.read()
        if not raw.strip():
            return Fields({})
        try:
            return Fields(parse_json(raw))
        except ValueError as error:
            raise InvalidArgument(f"the request's body is not JSON: {error}") from None

    def registry_auth(self) -> str:
        """X-Registry-Auth; empty when it carries no credentials."""
        return without_empty_login(self.request.headers.get("X-Registry-Auth", ""))


type Handler = Callable[[Call], Awaitable[web.StreamResponse]]
# method, path, handler
type Route = tuple[str, str, Handler]


def answer(value: Any, status: int = 200) -> web.Response:
    """Return a JSON response."""
    return web.Response(
        body=json.dumps(value, separators=(",", ":")).encode() + b"\n", status=status, content_type="application/json"
    )


def nothing(status: int = 200) -> web.Response:
    """Return a response without a body."""
    return web.Response(status=status)


def refusal(status: int, message: str) -> web.Response:
    """An error in Docker's format."""
    return answer({"message": message}, status)


def routes(*several: Sequence[Route]) -> list[Route]:
    """Concatenate the route lists of several endpoint modules."""
    return [route for one in several for route in one]
