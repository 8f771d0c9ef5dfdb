"""Renders pages and keeps them updated.

A page is a template plus a function that returns its data. After the first full render, the browser keeps a
stream open. When the cluster changes, the server renders the page again and sends the parts that differ. A part is an
element with an id that the template marks with `part`. Nothing is queued: a slow reader gets fewer updates, never
outdated ones. The stream request carries the page's id, so the first update contains only the changes since that page
was rendered.
"""

import asyncio
import functools
import gzip
import math
import re
import time
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from hashlib import sha256
from importlib.resources import files
from typing import Any
from urllib.parse import urlencode

import grpc
import jinja2
from aiohttp import web

from flota.client.session import Session
from flota.client.text.excerpts import changed_parts
from flota.client.text.formatting import capital, short_id
from flota.dashboard.access.access import BrowserSession, RefusedForm
from flota.dashboard.page_wording import for_page
from flota.dashboard.rendering.charts import size
from flota.dashboard.rendering.links import Links
from flota.dashboard.rendering.links import segment as segment
from flota.dashboard.rendering.page_output import for_user
from flota.dashboard.rendering.streams import Tell, stream
from flota.dashboard.state.cluster import Watched
from flota.dashboard.state.polled_state import web_page_of
from flota.dashboard.state.usage_history import Figures
from flota.dashboard.state.view_models import Views
from flota.specs.findings import grouped
from flota.specs.messages.command_lines import shell_words
from flota.specs.messages.diagnostics import read_list
from flota.specs.messages.wording import brief
from flota.stacks.port_changes import condensed

CLUSTER = web.AppKey("cluster", Watched)
FIGURES = web.AppKey("figures", Figures)
VIEWS = web.AppKey("views", Views)
VISITOR = web.RequestKey("visitor", BrowserSession)
# An additional origin that the page's form may redirect to (the CSP directive form-action).
FORM_TARGET = web.RequestKey("form target", str)
THEMES = ("light", "dark")
# Minimum seconds between two updates of a page. Faster updates would not be visible, and this interval coalesces a
# burst of task changes into one render.
_STEP_SECONDS = 0.2
# The maximum fraction of time that a stream spends rendering, regardless of the cluster's size.
_SHARE = 0.25
# Seconds between two updates of a page while the cluster does not change.
_REFRESH_SECONDS = 15.0
# Seconds between checks of a user's rights. A removed user keeps an open stream for about this long at most.
_RIGHTS_CHECK_SECONDS = 30.0
# Seconds before retrying after a page's gRPC call has failed.
_RETRY_SECONDS = 1.0
_PART = re.compile(r"<!--part ([\w.:-]+)-->(.*?)<!--end \1-->", re.DOTALL)
_MARK = re.compile(r"<!--(?:part [\w.:-]+|end [\w.:-]+|live)-->")
# The marker before and after the live-updated content.
_LIVE = "<!--live-->"
_FONT = "font/woff2"

type Make = Callable[[], Awaitable[Mapping[str, Any]]]


@dataclass(frozen=True)
class Asset:
    """A static file: a style sheet, script, font or image."""

    data: bytes
    type: str

    @functools.cached_property
    def mark(self) -> str:
        """Hash of the content: it is part of the URL, so browsers may cache the file for ever."""
        return sha256(self.data).hexdigest()[:12]

    @functools.cached_property
    def packed(self) -> bytes:
        """The gzipped content. Fonts are already compressed and are returned unchanged."""
        return self.data if self.type == _FONT else gzip.compress(self.data, mtime=0)


_TYPES = {"css": "text/css", "js": "text/javascript", "woff2": _FONT, "svg": "image/svg+xml"}


@functools.cache
def read_assets() -> Mapping[str, Asset]:
    """Return all static files by name."""
    found = {}
    for file in (files("flota.dashboard") / "assets").iterdir():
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
        loader=jinja2.FunctionLoader(lambda name: (files("flota.dashboard") / "templates" / name).read_text("utf-8")),
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    made.globals["asset"] = lambda name: f"/assets/{assets[name].mark}/{name}"
    made.globals["changed_parts"] = changed_parts
    filters: dict[str, Callable[..., Any]] = {
        "shell_words": shell_words,
        "short_id": short_id,
        "iso": lambda seconds: time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(seconds)),
        "clock": lambda seconds: time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(seconds)),
        "bytes": size,
        "capital": capital,
        "condensed": condensed,
        "for_page": for_page,
        "grouped": grouped,
        "readable": brief,
        "read_list": read_list,
        "segment": segment,
        "web_page": web_page_of,
    }
    made.filters |= filters
    return made


TEMPLATES = web.AppKey("templates", jinja2.Environment)
# The templates of the overview page.
_FIRST = ("page.html", "parts.html", "overview.html")


