"""Every problem is caused, seen in `status`, the metric and a receiver, and fixed. frame.py explains the rows."""

import os
from concurrent.futures import ThreadPoolExecutor

import pytest

from flota.manager.problems.catalogue import CODES
from tests.cluster.door.swarms import HAPROXY
from tests.cluster.manager.faults import lab_with_faults
from tests.cluster.problems.frame import LABS, Scene, all_rows
from tests.cluster.webhook import receiver


@pytest.fixture
def faulty_lab(tmp_path):
    with lab_with_faults(*LABS["controllers"], tmp_path) as lab:
        yield lab


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.needs("haproxy", "restic")
@pytest.mark.parametrize("lab_name", LABS)
def test_each_problem_is_reported_and_clears_after_its_fix(make_lab, lab_name, tmp_path, monkeypatch, request):
    """PROBLEM_CODES=a,b runs only the rows of these codes."""
    only = os.environ.get("PROBLEM_CODES")
    rows = [row for row in all_rows() if row.lab == lab_name and (not only or row.code in only.split(","))]
    if not rows:
        pytest.skip("no row is selected")
    monkeypatch.setenv("PATH", f"{os.environ['PATH']}:{HAPROXY}")
    lab = request.getfixturevalue("faulty_lab") if lab_name == "controllers" else make_lab(*LABS[lab_name])
    with receiver(lab.nodes["m1"]) as (url, messages):
        scene = Scene(lab, tmp_path, messages)
        # A single notifier would reach its rate limit.
        for topic in sorted({CODES[row.code].topic for row in rows if row.is_notified}):
            scene.flota("notify", "add", "--name", f"table-{topic}", "--on", topic, f"{url}/{topic}")
        for stage in sorted({row.stage for row in rows}):
            with ThreadPoolExecutor(len(rows)) as pool:
                played = [(row, pool.submit(scene.play, row)) for row in rows if row.stage == stage]
            failures = [f"{row.code}: {error}" for row, result in played if (error := result.exception())]
            assert not failures, "\n\n".join(failures)
