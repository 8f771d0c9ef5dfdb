"""A service is updated from one registry image to the next, on three nodes."""

import threading
from collections.abc import Callable
from pathlib import Path
from random import Random

import pytest

from flota.lab import Lab, busybox
from flota.v1.control_pb2 import ListServicesRequest
from flota.v1.types_pb2 import TaskState, UpdateStatus
from tests.cluster.images.proxy import proxy
from tests.cluster.images.registry import Registry
from tests.cluster.images.serving import served
from tests.cluster.swarm import LabSwarm
from tests.cluster.waiting import wait_until
from tests.unit.worker.images.making import MadeImage, sha256, tar

pytestmark = pytest.mark.timeout(600)


def test_an_update_stops_no_task_before_all_nodes_have_the_image(
    make_lab: Callable[..., Lab], registry: Registry, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    base = busybox._layer(busybox.executable())
    first, second = (
        MadeImage([base, tar([("app", Random(n).randbytes(4 << 20))])], compression="gzip") for n in (1, 2)
    )
    registry.push(first, "shop:1")
    registry.push(second, "shop:2")
    monkeypatch.setenv("CONTAINERS_REGISTRIES_CONF", str(tmp_path / "registries.conf"))
    lab = make_lab(1, 2)
    assert lab.plan is not None
    with proxy(registry.address, lab.plan.host_address) as way, LabSwarm(lab) as swarm:
        (tmp_path / "registries.conf").write_text(f'[[registry]]\nlocation = "{way.address}"\ninsecure = true\n')

        def flota(line: str) -> None:
            lab.nodes["m1"].flota("service", *line.split())

        def running() -> set[str]:
            return {task.id for task in swarm.tasks("shop") if task.status.state == TaskState.TASK_STATE_RUNNING}

        def status() -> UpdateStatus:
            return swarm.control().ListServices(ListServicesRequest()).services[0].update_status

        def nodes_that_unpack() -> int:
            return sum(any((node.disk / "flota/images/incoming").glob("*/app")) for node in lab.nodes.values())

        # The host-mode port prevents preparing a new task beside the old one.
        options = "--mode global -p mode=host,published=8080,target=80 --stop-grace-period 0s --update-monitor 0s"
        flota(f"create -d --name shop {options} {way.address}/shop:1 sleep 1000")
        wait_until(lambda: len(running()) == 3, "it runs on all nodes")
        old = running()

        flota(f"update -d --image {way.address}/shop@{sha256(b'nothing')} shop")
        wait_until(lambda: status().state == UpdateStatus.STATE_PAUSED, "the update is paused")
        assert "cannot get the image: no such image" in status().failure
        assert running() == old

        go_on = threading.Event()
        way.cuts, way.at_cut = [3 << 20], lambda: go_on.wait(120)
        try:
            flota(f"update -d --image {way.address}/shop:2 shop")
            wait_until(lambda: nodes_that_unpack() == 3, "all nodes have a part of the image")
            assert running() == old
        finally:
            go_on.set()
        wait_until(lambda: status().state == UpdateStatus.STATE_COMPLETED, "the update is completed")
        assert len(running() - old) == 3
        for layer in (first.stored[1], second.stored[1]):
            assert len(layer) <= served(way)[sha256(layer)] < 2 * len(layer), "not once for each node"
