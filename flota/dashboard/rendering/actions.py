"""Shared by pages with actions: forms, redirects, and background jobs.

A request that has changed something is answered with a redirect (`done`, `show_once`), so a reload repeats nothing.
"""

import asyncio
import gzip
import re
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import unquote, urlencode

import grpc
from aiohttp import web

from flota.base.background import cancel
from flota.client.errors import DAEMON_SAYS, ClientError
from flota.client.session import failure_of
from flota.client.text.formatting import capital
from flota.dashboard.access.access import RefusedForm
from flota.dashboard.page_wording import for_page
from flota.dashboard.rendering.pages import CLUSTER, browser_session_of, show
from flota.rpc.errors import record_of
from flota.specs.access.passwords import without_login
from flota.specs.findings import Finding, Severity
from flota.specs.messages.wording import brief

routes = web.RouteTableDef()
# The findings that the user has read before the request's action. They are not shown again.
CONFIRMED = web.RequestKey("confirmed", frozenset[str])

# The name of a form's field begins with this if no page may show its value.
SECRET_FIELD = "secret_"

# The refusal of a job arrives within this many seconds.
_REFUSAL_SECONDS = 1.0
_MAX_JOBS = 32
_MAX_LINES = 200


def reason_of(request: web.Request, error: ClientError | grpc.aio.AioRpcError) -> str:
    """Format an error for display on a page."""
    failure = failure_of(error, request.app[CLUSTER].session.host) if isinstance(error, grpc.aio.AioRpcError) else error
    return "\n".join(_lines(failure)).removeprefix(DAEMON_SAYS)


def _lines(failure: ClientError) -> list[str]:
    return [for_page(failure.diagnostic), *failure.quoted_log, *map(for_page, failure.details)]


async def field_of(request: web.Request, name: str) -> str:
    """A field of the submitted form; empty when it is absent."""
    value = (await request.post()).get(name, "")
    return value.strip() if isinstance(value, str) else ""


async def unsent(request: web.Request) -> dict[str, str]:
    """For a rejected form, return the form's page and its text area's text, so that the user can copy it."""
    if request.method != "POST" or request.content_type != "application/x-www-form-urlencoded":
        return {}
    form = await request.post()
    return {
        "next": own_path(await field_of(request, "back")),
        "unsent": str(form.get("text", form.get("environment", ""))),
    }


async def done(request: web.Request, text: str, back: str = "", *, tone: str = "good") -> web.StreamResponse:
    """Redirect to the page of the form, which shows the result."""
    browser_session_of(request).tell(text, tone)
    browser_session_of(request).forget_answers(request.path)
    return web.Response(status=303, headers={"Location": own_path(back or await field_of(request, "back"))})


def is_sent_by_script(request: web.Request) -> bool:
    """Whether flota.js has sent the form, and stays on its page."""
    return request.headers.get("Accept") == "text/plain"


async def refuse(request: web.Request, reason: str) -> web.StreamResponse:
    """Redirect to the page of the form, which shows the reason and what was typed.

    No page may receive a file or a secret's content. flota.js sends such forms itself, and gets only the reason.
    """
    if is_sent_by_script(request):
        return web.Response(status=422, text=for_page(reason))
    form = await request.post()
    fields = {name: text for name, text in form.items() if isinstance(text, str) and not name.startswith(SECRET_FIELD)}
    if "url" in fields:
        fields["url"] = without_login(fields["url"].strip())
    if request.match_info.get("kind") == "secrets":
        fields.pop("content", None)
    page = unquote(own_path(await field_of(request, "back")).partition("?")[0])
    browser_session_of(request).refused = RefusedForm(page, request.path, fields)
    return await done(request, reason, tone="bad")


def show_once(request: web.Request, template: str, data: Mapping[str, Any], back: str) -> web.StreamResponse:
    """Redirect to a page that shows a new credential. A reload of that page leads to `back`."""
    id = browser_session_of(request).keep_result(template, {"path": back, **data})
    return web.Response(status=303, headers={"Location": f"/results/{id}?{urlencode({'back': back})}"})


@routes.get("/results/{id}", allow_head=False)
async def result(request: web.Request) -> web.StreamResponse:
    """Show the page of `show_once`, and forget it."""
    kept = browser_session_of(request).results.pop(request.match_info["id"], None)
    if kept is None:
        return await done(request, "The link is shown only once. It was not replaced.", request.query.get("back", "/"))
    template, data = kept

    async def make() -> Mapping[str, Any]:
        return data

    return await show(request, template, make, live=False)


