"""The options of all commands that show logs, and the request that they stand for."""

import re
from collections.abc import Callable
from typing import Any, NamedTuple

import click

from flota.base.wall_time import wall_time
from flota.cli.arguments.options import all_of, no_resolve_option
from flota.terminal.failures import BadFlag
lazy from flota.cli.arguments.times import parse_since
lazy from flota.cli.service.scalars import read_flag
lazy from flota.specs.logs.log_search import set_search
lazy from flota.v1.logs_pb2 import LogOptions


def log_options[F: Callable[..., Any]](function: F) -> F:
    """Add the options whose values make up LogFlags."""
    lines: dict[str, Any] = {"type": click.IntRange(min=0), "metavar": "LINES"}
    return all_of(
        click.option("-f", "--follow", is_flag=True, help="Follow the output."),
        click.option(
            "--since", metavar="TIME", help="Start at this time: 10m, 2d, 2026-01-31T13:45:00Z, or Unix seconds."
        ),
        click.option("--until", metavar="TIME", help="End at this time."),
        click.option("--grep", multiple=True, metavar="TEXT", help="Only lines with this text; if repeated, with any."),
        click.option("-i", "--ignore-case", is_flag=True, help="Ignore case in --grep."),
        click.option("-E", "--regex", is_flag=True, help="Read --grep as a regular expression (RE2)."),
        click.option("-A", "--after-context", **lines, help="Also show this many lines after each match."),
        click.option("-B", "--before-context", **lines, help="Also show this many lines before each match."),
        click.option("-C", "--context", **lines, help="Also show this many lines before and after each match."),
        click.option(
            "-n",
            "--tail",
            default="all",
            metavar="LINES",
            help="Only each task's last lines in the time range; with --grep, its last matches (all).",
        ),
        click.option("--access", is_flag=True, help="Show the requests through a service's routes, on all nodes."),
        click.option("-t", "--timestamps", is_flag=True, help="Print timestamps."),
        click.option("--no-task-ids", is_flag=True, help="Omit task IDs."),
        no_resolve_option,
        click.option("--no-trunc", is_flag=True, help="Do not shorten IDs."),
        click.option("--raw", is_flag=True, help="Print the tasks' output alone, without prefixes."),
        click.option(
            "--details", is_flag=True, help="Add the labels and variables that the service's --log-opt selects."
        ),
        click.option("--format", "form", type=click.Choice(["json"]), help="Print each line as a JSON object."),
        click.option("--purge", is_flag=True, help="Delete the archived logs on all nodes, instead of showing logs."),
    )(function)


class LogFlags(NamedTuple):
    """The values of `log_options`."""

    follow: bool = False
    since: str | None = None
    until: str | None = None
    grep: tuple[str, ...] = ()
    ignore_case: bool = False
    regex: bool = False
    after_context: int | None = None
    before_context: int | None = None
    context: int | None = None
    tail: str = "all"
    access: bool = False
    timestamps: bool = False
    no_task_ids: bool = False
    no_resolve: bool = False
    no_trunc: bool = False
    raw: bool = False
    details: bool = False
    form: str | None = None
    purge: bool = False

    def request(self) -> LogOptions:
        """Return the options that select the lines. Raises BadFlag."""
        options = LogOptions(follow=self.follow, access=self.access, ignore_case=self.ignore_case)
        now = wall_time()
        if self.since is not None:
            options.since.CopyFrom(read_flag("since", lambda text: parse_since(text, now), self.since))
        if self.until is not None:
            options.until.CopyFrom(read_flag("until", lambda text: parse_since(text, now), self.until))
        self._add_search(options)
        # As in Docker, a negative number means all lines.
        if not re.fullmatch("all|-[1-9][0-9]*", self.tail):
            if not self.tail.isascii() or not self.tail.isdigit() or int(self.tail) >= 2**63:
                raise BadFlag(f"invalid --tail {self.tail!r}: a number of lines is needed, or all")
            options.tail, options.tail_in_range = int(self.tail), self.until is not None
        if self.raw and self.form:
            raise BadFlag("--raw and --format cannot be combined: choose one")
        return options

    def _add_search(self, options: LogOptions) -> None:
        before, after = (self.context if own is None else own for own in (self.before_context, self.after_context))
        if not self.grep:
            if self.ignore_case or self.regex or before or after:
                raise BadFlag("--ignore-case, --regex and context lines go with --grep TEXT")
            return
        for text in self.grep:
            if not text or "\n" in text or text != text.encode(errors="replace").decode():
                raise BadFlag(f"invalid --grep {text!r}: one line of text in UTF-8 is needed")
        set_search(options, self.grep, regex=self.regex, before=before or 0, after=after or 0)
