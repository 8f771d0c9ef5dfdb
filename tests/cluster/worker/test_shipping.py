"""Log shipping from real containers, across a collector outage and a worker kill."""

import asyncio
import json
from pathlib import Path

from flota.v1.types_pb2 import Driver, TaskState
from tests.cluster.worker.log_readers import Person, touch
from tests.cluster.worker.machine import OneWorkerCluster, eventually
from tests.unit.worker.logs.collectors import Fluentd

RUNNING, COMPLETE = TaskState.TASK_STATE_RUNNING, TaskState.TASK_STATE_COMPLETE


async def test_a_collector_outage_blocks_no_task_and_every_line_arrives_once(cluster: OneWorkerCluster) -> None:
    await cluster.boot()
    collector = Fluentd()
    collector.host = cluster.machine.gateway
    task = cluster.task(
        "one", "n=0; while [ $n -lt 3000 ]; do [ $n = 1000 ] && until [ -e /go ]; do sleep 0.02; done;"
        " echo line $n; n=$((n+1)); done"
    )  # fmt: skip
    address = f"{collector.host}:{collector.port}"
    task.log_driver.CopyFrom(
        Driver(name="fluentd", options={"fluentd-address": address, "fluentd-request-ack": "true"})
    )
    await asyncio.to_thread(collector.open)
    await cluster.swarm.create(task)
    root = f"/proc/{(await cluster.until(task, RUNNING)).container.pid}/root"
    await asyncio.to_thread(collector.until, 1000)
    log = cluster.log_file(task)
    order = log.parents[2] / "shipping" / task.id
    # Wait for the saved position: a worker killed before the acknowledgement would send the lines again.
    await eventually(lambda: _sent(order / "position.json") == log.stat().st_size)

    await asyncio.to_thread(collector.close)
    await cluster.machine.kill()
    touch(f"{root}/go")
    await cluster.boot()
    # The task completes while the collector is down.
    await cluster.until(task, COMPLETE)
    expected = [f"line {number}" for number in range(3000)]
    assert "".join(text for _, text in await Person(cluster).logs(task)).splitlines() == expected
    await cluster.swarm.remove(task.id)
    await eventually(lambda: not log.parent.exists())

    await asyncio.to_thread(collector.open)
    got = await asyncio.to_thread(collector.until, 3000)
    assert [record["log"] for _, _, record in got] == expected
    assert {record["container_name"] for _, _, record in got} == {f"/web.1.{task.id}"}
    await eventually(lambda: not order.exists())
    await asyncio.to_thread(collector.close)


def _sent(position: Path) -> int:
    return int(json.loads(position.read_text())["offset"]) if position.exists() else 0
