"""Network paths through a real Docker Swarm of two nodes.

Docker's virtual addresses and routing mesh need a kernel with IPVS, so tests/vm/load_balancing.py compares those.
"""

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from docker import types

from bench.comparison.newest_docker import daemon_command
from bench.docker_swarm import DockerNode, root_file_system
from bench.network.paths import PORT, Way
from bench.workload import COMMAND, until
from flota.lab import Lab


@contextmanager
def docker_paths() -> Iterator[tuple[Way, Way]]:
    """Yield the path between tasks on two nodes, and the path from a third machine to a port in host mode."""
    name = f"d{os.getpid()}"
    command = "[ $(hostname) != w2 ] || exec sleep infinity; "
    with ExitStack() as stack:
        lab = stack.enter_context(
            Lab.up(name, 1, 2, swarm=False, command=["/bin/sh", "-c", command + daemon_command(name)])
        )
        manager, worker = DockerNode(lab.nodes["m1"]), DockerNode(lab.nodes["w1"])
        for node in (manager, worker):
            stack.callback(node.api.close)
            node.wait_until_up()
        manager.api.init_swarm(advertise_addr=manager.address)
        token = manager.api.inspect_swarm()["JoinTokens"]["Worker"]
        worker.api.join_swarm([f"{manager.address}:2377"], token, advertise_addr=worker.address)
        manager.api.create_network("bench", driver="overlay")
        (client, _), (server, address) = _task(manager, manager), _task(manager, worker)
        outside = f"/proc/{lab.nodes['w2'].pid}/ns/net"
        yield Way("docker", client, server, address), Way("docker_host_mode", outside, server, worker.address)


def _task(manager: DockerNode, node: DockerNode) -> tuple[str, str]:
    """Start a service with one task on `node`, and return the task's namespace and address."""
    node.api.import_image_from_data(root_file_system())
    # Docker does not try to pull an image that is given by its ID.
    [image] = node.api.images(quiet=True)
    template = types.TaskTemplate(
        types.ContainerSpec(image, command=list(COMMAND)), placement=[f"node.hostname=={node.name}"], networks=["bench"]
    )
    endpoint = {"Mode": "dnsrr", "Ports": [{"PublishedPort": PORT, "TargetPort": PORT, "PublishMode": "host"}]}
    manager.api.create_service(template, name=node.name, endpoint_spec=endpoint)
    if until(lambda: bool(node.api.containers()), 60) is None:
        raise RuntimeError(f"Docker's task did not start: {[one['Status'] for one in manager.api.tasks()]}")
    container: dict[str, Any] = node.api.inspect_container(node.api.containers()[0])
    netns = f"/proc/{node.node.pid}/root/proc/{container['State']['Pid']}/ns/net"
    return netns, container["NetworkSettings"]["Networks"]["bench"]["IPAddress"]
