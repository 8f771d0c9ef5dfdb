"""The tables that divide the tests into the core, the gate and the parts of the full run lose no test."""

import re

import pytest

from tests import gate, parts, suites
from tests.unit.runner.projects import ROOT, run

# The names that pytest collects by default.
FILES = [
    str(file.relative_to(ROOT)) for pattern in ("test_*.py", "*_test.py") for file in (ROOT / "tests").rglob(pattern)
]
HAPROXIES = """
import pytest

@pytest.fixture(params=["haproxy", "haproxy-newest"])
def haproxy(): pass

def test_proxy(haproxy): pass
"""
TABLES = """
LEFT_OUT = ("tests/cluster/costly", "tests/cluster/test_a.py")
FEATURES = {"a feature": "tests/cluster/costly/test_b.py::test_kept"}
"""


def test_every_test_belongs_to_exactly_one_part():
    assert len(FILES) > 1000
    assert {file: parts.of(file) for file in FILES if len(parts.of(file)) != 1} == {}


def test_every_listed_path_has_tests():
    listed = [*suites.CORE, *suites.NOT_CORE, *gate.LEFT_OUT, *(path for one in parts.TESTS.values() for path in one)]
    assert [path for path in listed if not any(gate.is_within(file, path) for file in FILES)] == []


def test_the_gate_leaves_out_no_unit_test_or_simulation():
    assert [path for path in gate.LEFT_OUT if not path.startswith(suites.CLUSTER_FOLDERS)] == []


def test_each_feature_names_a_cluster_test_that_exists():
    for feature, test in gate.FEATURES.items():
        file, _, name = test.partition("::")
        assert file.startswith(suites.CLUSTER_FOLDERS), feature
        function, _, parameter = name.removesuffix("]").partition("[")
        assert (f"def {function}(" if function else "def test_") in (ROOT / file).read_text(), feature
        if parameter:
            assert any(f'"{parameter}"' in one.read_text() for one in (ROOT / file).parent.glob("*.py")), feature


@pytest.mark.slow
def test_the_gate_keeps_a_features_test_and_leaves_out_unpinned_tools(project):
    (project / "tests/gate.py").write_text((ROOT / "tests/gate.py").read_text() + TABLES)
    (project / "tests/cluster/costly").mkdir()
    (project / "tests/cluster/costly/test_b.py").write_text("def test_kept(): pass\ndef test_kept_not(): pass")
    (project / "tests/cluster/test_a.py").write_text("def test_costly(): pass")
    (project / "tests/cluster/test_all.py").write_text(HAPROXIES)

    def collected(suite):
        listing = run(project, "pytest", "-q", "--collect-only", f"--suite={suite}", "tests")[1]
        return set(re.findall(r"::test_(\S+)", listing))

    assert collected("gate") == {"kept", "proxy[haproxy]"}
    assert collected("all") == {"kept", "proxy[haproxy]", "kept_not", "costly", "proxy[haproxy-newest]"}
