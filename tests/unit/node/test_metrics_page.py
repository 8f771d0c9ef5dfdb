"""The metrics reference matches the code."""

from pathlib import Path

from flota.node.metrics_page import manager_rows, page, worker_rows

PAGE = Path(__file__).parents[3] / "docs/reference/metrics.md"


def test_the_page_is_current() -> None:
    assert PAGE.read_text() == page(), "python -m flota.node.metrics_page docs/reference/metrics.md"


def test_names_follow_the_rules_of_prometheus() -> None:
    """Docker's and cAdvisor's names are exempt. tests/cluster/worker/test_restart.py also runs promtool."""
    for row in {*manager_rows(), *worker_rows()}:
        assert row.text, row
        if row.name.startswith("flota_"):
            assert row.name.endswith("_total") == (row.kind == "counter"), row
            assert not row.name.endswith(("_milliseconds", "_ms", "_count", "_sum")), row
