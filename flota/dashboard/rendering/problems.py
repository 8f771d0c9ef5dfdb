"""The leader's problems as pages list them: each once, below its cause, with its remedies."""

from collections.abc import Callable
from typing import NamedTuple

from aiohttp import web

from flota.dashboard.page_wording import for_page
from flota.dashboard.rendering.links import Links
from flota.dashboard.rendering.page_output import for_user
from flota.dashboard.rendering.pages import CLUSTER, browser_session_of, links_of, segment
from flota.dashboard.rendering.remedies import Remedy, fix_in_words, remedies
from flota.dashboard.state.tones import tone_of
from flota.specs.messages.diagnostics import read_field
from flota.specs.messages.problems import by_cause, critical_first, is_advice, is_expected, may_see, severity_word
from flota.specs.messages.wording import brief
from flota.v1.problems_pb2 import Problem

_MAX_CAUSES = 30
_MAX_CONSEQUENCES = 10
# The page for each kind of object that has no page of its own.
_LIST_PAGES = {
    "backup": "/resources/backups",
    "volume": "/resources/volumes",
    "secret": "/resources/secrets",
    "user": "/users",
    "notifier": "/notifications",
}
_FOR_ADMINS = ("user", "notifier")


class ProblemRow(NamedTuple):
    """One problem. `link` is the page of its object, or empty."""

    problem: Problem
    text: str
    link: str
    tone: str
    severity: str
    fix: str
    remedies: list[Remedy]
    consequences: list[ProblemRow]


class ProblemList(NamedTuple):
    """The problems of one page. `omitted` counts those beyond the page's limits."""

    rows: list[ProblemRow]
    advice: list[ProblemRow]
    omitted: int


def visible_problems(request: web.Request) -> list[Problem]:
    """Return the problems that the user may see, the most urgent first."""
    visitor = browser_session_of(request)
    problems = [one for one in request.app[CLUSTER].problems if may_see(one, visitor.name, visitor.rights.admin)]
    # Pages shorten these texts, and may drop the words that mark the output.
    return list(for_user("", {"problems": problems}, visitor.rights)["problems"])


def problem_list(request: web.Request, matches: Callable[[Problem], bool], shown_errors: str = "") -> ProblemList:
    """List the matching problems, with their causes and consequences, but without repeating `shown_errors`."""
    links = links_of(request)

    def row(problem: Problem, *consequences: Problem) -> ProblemRow:
        # The list of problems may be a moment older than the removal of a service.
        is_gone = problem.kind == "service" and not links.service(problem.name)
        return ProblemRow(
            problem,
            _text_of(problem, shown_errors),
            link_of(problem, links, is_admin=browser_session_of(request).rights.admin),
            tone_of([problem], "off"),
            "waiting" if is_expected(problem) else severity_word(problem),
            fix_in_words(problem, request.app[CLUSTER], browser_session_of(request).rights, request.path),
            [] if is_gone else remedies(problem, request.app[CLUSTER], browser_session_of(request).rights),
            [row(consequence) for consequence in consequences],
        )

    groups = []
    for cause, *consequences in by_cause(visible_problems(request)):
        if matches(cause):
            groups.append([cause, *critical_first(consequences)])
        elif matching := list(filter(matches, consequences)):
            groups.append([cause, *critical_first(matching)])
    groups.sort(key=lambda group: tone_of(group, "") != "bad")
    shown = [group[: 1 + _MAX_CONSEQUENCES] for group in groups[:_MAX_CAUSES]]
    return ProblemList(
        rows=[row(*group) for group in shown if not is_advice(group[0])],
        advice=[row(*group) for group in shown if is_advice(group[0])],
        omitted=sum(map(len, groups)) - sum(map(len, shown)),
    )


def _text_of(problem: Problem, shown_errors: str) -> str:
    """Return the problem's text, or only its summary if the page shows the rest elsewhere."""
    rest = problem.text.removeprefix(f"{problem.summary}: ").removesuffix("…")
    is_shown = problem.summary and brief(rest) in brief(" ".join(shown_errors.split()))
    return brief(for_page(problem.summary if is_shown else read_field(problem, "text")))


def problems_of(request: web.Request, kind: str, name: str | None = None) -> ProblemList:
    """List the problems of one object, or of all objects of a kind."""
    return problem_list(
        request, lambda problem: kind in (problem.kind, kind_of(problem)) and name in (None, problem.name)
    )


def kind_of(problem: Problem) -> str:
    """Return the kind of object that a problem concerns."""
    if problem.topic == "backup" and problem.kind != "service":
        return "backup"
    return problem.kind


def link_of(problem: Problem, links: Links, *, is_admin: bool) -> str:
    """Return the page of the problem's object, which lists the problem too. Empty if the user cannot open it."""
    match kind := kind_of(problem):
        case "service":
            return links.service(problem.name)
        case "node":
            return links.node(problem.name)
        case "stack":
            return "" if problem.name.startswith("(") else f"/stacks/{segment(problem.name)}"
    return _LIST_PAGES.get(kind, "") if is_admin or kind not in _FOR_ADMINS else ""
