"""Container metrics with cAdvisor's series names and labels."""

import re
import time

from flota.v1.objects_pb2 import Task
from flota.v1.tasks_pb2 import TaskStats
from flota.v1.types_pb2 import TaskStatus
from flota.worker.host.container_metrics import ContainerMetrics, Running, labels_of


def running(**labels: str) -> Running:
    task = Task(id="t1", service_id="s1", node_id="n1", slot=2)
    task.service_annotations.name = "shop_web"
    task.spec.container.image = "nginx:1"
    task.spec.container.labels.update(labels)
    stats = TaskStats()
    stats.cpu.total, stats.memory.usage, stats.memory.used = 1_500_000_000, 4096, 1024
    stats.networks.add(name="eth0", received_bytes=7, sent_bytes=8)
    stats.networks.add(name="eth1", received_bytes=9)
    stats.blocks.add(device="999:999", written_bytes=5)
    return Running(task, TaskStatus(), stats)


def lines(*found: Running) -> dict[str, str]:
    """Return the values by series name and labels, omitting the labels that all series share."""
    written = [line for family in ContainerMetrics(lambda: found).collect() for line in family.lines]
    return dict(
        re.sub(r'(?:id|name|image|container_label_\w+)="(?:[^"\\]|\\.)*",?', "", line).split() for line in written
    )


def test_labels_match_cadvisors() -> None:
    labels = labels_of(running(**{"com.docker.stack.namespace": "shop", "a-b": "c"}).task)
    assert re.fullmatch("/docker/[0-9a-f]{64}", labels.pop("id"))
    assert labels == {
        "name": "shop_web.2.t1",
        "image": "nginx:1",
        "container_label_a_b": "c",
        "container_label_com_docker_stack_namespace": "shop",
        "container_label_com_docker_swarm_node_id": "n1",
        "container_label_com_docker_swarm_service_id": "s1",
        "container_label_com_docker_swarm_service_name": "shop_web",
        "container_label_com_docker_swarm_task_id": "t1",
        "container_label_com_docker_swarm_task_name": "shop_web.2.t1",
    }


def test_task_statistics_map_to_cadvisors_series() -> None:
    found = lines(running())
    assert found['container_cpu_usage_seconds_total{cpu="total"}'] == "1.5"
    assert found["container_memory_usage_bytes{}"] == "4096"
    assert found["container_memory_working_set_bytes{}"] == "1024"
    assert found['container_network_receive_bytes_total{interface="eth1"}'] == "9"
    assert found['container_network_transmit_bytes_total{interface="eth0"}'] == "8"
    assert found['container_fs_writes_bytes_total{device="999:999"}'] == "5"
    assert "container_spec_cpu_quota{}" not in found


def test_a_label_value_cannot_inject_lines() -> None:
    (family, *_) = ContainerMetrics(lambda: [running(x='"} 1\nother{a="\\')]).collect()
    assert len(family.lines) == 1
    assert r'container_label_x="\"} 1\nother{a=\"\\"' in family.lines[0]


def test_the_kill_that_ends_a_container_is_counted_once_and_exported_for_five_minutes() -> None:
    container = running()
    container.stats.memory.oom_kills = 2
    alive = [container]
    ended = []
    collector = ContainerMetrics(lambda: alive, lambda: ended)

    def scrape() -> list[str]:
        return [line.split()[-1] for family in collector.collect() for line in family.lines if "_oom_" in line]

    assert scrape() == ["2"]
    status = TaskStatus(timestamp={"seconds": int(time.time())}, container={"oom_killed": True, "exit_code": 137})
    ended.append((alive.pop().task, status))
    assert scrape() == scrape() == ["3"]
    status.container.exit_code = 0
    assert scrape() == ["2"]
    status.timestamp.seconds -= 301
    assert scrape() == []
