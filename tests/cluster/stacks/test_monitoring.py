"""The stack of `flota monitoring export` on real machines: Prometheus finds the nodes, and no panel stays empty.

The stack's images are unavailable. Prometheus is Debian's, packed into an image, and busybox replaces Grafana.
"""

import json
import math
import re
import subprocess
import tarfile
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from flota.cli.monitoring.dashboards import CLUSTER, SERVICES
from flota.cli.monitoring.rules import RULES
from flota.lab import Lab
from flota.lab.lab import LabNode
from tests.cluster.docker_api.prometheus import PROMETHEUS
from tests.cluster.waiting import wait_until
from tests.needs import TOOLS

IMAGE = "prom/prometheus:debian"
OVER = """
services:
  prometheus: {ports: ["9090:9090"]}
  grafana: {image: busybox:latest, command: "sleep 100000"}
"""
ROUTE = ("--route=page.test", "--port=80")
# Generates disk and network activity.
BUSY = (
    "while true; do dd if=/dev/zero of=/file bs=64k count=4 conv=fsync; wget -qO /dev/null http://page/; sleep 1; done"
)
# On cgroup v1 the kernel counts a container's disk I/O only if that is limited.
COUNTS_DISKS = Path("/sys/fs/cgroup/cgroup.controllers").exists()
# Series that exist only during a fault, or that a lab never has.
SELDOM = {"prometheus_sd_refresh_failures_total", "flota_worker_log_collectors_away"}
SELDOM |= {"flota_certificate_expiry_timestamp_seconds", "flota_certificate_start_timestamp_seconds"}
SELDOM |= {"flota_backup_failed", "flota_backup_overdue", "flota_schedule_last_run_failed"}
SELDOM |= {"flota_volume_copies_behind"}


@pytest.mark.needs("prometheus", "haproxy")
@pytest.mark.timeout(600)
def test_no_panel_stays_empty(make_lab: Callable[..., Lab], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(Path(TOOLS["haproxy"]).parent), prepend=":")
    m1 = make_lab(managers=1, workers=1).nodes["m1"]
    image = tmp_path / "prometheus.tar"
    pack(image)
    m1.flota("image", "import", "--change", 'ENTRYPOINT ["/bin/prometheus"]', str(image), IMAGE)
    limits = ("--limit-memory=64m", "--network=shop", "--restart-delay=0s", "--stop-grace-period=0s")
    m1.flota("network", "create", "--driver=overlay", "shop")
    m1.flota("service", "create", "-d", "--name=page", *limits, *ROUTE, "busybox", "httpd", "-f", "-h", "/etc")
    m1.flota("service", "create", "-d", "--name=busy", "--replicas=2", *limits, "busybox", "sh", "-c", BUSY)

    folder = tmp_path / "monitoring"
    m1.flota("monitoring", "export", str(folder))
    configuration = folder / "prometheus.yml"
    configuration.write_text(re.sub(r"\b(15|30)s", "1s", configuration.read_text()))
    (folder / "over.yml").write_text(OVER)
    environment = {"PROMETHEUS_IMAGE": IMAGE, "GRAFANA_PASSWORD": "x"}
    (folder / ".env").write_text("".join(f"{name}={value}\n" for name, value in environment.items()))
    files = ("-c", str(folder / "compose.yml"), "-c", str(folder / "over.yml"))
    m1.flota("stack", "deploy", "--resolve-image=never", *files, "monitoring", timeout=200)

    up = {("flota-managers", "m1"), ("flota-workers", "m1"), ("flota-workers", "w1"), ("prometheus", "localhost:9090")}
    wait_until(lambda: {(one["job"], one["instance"]) for one in found(m1, "up == 1")} == up, "all nodes scraped")
    # Counters of failures exist before the first failure.
    for counter in (
        'flota_worker_tasks_ended_total{state="rejected"}',
        'flota_worker_image_pulls_total{result="given up"}',
        'flota_worker_sessions_total{reason="PermissionDenied"}',
        'flota_dispatcher_node_transitions_total{state="down"}',
        'flota_dispatcher_status_updates_total{result="gone"}',
        'flota_scheduler_decisions_total{result="stale"}',
    ):
        assert found(m1, counter), counter
    assert not found(m1, "container_oom_events_total > 0 or flota_worker_tasks_oom_killed_total > 0")
    hog = ("--name=hog", "--limit-memory=16m", "--restart-condition=none")
    m1.flota("service", "create", "-d", *hog, "busybox", "tail", "/dev/zero")
    kills = "container_oom_events_total > 0 and on (instance) flota_worker_tasks_oom_killed_total == 1"
    wait_until(lambda: found(m1, kills), "the kill is counted")
    # Generate events after the first scrape, so that rates have data.
    m1.flota("service", "update", "--force", "--update-monitor=0s", "page")
    assert set(found_rules(m1)) == set(re.findall(r"alert: (\w+)", RULES))
    empty = {expression for panel in (*CLUSTER, *SERVICES) for expression, _ in panel.targets}
    if not COUNTS_DISKS:
        empty = {
            expression
            for expression in empty
            if "container_fs_reads" not in expression and "container_fs_writes" not in expression
        }

    def none_empty() -> bool:
        request = urllib.request.Request(f"http://{m1.address}/hosts", headers={"Host": "page.test"})
        with suppress(OSError):
            urllib.request.urlopen(request, timeout=10).close()
        for expression in list(empty):
            if found(m1, expression.replace("$__rate_interval", "30s").replace("$service", ".*")):
                empty.discard(expression)
        return not empty

    try:
        wait_until(none_empty, "something in every panel", 60, 1)
    except AssertionError:
        pytest.fail(f"always empty: {json.dumps(sorted(empty), indent=1)}")
    # The series that alerts use must exist. promtool tests that the alerts fire (tests/unit/cli).
    series = set(re.findall(r"\b((?:flota|swarm|container|prometheus)_\w+)(?=[{\s)\[]|$)", expressions(RULES)))
    assert {name for name in series - SELDOM if not found(m1, f"last_over_time({name}[5m])")} == set()


def pack(target: Path) -> None:
    """An image's file system with Prometheus and the libraries it needs."""
    said = subprocess.run(["ldd", PROMETHEUS], capture_output=True, text=True, check=True).stdout
    with tarfile.open(target, "w") as archive:
        archive.add(PROMETHEUS, "bin/prometheus")
        for library in re.findall(r"(/\S+) \(0x", said):
            archive.add(Path(library).resolve(), library.lstrip("/"))


def expressions(rules: str) -> str:
    """Return the text of all `expr:` values, including multi-line ones."""
    return "\n".join(re.findall(r"expr: (?:>-)?(.*?)\n        (?:for|labels):", rules, re.DOTALL))


def ask(node: LabNode, path: str, **query: str) -> Any:
    address = f"http://{node.address}:9090/api/v1/{path}?{urllib.parse.urlencode(query)}"
    try:
        with urllib.request.urlopen(address, timeout=10) as answer:
            return json.load(answer)["data"]
    except urllib.error.HTTPError as error:
        pytest.fail(f"{query}: {error.read().decode()}")
    except OSError:
        return None


def found(node: LabNode, expression: str) -> list[dict[str, str]]:
    """Return the labels of an expression's current results whose values are finite."""
    data = ask(node, "query", query=expression)
    return [one["metric"] for one in data["result"] if math.isfinite(float(one["value"][1]))] if data else []


def found_rules(node: LabNode) -> list[str]:
    return [rule["name"] for group in ask(node, "rules")["groups"] for rule in group["rules"]]
