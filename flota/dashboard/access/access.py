"""Access to the pages: one-time login links, sessions, and the CSRF token that every change needs.

A link is for the user who started the dashboard; it sets a session cookie in that browser. Nothing is stored.
"""

import asyncio
import hmac
import secrets
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple
from urllib.parse import unquote

from flota.dashboard.access.rights import Rights

if TYPE_CHECKING:
    from flota.client.session import Session

# Seconds until an unused link expires.
LINK_SECONDS = 600.0
# Seconds until an idle session expires.
IDLE_SECONDS = 24 * 3600.0
_MAX_SESSIONS = 32
_MAX_LINKS = 8
_MAX_PAGES = 8
_MAX_NOTES = 100
# The limit for a session's answers, and that for its variables. The newest entry is kept at any size.
_MAX_KEPT_BYTES = 1 << 20


class RefusedForm(NamedTuple):
    """What was typed into the form of `page` that posts to `action`. Both paths are decoded."""

    page: str = ""
    action: str = ""
    fields: Mapping[str, str] = {}

    def typed(self, action: str) -> Mapping[str, str]:
        """Return the fields if this is the form with that URL, and otherwise none."""
        return self.fields if unquote(action) == self.action else {}


@dataclass
class BrowserSession:
    """The state of one browser session."""

    # The CSRF token that every form and every modifying request must carry.
    csrf: str = field(default_factory=lambda: secrets.token_urlsafe(24))
    seen: float = 0.0
    # Flash messages for the next page: (style, text).
    notes: list[tuple[str, str]] = field(default_factory=list)
    # Page id → digests of the page's parts, for recently rendered pages that have not yet opened their stream.
    pages: dict[str, dict[str, int]] = field(default_factory=dict)
    # The last refused form, until its page is shown again.
    refused: RefusedForm = field(default_factory=RefusedForm)
    # The template and data of each action's result that the browser has not yet fetched, by a random id.
    results: dict[str, tuple[str, Mapping[str, Any]]] = field(default_factory=dict)
    # The variables that were typed into each open editor, by a random id. No page shows them again.
    variables: dict[str, Mapping[str, str]] = field(default_factory=dict, repr=False)
    # The pages that have answered recent forms, by a random id: the form's path, and the compressed page.
    answers: dict[str, tuple[str, bytes]] = field(default_factory=dict)
    rights: Rights = field(default_factory=Rights)
    # Set only when the dashboard runs on a manager: the user's name, and a client with the user's rights.
    name: str = ""
    # The session token, if the session is stored in the cluster.
    token: str = ""
    # The tasks that serve open pages, logs and shells. They are cancelled when the session ends.
    requests: set[asyncio.Task[Any]] = field(default_factory=set)
    session: Session | None = None

    def tell(self, text: str, tone: str = "good") -> None:
        """Add a message for the next page. Only the newest are kept."""
        self.notes = [*self.notes, (tone, text)][-_MAX_NOTES:]

    def new_page(self) -> str:
        """Return an id for a page that is about to be rendered, and evict the oldest entries of `pages`."""
        while len(self.pages) >= _MAX_PAGES:
            del self.pages[next(iter(self.pages))]
        return secrets.token_urlsafe(9)

    def keep_result(self, template: str, data: Mapping[str, Any]) -> str:
        """Keep a page for the request that follows a redirect, and return its id. Only the newest are kept."""
        while len(self.results) >= _MAX_PAGES:
            del self.results[next(iter(self.results))]
        id = secrets.token_urlsafe(9)
        self.results[id] = template, data
        return id

    def keep_variables(self, values: Mapping[str, str], id: str) -> str:
        """Keep an editor's variables until its next request, and return `id` or a new one. Only the newest are kept."""
        _make_space(self.variables, values, lambda kept: sum(map(len, (*kept, *kept.values()))))
        id = id or secrets.token_urlsafe(9)
        self.variables[id] = values
        return id

    def keep_answer(self, action: str, page: bytes) -> str:
        """Keep the compressed page that answers a form, and return its id. Only the newest are kept."""
        _make_space(self.answers, (action, page), lambda answer: len(answer[1]))
        id = secrets.token_urlsafe(9)
        self.answers[id] = action, page
        return id

    def forget_answers(self, action: str) -> None:
        """Forget the questions and previews of a form, which are outdated once its action has ended."""
        self.answers = {id: answer for id, answer in self.answers.items() if answer[0] != action}

    def take_refused(self, page: str) -> RefusedForm:
        """Return and forget the refused form of a page. It is empty if the page has none."""
        if self.refused.page != page:
            return RefusedForm()
        refused, self.refused = self.refused, RefusedForm()
        return refused

    def end_requests(self) -> None:
        """Close the session's open pages, logs and shells."""
        for request in self.requests:
            request.cancel()

    def take_notes(self) -> list[tuple[str, str]]:
        """Return and clear the pending messages."""
        notes, self.notes = self.notes, []
        return notes


def _make_space[T](kept: dict[str, T], new: T, size_of: Callable[[T], int]) -> None:
    """Forget the oldest entries until `new` fits."""
    while kept and (len(kept) >= _MAX_PAGES or sum(map(size_of, (*kept.values(), new))) > _MAX_KEPT_BYTES):
        del kept[next(iter(kept))]


class Visitors:
    """All links and sessions of this process."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._links: dict[str, float] = {}
        self._sessions: dict[str, BrowserSession] = {}

    def new_link(self) -> str:
        """Create a one-time login token."""
        word = secrets.token_urlsafe(24)
        self._links[word] = self._clock()
        while len(self._links) > _MAX_LINKS:
            del self._links[next(iter(self._links))]
        return word

    def enter(self, word: str) -> str | None:
        """Start a session and return its cookie, if `word` is the token of an unused link."""
        now = self._clock()
        known = next((each for each in self._links if hmac.compare_digest(each.encode(), word.encode())), None)
        if known is None or now - self._links.pop(known) > LINK_SECONDS:
            return None
        cookie = secrets.token_urlsafe(32)
        self._sessions[cookie] = BrowserSession(seen=now)
        while len(self._sessions) > _MAX_SESSIONS:
            self.leave(min(self._sessions, key=lambda each: self._sessions[each].seen))
        return cookie

    def of(self, cookie: str) -> BrowserSession | None:
        """The session of a cookie; None when it is unknown or has expired."""
        visitor = self._sessions.get(cookie)
        now = self._clock()
        if visitor is not None and now - visitor.seen > IDLE_SECONDS:
            self.leave(cookie)
            return None
        if visitor is not None:
            visitor.seen = now
        return visitor

    def leave(self, cookie: str) -> None:
        """End the session."""
        if (visitor := self._sessions.pop(cookie, None)) is not None:
            visitor.end_requests()


def is_right(visitor: BrowserSession, word: str) -> bool:
    """Whether `word` is the session's CSRF token."""
    return hmac.compare_digest(visitor.csrf.encode(), word.encode())
