"""How a page is rendered and updated.

A page is a template and a function that returns its data. It is rendered whole once. Then the browser keeps a stream
open: when the cluster changes, the server renders the page again and sends the parts that differ, which are elements
with an id that a template marks with `part`. Nothing is queued: slow readers get fewer updates, never outdated ones.
The stream begins with what has changed since the page itself was rendered: its id is in the request.
"""

from __future__ import annotations

import asyncio
import functools
import gzip
import json
import math
import re
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from hashlib import sha256
from importlib.resources import files
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

import grpc
import jinja2
from aiohttp import web

from flota.client.formatting import capital, short_id
from flota.dashboard.access import Visitor
from flota.dashboard.charts import size
from flota.dashboard.cluster import Watched
from flota.dashboard.polled_state import web_page_of
from flota.dashboard.usage_history import Figures
from flota.dashboard.view_models import Views

if TYPE_CHECKING:
    from collections.abc import Iterator

    from flota.client.session import Session

CLUSTER = web.AppKey("cluster", Watched)
FIGURES = web.AppKey("figures", Figures)
VIEWS = web.AppKey("views", Views)
VISITOR = web.RequestKey("visitor", Visitor)
# An origin beside this server to which the page's form may lead.
FORM_TARGET = web.RequestKey("form target", str)
THEMES = ("light", "dark")
# Minimum seconds between two updates of a page: faster ones could not be seen, and an update of a hundred tasks does
# not render a hundred times.
_STEP_SECONDS = 0.2
# Limit for the share of time spent on rendering, for any size of cluster.
_SHARE = 0.25
# Seconds between keepalive messages, which keep proxies and browsers from closing the stream.
_QUIET_SECONDS = 15.0
# Seconds between checks of a user's rights: the limit for access after the user was removed.
_GUEST_SECONDS = 30.0
# Seconds after a call for a page has failed.
_AGAIN_SECONDS = 1.0
_PART = re.compile(r"<!--part ([\w.:-]+)-->(.*?)<!--end \1-->", re.DOTALL)
_MARK = re.compile(r"<!--(?:part [\w.:-]+|end [\w.:-]+|live)-->")
# Before and after the content that is updated.
_LIVE = "<!--live-->"
_FONT = "font/woff2"

Make = Callable[[], Awaitable[Mapping[str, Any]]]


@dataclass(frozen=True)
class Asset:
    """A file that pages use."""

    data: bytes
    type: str

    @functools.cached_property
    def mark(self) -> str:
        """Hash of the content: it is part of the URL, so browsers may cache the file for ever."""
        return sha256(self.data).hexdigest()[:12]

    @functools.cached_property
    def packed(self) -> bytes:
        """The content, compressed; fonts are already."""
        return self.data if self.type == _FONT else gzip.compress(self.data, mtime=0)


_TYPES = {"css": "text/css", "js": "text/javascript", "woff2": _FONT, "svg": "image/svg+xml"}


@functools.cache
def read_assets() -> Mapping[str, Asset]:
    """All of them, by name."""
    found = {}
    for file in (files(__package__) / "assets").iterdir():
        kind = _TYPES.get(file.name.rpartition(".")[2])
        if kind is not None:
            found[file.name] = Asset(file.read_bytes(), kind)
    # The style sheet refers to the font by its hashed URL.
    style, font = found["flota.css"], found["inter.woff2"]
    data = style.data.replace(b"url(inter.woff2)", f"url(/assets/{font.mark}/inter.woff2)".encode())
    return found | {"flota.css": Asset(data, style.type)}


@functools.cache
def environment() -> jinja2.Environment:
    """Templates. Autoescaping is on: data from users, tasks and nodes is inserted as text."""
    assets = read_assets()
    made = jinja2.Environment(
        loader=jinja2.FunctionLoader(lambda name: (files(__package__) / "templates" / name).read_text("utf-8")),
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    made.globals["asset"] = lambda name: f"/assets/{assets[name].mark}/{name}"
    filters: dict[str, Callable[..., Any]] = {
        "short_id": short_id,
        "iso": lambda seconds: time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(seconds)),
        "clock": lambda seconds: time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(seconds)),
        "bytes": size,
        "capital": capital,
        "segment": segment,
        "web_page": web_page_of,
    }
    made.filters |= filters
    return made


def segment(name: str) -> str:
    """A name as one part of a URL's path. Stacks are named by a label, and nodes by themselves: with any signs."""
    return quote(name, safe="@")


TEMPLATES = web.AppKey("templates", jinja2.Environment)
# The first page is made of these.
_FIRST = ("page.html", "parts.html", "overview.html")


async def prepare() -> None:
    """Do ahead what the first visitor of each page would wait for: compile the templates, compress the assets.

    In a thread, so that a visitor who comes meanwhile does not wait for the rest.
    """
    templates = environment()
    others = {file.name for file in (files(__package__) / "templates").iterdir()} - {*_FIRST}
    for name in (*_FIRST, *sorted(others)):
        await asyncio.to_thread(templates.get_template, name)
        if name == _FIRST[-1]:
            for asset in read_assets().values():
                await asyncio.to_thread(getattr, asset, "packed")


def session_of(request: web.Request) -> Session:
    """The command line's client, with the rights of the request's user."""
    return visitor_of(request).session or request.app[CLUSTER].session


