"""Exposes the list of problems to Prometheus."""

from collections import Counter
from collections.abc import Iterator

from prometheus_client.core import GaugeMetricFamily
from prometheus_client.registry import Collector

from flota.manager.problems.loop import Problems
from flota.specs.messages.problems import severity_word, state_word


class ProblemMetrics(Collector):
    """Collects the `flota_problems` metric. Only the leader exports series."""

    def __init__(self, problems: Problems) -> None:
        self._problems = problems

    # Read by the generator of the reference page.
    _labelnames = ("code", "severity", "state", "kind", "name", "stack", "cause")

    def collect(self) -> Iterator[GaugeMetricFamily]:
        text = "Problems that `flota status` lists; on the leader only. The state is active, pending or acknowledged."
        text += " A consequence has the code of its cause."
        family = GaugeMetricFamily("flota_problems", text, labels=self._labelnames)
        latest = self._problems.latest
        problems = latest.problems if latest is not None else ()
        codes = {one.id: one.code for one in problems}
        counts = Counter(
            (one.code, severity_word(one), state_word(one), one.kind, one.name, one.stack, codes.get(one.cause, ""))
            for one in problems
        )
        if latest is not None:
            # Export a series without labels, to distinguish "no problems" from "no problem list yet".
            family.add_metric((), 0)
        for labels, count in counts.items():
            family.add_metric(labels, count)
        yield family
