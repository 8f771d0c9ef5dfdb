"""`flota status --check`: the list of problems in the format of the Monitoring Plugins Development Guidelines."""

import asyncio
from collections import Counter
from collections.abc import Sequence

import click
import grpc

from flota.client.errors import ClientError
from flota.client.problems import list_problems
from flota.client.session import failure_of
from flota.specs.messages.problems import by_cause, is_advice, is_alarm, severity_word, state_word
from flota.terminal.output.problems import acknowledgement_line, consequence_lines, problem_line
from flota.terminal.output.screen import escaped
from flota.terminal.session import Session, with_session
from flota.v1.problems_pb2 import Problem

OK, WARNING, CRITICAL = 0, 1, 2
_STATES = ("OK", "WARNING", "CRITICAL")
# Nagios kills a plugin after 60 seconds, and reads 4 KiB of its output.
_TIMEOUT = 30.0
_MAX_LINES, _MAX_CONSEQUENCES = 10, 3
_COUNTED = ("critical", "warning", "pending", "acknowledged")


def run_check() -> int:
    """Print the result and return the exit status. An unreachable swarm is critical."""
    problems: list[Problem] = []

    @with_session
    async def ask(session: Session) -> None:
        try:
            async with asyncio.timeout(_TIMEOUT):
                problems.extend(await list_problems(session))
        except grpc.aio.AioRpcError as error:
            raise failure_of(error, session.host) from None

    try:
        ask()
    except (ClientError, OSError) as error:
        reason = str(error) or f"no answer within {_TIMEOUT:g} s"
        click.echo(f"FLOTA CRITICAL - the swarm cannot be asked: {_plain(reason)}")
        return CRITICAL
    state, lines = result(problems)
    click.echo("\n".join(lines))
    return state


def result(listed: Sequence[Problem]) -> tuple[int, list[str]]:
    """The exit status, and the output: a summary with performance data, then the problems."""
    groups = by_cause([one for one in listed if not is_advice(one)])
    problems = [cause for cause, *_ in groups]
    counts = Counter(severity_word(one) if is_alarm(one) else state_word(one) for one in problems)
    state = CRITICAL if counts["critical"] else WARNING if counts["warning"] else OK
    summary = ", ".join(f"{counts[word]} {word}" for word in _COUNTED if counts[word]) or "no problems"
    if state != OK:
        summary += f": {problems[0].text}"
    data = " ".join(f"{word}={counts[word]};;;0" for word in _COUNTED)
    details = []
    for cause, *consequences in groups:
        details.append(f"{problem_line(cause)} {acknowledgement_line(cause)}")
        details += consequence_lines(consequences, _MAX_CONSEQUENCES)
    return state, [f"FLOTA {_STATES[state]} - {_plain(summary)} | {data}", *map(_plain, details[:_MAX_LINES])]


def _plain(text: str) -> str:
    """Put the text on one line and replace vertical bars, which would start the performance data."""
    return escaped(" ".join(text.replace("|", "¦").split()))
