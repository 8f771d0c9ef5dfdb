"""`flota monitoring export`: the output is valid for Prometheus and matches the checked-in example."""

import json
import re
import shutil
import subprocess
from pathlib import Path

import pytest
import yaml

from flota.cli.monitoring.rules import RULES
from tests.unit.cli.conftest import Flota
from tests.unit.cli.daemon import Daemon

ROOT = Path(__file__).parents[3]
PROMTOOL = ROOT / ".cache/prometheus/promtool"
EXAMPLE = ROOT / "stacks/examples/monitoring"
ALERTS = Path(__file__).with_name("alerts.yml")
needs_promtool = pytest.mark.needs("promtool")


def promtool(*words: str, folder: Path) -> None:
    done = subprocess.run([PROMTOOL, *words], cwd=folder, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def written(folder: Path) -> dict[str, str]:
    return {path.name: path.read_text() for path in folder.iterdir()}


def test_the_example_is_current(flota: Flota, tmp_path: Path) -> None:
    assert flota("monitoring", "export", str(tmp_path)).status == 0
    assert written(EXAMPLE) == written(tmp_path), "flota monitoring export --force stacks/examples/monitoring"


def test_file_discovery_lists_the_current_nodes(daemon: Daemon, flota: Flota, tmp_path: Path) -> None:
    daemon.begin()
    assert flota("monitoring", "export", "--discovery", "file", str(tmp_path)).status == 0
    (manager,) = json.loads((tmp_path / "managers.json").read_text())
    (worker,) = json.loads((tmp_path / "workers.json").read_text())
    assert manager["labels"] == worker["labels"] == {"instance": "m1"}
    assert (manager["targets"][0].rpartition(":")[2], worker["targets"][0].rpartition(":")[2]) == ("9323", "9324")
    assert "docker.sock" not in (tmp_path / "compose.yml").read_text()
    if PROMTOOL.exists():
        promtool("check", "config", "prometheus.yml", folder=tmp_path)


def test_modified_files_are_overwritten_only_with_force(flota: Flota, tmp_path: Path) -> None:
    assert flota("monitoring", "export", str(tmp_path)).status == 0
    assert flota("monitoring", "export", str(tmp_path)).status == 0
    (tmp_path / "rules.yml").write_text("groups: []\n")
    (tmp_path / "compose.yml").unlink()
    refused = flota("monitoring", "export", str(tmp_path))
    assert (refused.status, refused.out) == (1, "")
    assert (
        refused.err == f"flota: {tmp_path}/rules.yml exists with other content: move it away; --force overwrites it\n"
    )
    assert not (tmp_path / "compose.yml").exists()
    assert flota("monitoring", "export", "--force", str(tmp_path)).status == 0
    assert (tmp_path / "rules.yml").read_text() == RULES


@needs_promtool
def test_promtool_accepts_the_configuration() -> None:
    promtool("check", "config", "prometheus.yml", folder=EXAMPLE)


@needs_promtool
def test_every_alert_fires_when_it_should(tmp_path: Path) -> None:
    shutil.copy(ALERTS, tmp_path)
    (tmp_path / "rules.yml").write_text(RULES)
    promtool("test", "rules", "alerts.yml", folder=tmp_path)
    assert set(re.findall(r"alert: (\w+)", RULES)) == set(re.findall(r"alertname: (\w+)", ALERTS.read_text()))


@needs_promtool
def test_no_alert_fires_during_an_update(tmp_path: Path) -> None:
    shutil.copy(ALERTS.with_name("alerts_in_update.yml"), tmp_path)
    (tmp_path / "rules.yml").write_text(RULES)
    promtool("test", "rules", "alerts_in_update.yml", folder=tmp_path)
    series = (tmp_path / "alerts_in_update.yml").read_text()
    for rule in exported_rules().values():
        assert all(name in series for name in re.findall(r"\b(?:flota|swarm|container|prometheus)_\w+", rule["expr"]))


def exported_rules() -> dict[str, dict]:
    return {rule["alert"]: rule for group in yaml.safe_load(RULES)["groups"] for rule in group["rules"]}


def test_the_alerts_in_the_manual_are_the_tested_ones() -> None:
    pages = "".join(path.read_text() for path in (ROOT / "docs").rglob("*.md"))
    rules = [rule for block in re.findall(r"```yaml\n(- alert:.*?)```", pages, re.S) for rule in yaml.safe_load(block)]
    assert len(rules) == pages.count("- alert:") > 0
    for rule in rules:
        exported = exported_rules()[rule["alert"]]
        assert (rule["expr"], rule.get("for")) == (exported["expr"], exported.get("for"))


def test_metrics_host_is_suggested_when_metrics_listen_on_loopback(
    daemon: Daemon, flota: Flota, tmp_path: Path
) -> None:
    told = "flota daemon --metrics-host ADDRESS"
    for address, closed in (("127.0.0.1:9324", True), ("10.0.0.7:9324", False)):
        daemon.local.info.metrics_addresses[:] = [address]
        assert (told in flota("monitoring", "export", str(tmp_path)).err) == closed
        assert (told in flota("doctor").out) == closed
