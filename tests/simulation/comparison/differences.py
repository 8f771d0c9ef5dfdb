"""Compares the outcomes of this tree with those of a release, and finds the reasons in reasons.toml."""

from collections import Counter
from dataclasses import dataclass, field

from tests.simulation.comparison.reasons import reason_for
from tests.simulation.comparison.subjects import Outcome, Subject


@dataclass
class Comparison:
    """A history is worse if any measure is, whatever the others gain."""

    subject: Subject
    release: str
    played: int = 0
    better: int = 0
    worse: int = 0
    # The number of worse histories for each reason.
    reasons: Counter[str] = field(default_factory=Counter)
    unexplained: list[str] = field(default_factory=list)

    def add(self, history: str, before: Outcome | None, now: Outcome) -> str:
        """Count the history. Return its description if it got worse."""
        if before is None:
            return ""
        self.played += 1
        increases = self._increases(before, now)
        if not increases:
            self.better += bool(self._increases(now, before))
            return ""
        self.worse += 1
        reasons = {reason_for(self.subject.name, self.release, history, *increase) for increase in increases.items()}
        self.reasons.update(reasons - {""})
        changes = ", ".join(f"{measure} {before.get(measure, 0):g} -> {now[measure]:g}" for measure in increases)
        text = f"than {self.release}: '{history}': {changes}"
        if "" in reasons:
            self.unexplained.append(text)
            return f"WORSE {text}"
        return f"worse, with a reason, {text}"

    def counts(self) -> str:
        counts = f"{self.played} histories, {self.better} better, {self.worse} worse"
        return f"{self.subject.name} against {self.release}: {counts}"

    def summary(self) -> str:
        lines = [f"{self.counts()}, {len(self.unexplained)} without a reason"]
        lines += [f"{count:5}  {reason}" for reason, count in self.reasons.most_common()]
        return "\n".join(lines)

    def _increases(self, before: Outcome, now: Outcome) -> Outcome:
        changes = {measure: value - before.get(measure, 0) for measure, value in now.items()}
        return {name: change for name, change in changes.items() if change > self.subject.tolerances.get(name, 0)}
