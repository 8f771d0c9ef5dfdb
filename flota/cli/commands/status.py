"""`flota status`."""

from collections import Counter
from collections.abc import Sequence
from typing import Any

import click

from flota.cli.arguments.options import inspect_format_option
from flota.cli.groups import Command
from flota.terminal.failures import BadFlag
from flota.terminal.output.screen import echo
from flota.terminal.session import Session, with_session
lazy from flota.cli.nagios import run_check
lazy from flota.cli.overview import overview
lazy from flota.specs.messages.problems import by_cause, is_advice, is_alarm, severity_word
lazy from flota.terminal.output.colours import painted
lazy from flota.terminal.output.objects import print_object
lazy from flota.terminal.output.problems import consequence_lines, problem_data, problem_lines
lazy from flota.terminal.output.tables import align, table_lines
lazy from flota.v1.problems_pb2 import Problem

# Maximum lines per list, chosen so that the output fits one screen. Advice is limited for each code.
_MAX_STACKS, _MAX_BACKUPS, _MAX_PROBLEMS, _MAX_CONSEQUENCES, _MAX_ADVICE = 8, 4, 10, 3, 3


@click.command(
    cls=Command, examples=["flota status", "flota status --format json | jq .Attention", "flota status --check"]
)
@inspect_format_option
@click.option("-a", "--all", "everything", is_flag=True, help="Do not shorten the lists to one screen.")
@click.option("--check", is_flag=True, help="Act as a Nagios plugin: exit with 0 (OK), 1 (warning) or 2 (critical).")
def status(form: str | None, everything: bool, check: bool) -> None:
    """Show a one-screen summary of the swarm and its problems.

    --check ignores advice, and problems that are pending or acknowledged. A swarm that is unreachable or has no leader
    is critical.
    """
    if check:
        if form:
            raise BadFlag("--check has its own output, and cannot be combined with --format")
        raise click.exceptions.Exit(run_check())
    _show(form, everything)


@with_session
async def _show(session: Session, form: str | None, everything: bool) -> None:
    shape, listed = await overview(session)
    problems, advice = [one for one in listed if not is_advice(one)], list(filter(is_advice, listed))
    if form:
        lists = {"Attention": list(map(problem_data, problems)), "Advice": list(map(problem_data, advice))}
        print_object(shape | lists, form)
    else:
        echo(*_summary(shape, everything), *_problems(problems, advice, everything))


def _summary(shape: dict[str, Any], everything: bool) -> list[str]:
    nodes, managers, services, tasks = (shape[key] for key in ("Nodes", "Managers", "Services", "Tasks"))
    leader = f", {managers['Leader']} leads" if managers["Leader"] else ", no leader"
    paused = f", {nodes['Unavailable']} drained or paused" if nodes["Unavailable"] else ""
    summary = [
        ["Swarm", f"{shape['ClusterID']} at {shape['Where']}"],
        *([["Drill", "this swarm is a recovery drill: no backup, schedule or notification runs"]] * ("Drill" in shape)),
        ["Managers", f"{managers['Reachable']} of {managers['Total']} reachable{leader}"],
        ["Nodes", f"{nodes['Ready']} of {nodes['Total']} ready{paused}"],
        ["Services", f"{services['Total']}, with {tasks['Running']} of {tasks['Desired']} tasks running"],
        *([["Updating", ", ".join(services["Updating"])]] if services["Updating"] else []),
    ]
    lines = align(summary)
    if stacks := shape["Stacks"]:
        shown = stacks if everything else stacks[:_MAX_STACKS]
        rows = [[one["Name"] or "(none)", str(one["Services"]), f"{one['Running']}/{one['Desired']}"] for one in shown]
        lines += ["", *table_lines([["STACK", "SERVICES", "TASKS"], *rows]), *_more(stacks, shown)]
    if backups := shape["Backups"]:
        shown = backups if everything else backups[:_MAX_BACKUPS]
        rows = [[one["Volume"], one["Target"], one["State"], one["Verified"]] for one in shown]
        lines += [
            "",
            *table_lines([["BACKUP OF", "TARGET", "STATE", "VERIFIED"], *rows]),
            *_more(backups, shown),
        ]
    return lines


def _problems(problems: Sequence[Problem], advice: Sequence[Problem], everything: bool) -> list[str]:
    shown = advice if everything else _first_of_each_code(advice)
    lines = ["", "Advice:", *_listing(shown, None), *_more(advice, shown)] if advice else []
    if not problems:
        return ["", painted("✓", "green", " Nothing needs attention."), *lines]
    return ["", "Needs attention:", *_listing(problems, None if everything else _MAX_PROBLEMS), *lines]


def _first_of_each_code(advice: Sequence[Problem]) -> list[Problem]:
    """Omit only repetitions. Advice raises no alarm, so a code that is not listed would go unnoticed."""
    counts = Counter[str]()
    shown = []
    for problem in advice:
        counts[problem.code] += 1
        if counts[problem.code] <= _MAX_ADVICE:
            shown.append(problem)
    return shown


def _listing(problems: Sequence[Problem], limit: int | None) -> list[str]:
    lines, groups = [], sorted(by_cause(problems), key=_is_critical, reverse=True)
    for problem, *consequences in groups[:limit]:
        colour = "red" if is_alarm(problem) and severity_word(problem) == "critical" else "yellow"
        first, *rest = problem_lines(problem)
        lines += [f"i {first}" if is_advice(problem) else painted("!", colour, f" {first}"), *rest]
        lines += consequence_lines(consequences, None if limit is None else _MAX_CONSEQUENCES)
    return [*lines, *_more(groups, groups[:limit])]


def _is_critical(group: Sequence[Problem]) -> bool:
    """Whether a cause or one of its consequences is critical, and not acknowledged."""
    return any(severity_word(problem) == "critical" and not problem.HasField("acknowledgement") for problem in group)


def _more(items: Sequence[Any], shown: Sequence[Any]) -> list[str]:
    return [f"… and {len(items) - len(shown)} more (--all)"] if len(items) > len(shown) else []
