"""Evaluates the problem rules once, for tests."""

from flota.manager.problems.evaluator import Evaluator
from flota.manager.problems.model import Facts, View
from flota.v1.problems_pb2 import Problem


async def found(store, now, *codes, **facts):
    """Return the current problems with these codes (default: all), ignoring grace periods."""
    evaluator = Evaluator()
    await evaluator.evaluate(View(store, now, Facts(**facts)))
    problems = [one for one in evaluator.findings().values() if isinstance(one, Problem)]
    assert [one.text for one in problems if one.code == "check-failed"] == []
    return [one for one in problems if not codes or one.code in codes]