@routes.get("/answers/{id}")
async def answer(request: web.Request) -> web.StreamResponse:
    """Show the page that has answered a form, or the form's own page if the answer is no longer kept."""
    kept = browser_session_of(request).answers.get(request.match_info["id"])
    if kept is None:
        raise web.HTTPSeeOther(own_path(request.query.get("back", "/")))
    response = web.Response(body=gzip.decompress(kept[1]), content_type="text/html", charset="utf-8")
    response.enable_compression()
    return response


def warner(request: web.Request) -> Callable[[str], None]:
    """Return a function that shows a finding on the next page. A warning stays there until it is closed."""

    def warn(text: str) -> None:
        if text in request.get(CONFIRMED, ()):
            return
        browser_session_of(request).tell(text, "bad" if Finding.of(text).severity >= Severity.WARNING else "good")

    return warn


def own_path(where: str) -> str:
    """Return `where` if it is a path on this server, otherwise "/".

    Backslashes are rejected, because browsers read them as "/".
    """
    return where if re.fullmatch(r"/(?!/)[\x21-\x5b\x5d-\x7e]*", where) else "/"


@dataclass
class Job:
    """A background job, and its output."""

    lines: list[tuple[str, str]] = field(default_factory=list)
    running: bool = True
    # Why the job has failed, in one line.
    error: str = ""
    task: asyncio.Task[None] | None = None
    # Takes typed values out of the warnings and the error. It holds those values, and is dropped when the job ends.
    mask: Callable[[str], str] = field(default=str, repr=False)

    def say(self, text: str, tone: str = "") -> None:
        """Add lines of output; beyond a limit the oldest are dropped."""
        self._add(for_page(text), tone)

    def _add(self, text: str, tone: str = "") -> None:
        self.lines = [*self.lines, *((tone, line) for line in brief(text).splitlines())][-_MAX_LINES:]

    def fail(self, failure: ClientError) -> None:
        """Record a failure. Its first line is the error; the others are log lines and advice."""
        error, _, details = self.mask("\n".join(_lines(failure))).partition("\n")
        self.error = capital(brief(error))
        self._add(self.error, "bad")
        self._add(details)

    async def raise_refusal(self) -> None:
        """Raise ClientError if the job fails at once, so that the form that has started it shows the reason."""
        assert self.task is not None
        await asyncio.wait([self.task], timeout=_REFUSAL_SECONDS)
        if self.error:
            raise ClientError(self.error)

    def warn(self, text: str) -> None:
        finding = Finding.of(text)
        self.say(finding.edited(self.mask), "" if finding.severity == Severity.NOTE else "busy")


class Jobs:
    """The background jobs, one for each object; cancelled when the server stops."""

    def __init__(self) -> None:
        self._jobs: dict[str, Job] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    def of(self, key: str) -> Job | None:
        """The newest job for this object."""
        return self._jobs.get(key)

    def with_prefix(self, prefix: str) -> list[tuple[str, Job]]:
        """The jobs whose keys begin with `prefix`, each with the rest of its key; the newest first."""
        return [(key.removeprefix(prefix), job) for key, job in reversed(self._jobs.items()) if key.startswith(prefix)]

    def start(self, key: str, work: Callable[[Job], Awaitable[None]], touch: Callable[[], None]) -> Job:
        """Start a job. It cancels the current job for the same key, which may otherwise wait forever.

        `touch` is called when the job ends, to refresh the pages.
        """
        job, old = Job(), self._jobs.pop(key, None)
        self._jobs[key] = job
        while len(self._jobs) > _MAX_JOBS:
            self._jobs.pop(next(iter(self._jobs)))
        task = job.task = asyncio.create_task(_run(job, old, work, touch))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return job

    async def close(self) -> None:
        """Cancel running jobs. An interrupted deploy is completed by the next one."""
        await cancel(*self._tasks)


async def _run(job: Job, old: Job | None, work: Callable[[Job], Awaitable[None]], touch: Callable[[], None]) -> None:
    try:
        if old is not None and old.task is not None:
            old.task.cancel()
            await asyncio.wait([old.task])
        await work(job)
        job.say("Done", "ok")
    except ClientError as failure:
        job.fail(failure)
    except grpc.aio.AioRpcError as error:
        job.fail(ClientError(record_of(error) if error.details() else error.code().name))
    finally:
        job.running, job.mask = False, str
        touch()


JOBS = web.AppKey("jobs", Jobs)
