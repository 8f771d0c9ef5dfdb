"""The headline summarizes the leader's list of problems, and has no rules of its own."""

import pytest

from flota.dashboard.overview.headline import summarize
from flota.v1.problems_pb2 import Acknowledgement, Problem


def problem(kind, name, severity=Problem.SEVERITY_WARNING, **fields):
    return Problem(kind=kind, name=name, severity=severity, **fields)


@pytest.mark.parametrize(
    ("problems", "tone", "title"),
    [
        ([problem("swarm", "swarm", Problem.SEVERITY_ADVICE)], "ok", "Ready for its first service"),
        ([problem("swarm", "swarm")], "bad", "The swarm needs attention"),
        ([problem("volume", "db", topic="backup")], "bad", "1 backup needs attention"),
        (
            [problem("node", "w1"), problem("node", "w1"), problem("service", "a"), problem("service", "b")],
            "bad",
            "1 node and 2 services need attention",
        ),
        ([problem("node", "w1", acknowledgement=Acknowledgement(by="ann"))], "busy", "1 acknowledged problem"),
    ],
)
def test_the_title_and_tone_summarize_the_problems(problems, tone, title):
    summary = summarize([], [], problems)
    assert (summary.tone, summary.title) == (tone, title)