def visitor_of(request: web.Request) -> Visitor:
    """The session of the request."""
    return request[VISITOR]


def require(request: web.Request, is_allowed: bool, what: str) -> None:
    """For pages and jobs that no manager is asked about before they begin. Raises HTTPForbidden."""
    if not is_allowed:
        raise web.HTTPForbidden(text=f"You are {visitor_of(request).rights}, and may not {what}.")


def _frame(request: web.Request) -> dict[str, Any]:
    """The data that all pages show."""
    cluster = request.app[CLUSTER]
    theme = request.cookies.get("theme", "")
    return {
        "path": request.rel_url.raw_path,
        "csrf": visitor_of(request).csrf,
        "person": visitor_of(request).name,
        "may": visitor_of(request).rights,
        "may_leave": bool(visitor_of(request).token or not visitor_of(request).name),
        "theme": theme if theme in THEMES else "",
        "trouble": cluster.trouble,
        "heard": cluster.heard,
        "missing": cluster.missing(),
    }


async def show(request: web.Request, template: str, make: Make, *, live: bool = True) -> web.StreamResponse:
    """Answer with a page, or with its stream when the page itself requests that.

    Without `live` there are no updates.
    """
    if request.headers.get("Accept", "").startswith("text/event-stream"):
        return await _stream(request, template, make)
    visitor = visitor_of(request)
    page = visitor.new_page() if live and request.method == "GET" else ""
    shown = {**_frame(request), **await make(), "whole": True, "live": page, "notes": visitor.told()}
    text = request.app[TEMPLATES].get_template(template).render(shown)
    if page:
        visitor.pages[page] = _digests(parts_of(text.split(_LIVE)[1]))
    response = web.Response(text=_without_marks(text), content_type="text/html")
    response.enable_compression()
    return response


async def _stream(request: web.Request, template: str, make: Make) -> web.StreamResponse:
    found = request.app[TEMPLATES].get_template(template)
    with open_stream(request) as response:
        await response.prepare(request)
        # End streams of users regularly: the page reconnects, and their rights are read again.
        end = time.monotonic() + _GUEST_SECONDS if visitor_of(request).name else math.inf
        await response.write(b"retry: 300\n\n")
        sent = visitor_of(request).pages.pop(request.query.get("page", ""), {})
        async for _ in request.app[CLUSTER].changes(_QUIET_SECONDS):
            if (begun := time.monotonic()) > end:
                return response
            try:
                shown = {**_frame(request), **await make(), "whole": False}
            except web.HTTPException:
                # The page's object was removed: reload the page, which says so.
                await tell(response, "gone", {})
                return response
            except grpc.aio.AioRpcError as error:
                await tell(response, "unanswered", capital(error.details() or error.code().name))
                # The next answer is sent whole, which takes the message away.
                sent = {}
                await asyncio.sleep(_AGAIN_SECONDS)
                continue
            text = found.render(shown)
            parts = parts_of(text)
            digests = _digests(parts)
            changed = {name: text for name, text in parts.items() if sent.get(name) != digests[name]}
            if "" in changed:
                # The whole, its parts in it.
                await tell(response, "live", {"": _without_marks(text)})
            elif changed:
                await tell(response, "live", changed)
            else:
                await response.write(b": here\n\n")
            sent = digests
            took = time.monotonic() - begun
            await asyncio.sleep(max(_STEP_SECONDS, took / _SHARE))
    return response


def parts_of(text: str) -> dict[str, str]:
    """A page's parts by the ids of their elements; under "" the rest of the page."""
    parts: dict[str, str] = {}

    def take(found: re.Match[str]) -> str:
        parts[found[1]] = found[2].strip()
        return f"<{found[1]}>"

    parts[""] = _PART.sub(take, text).strip()
    return parts


def _digests(parts: Mapping[str, str]) -> dict[str, int]:
    return {name: hash(text) for name, text in parts.items()}


def _without_marks(text: str) -> str:
    return _MARK.sub("", text)


# Limits of open streams, of all sessions and of one user's: each costs some work for every change.
_MAX_STREAMS, _MAX_OF_USER = 64, 16
_open: Counter[str] = Counter()


@contextmanager
def open_stream(request: web.Request) -> Iterator[web.StreamResponse]:
    """Open an event stream. Raises HTTPTooManyRequests."""
    user = visitor_of(request).name
    if _open.total() >= _MAX_STREAMS:
        raise web.HTTPTooManyRequests(text=f"{_MAX_STREAMS} pages are open already: close some")
    if user and _open[user] >= _MAX_OF_USER:
        raise web.HTTPTooManyRequests(text=f"{user} has {_MAX_OF_USER} pages open already: close some")
    _open[user] += 1
    try:
        yield web.StreamResponse(headers={"Content-Type": "text/event-stream", "Cache-Control": "no-store"})
    except ConnectionError:
        # The page was closed.
        pass
    finally:
        _open[user] -= 1
        if not _open[user]:
            del _open[user]


async def tell(response: web.StreamResponse, event: str, data: object) -> None:
    """Send one event; waits while the reader is slow."""
    await response.write(f"event: {event}\ndata: {json.dumps(data, ensure_ascii=False)}\n\n".encode())
