"""The metrics reference matches the code."""

import re
from pathlib import Path

from flota.node.metrics_page import manager_rows, page, worker_rows

ROOT = Path(__file__).parents[3]
PAGE = ROOT / "docs/reference/metrics.md"


def test_the_page_is_current() -> None:
    assert PAGE.read_text() == page(), "python -m flota.node.metrics_page docs/reference/metrics.md"


def test_the_page_lists_the_metrics_of_all_modules() -> None:
    sources = [path.read_text() for package in ("manager", "worker") for path in (ROOT / package).rglob("*.py")]
    declaration = re.compile(r'(?:Counter|Gauge|Histogram|MetricFamily)\(\s*"(flota_\w+)"')
    names = {name for source in sources for name in declaration.findall(source)}
    assert len(names) > 20
    text = PAGE.read_text()
    assert [name for name in names if f"`{name}" not in text] == []


def test_names_follow_the_rules_of_prometheus() -> None:
    """Docker's and cAdvisor's names are exempt. tests/cluster/worker/test_restart.py also runs promtool."""
    for row in {*manager_rows(), *worker_rows()}:
        assert row.text, row
        if row.name.startswith("flota_"):
            assert row.name.endswith("_total") == (row.kind == "counter"), row
            assert not row.name.endswith(("_milliseconds", "_ms", "_count", "_sum")), row