async def prepare() -> None:
    """Compile the templates and compress the assets in advance, so that the first request need not wait for that.

    The work runs in a thread, so requests that arrive meanwhile are not blocked.
    """
    templates = environment()
    others = {file.name for file in (files("flota.dashboard") / "templates").iterdir()} - {*_FIRST}
    for name in (*_FIRST, *sorted(others)):
        await asyncio.to_thread(templates.get_template, name)
        if name == _FIRST[-1]:
            for asset in read_assets().values():
                await asyncio.to_thread(getattr, asset, "packed")


def session_of(request: web.Request) -> Session:
    """The command line's client, with the rights of the request's user."""
    return browser_session_of(request).session or request.app[CLUSTER].session


def browser_session_of(request: web.Request) -> BrowserSession:
    return request[VISITOR]


def links_of(request: web.Request) -> Links:
    return Links(request.app[CLUSTER].tables, browser_session_of(request).rights)


def require(request: web.Request, is_allowed: bool, what: str) -> None:
    """Raise HTTPForbidden unless `is_allowed`. Use this where no manager authorizes a page or job before it starts."""
    if not is_allowed:
        raise web.HTTPForbidden(text=f"You are {browser_session_of(request).rights}, and may not {what}.")


def _frame(request: web.Request) -> dict[str, Any]:
    """The data that all pages show."""
    cluster = request.app[CLUSTER]
    theme = request.cookies.get("theme", "")
    return {
        "path": request.rel_url.raw_path,
        "is_post": request.method == "POST",
        "typed": RefusedForm().typed,
        "csrf": browser_session_of(request).csrf,
        "person": browser_session_of(request).name,
        "may": browser_session_of(request).rights,
        "links": links_of(request),
        "may_leave": bool(browser_session_of(request).token or not browser_session_of(request).name),
        "theme": theme if theme in THEMES else "",
        "stale_reason": cluster.stale_reason,
        "heard": cluster.heard,
        "missing": cluster.missing(),
    }


async def show(request: web.Request, template: str, make: Make, *, live: bool = True) -> web.StreamResponse:
    """Respond with the rendered page, or with its update stream if the request opens a WebSocket.

    With `live=False`, the page opens no update stream. A form is answered with a redirect to the page, because a
    browser cannot go back to the response of a POST request.
    """
    visitor = browser_session_of(request)
    if request.headers.get("Upgrade", "").lower() == "websocket":
        return await stream(request, visitor.name, functools.partial(_updates, request, template, make))
    page = visitor.new_page() if live and request.method == "GET" else ""
    data = for_user(template, await make(), visitor.rights)
    shown = {**_frame(request), **data, "whole": True, "live": page, "notes": visitor.take_notes()}
    shown["typed"] = visitor.take_refused(request.path).typed
    text = request.app[TEMPLATES].get_template(template).render(shown)
    if page:
        visitor.pages[page] = _digests(parts_of(text.split(_LIVE)[1]))
    if request.method == "POST":
        packed = await asyncio.to_thread(gzip.compress, _without_marks(text).encode(), 1)
        id, back = visitor.keep_answer(request.path, packed), (await request.post()).get("back", "/")
        return web.Response(status=303, headers={"Location": f"/answers/{id}?{urlencode({'back': back})}"})
    response = web.Response(text=_without_marks(text), content_type="text/html")
    response.enable_compression()
    return response


async def _updates(request: web.Request, template: str, make: Make, tell: Tell) -> None:
    found, visitor = request.app[TEMPLATES].get_template(template), browser_session_of(request)
    # Close a user's stream periodically. The page then reconnects, which checks the user's rights again.
    end = time.monotonic() + _RIGHTS_CHECK_SECONDS if visitor.name else math.inf
    sent = visitor.pages.pop(request.query.get("page", ""), {})
    async for _ in request.app[CLUSTER].changes(_REFRESH_SECONDS):
        if (begun := time.monotonic()) > end:
            return
        try:
            data = for_user(template, await make(), visitor.rights)
        except web.HTTPException:
            # The page's object was removed. Make the browser reload, so that it shows the error page.
            await tell("gone", {})
            return
        except grpc.aio.AioRpcError as error:
            await tell("unanswered", capital(error.details() or error.code().name))
            # Send the whole page with the next update, which clears the error message.
            sent = {}
            await asyncio.sleep(_RETRY_SECONDS)
            continue
        text = found.render({**_frame(request), **data, "whole": False})
        parts = parts_of(text)
        digests = _digests(parts)
        changed = {name: text for name, text in parts.items() if sent.get(name) != digests[name]}
        # If the markup outside the parts has changed, send the whole page.
        await tell("live", {"": _without_marks(text)} if "" in changed else changed)
        sent = digests
        took = time.monotonic() - begun
        await asyncio.sleep(max(_STEP_SECONDS, took / _SHARE))


def parts_of(text: str) -> dict[str, str]:
    """Split a page into its parts, keyed by element id. The key "" holds the rest of the page."""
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
