"""flota's side of the comparison with Docker Swarm: lab nodes, controlled through their gRPC sockets."""

import json
import os
import sys
import tempfile
from importlib import metadata
from pathlib import Path

import grpc
from google.protobuf.duration_pb2 import Duration

from bench.workload import CALL_TIMEOUT, COMMAND, IMAGE, MANAGERS, Running
from flota.lab import Lab, busybox
from flota.manager.clocks.clock import seconds
from flota.v1.control_pb2 import (
    CreateNetworkRequest,
    CreateServiceRequest,
    GetServiceRequest,
    ListFilters,
    ListNodesRequest,
    ListTasksRequest,
    RemoveServiceRequest,
    UpdateServiceRequest,
)
from flota.v1.control_pb2_grpc import ControlStub
from flota.v1.local_pb2 import AgentStatusRequest, InitRequest, JoinRequest
from flota.v1.local_pb2_grpc import AgentStub, LocalStub
from flota.v1.objects_pb2 import Service
from flota.v1.specs_pb2 import (
    ContainerSpec,
    NetworkSpec,
    ReplicatedService,
    ServiceSpec,
    TaskSpec,
)
from flota.v1.types_pb2 import (
    NODE_TUNNELS_REQUIRED,
    TASK_STATE_RUNNING,
    Annotations,
    Driver,
    JoinTokens,
    NetworkAttachmentConfig,
    UpdateConfig,
    UpdateStatus,
)

_NAME = f"b{os.getpid()}"
_LIMIT = 20.0


class FlotaSwarm:
    """The workload's operations on flota."""

    name = "flota"
    machines = 0
    manager_command = "-m flota.manager"

    def __init__(self) -> None:
        self._lab: Lab | None = None
        self._channels: list[grpc.Channel] = []
        self._tokens = JoinTokens()
        self._leader = ""
        # Caches of hostnames by node ID, and of service IDs by name.
        self._hosts: dict[str, str] = {}
        self._services: dict[str, str] = {}

    @property
    def lab(self) -> Lab:
        """The lab, once `up` has run."""
        assert self._lab is not None
        return self._lab

    def docker_host(self) -> str:
        return self._nodes[0].environment()["DOCKER_HOST"]

    def up(self, machines: int) -> None:
        with tempfile.TemporaryDirectory() as folder:
            archive = Path(folder) / f"{IMAGE}.tar"
            busybox.write_archive(archive, IMAGE)
            managers = min(machines, MANAGERS)
            self._lab = self._boot(managers, machines - managers, archive)
        self._connect(machines)

    def _boot(self, managers: int, workers: int, archive: Path) -> Lab:
        return Lab.up(_NAME, managers, workers, load=[archive], swarm=False)

    def _connect(self, machines: int) -> None:
        options = [("grpc.default_authority", "localhost"), ("grpc.use_local_subchannel_pool", 1)]
        self._nodes = list(self.lab.nodes.values())[:machines]
        self.machines = machines
        self._channels = [grpc.insecure_channel(node.host, options) for node in self._nodes]

    def version(self) -> str:
        return f"flota {metadata.version('flota')}"

    def leader(self) -> int:
        nodes = self._control(0).ListNodes(ListNodesRequest(), timeout=_LIMIT).nodes
        [hostname] = [node.description.hostname for node in nodes if node.manager_status.leader]
        return [node.name for node in self._nodes].index(hostname)

    def init(self) -> None:
        request = InitRequest(advertise_address=self._nodes[0].address)
        # The default of `flota swarm init`. Docker Swarm, with which the figures are compared, sends clear text.
        request.spec.node_tunnels = NODE_TUNNELS_REQUIRED
        answer = LocalStub(self._channels[0]).Init(request, timeout=_LIMIT)
        self._tokens, self._leader = answer.tokens, answer.address

    def join(self, index: int, manager: bool) -> None:
        request = JoinRequest(
            token=self._tokens.manager if manager else self._tokens.worker,
            addresses=[self._leader],
            advertise_address=self._nodes[index].address,
        )
        LocalStub(self._channels[index]).Join(request, timeout=_LIMIT)

    def create(self, name: str, replicas: int, via: int = 0, *, image: str = IMAGE, parallelism: int = 5) -> None:
        container = ContainerSpec(
            image=image, command=COMMAND[:1], args=COMMAND[1:], stop_grace_period=Duration(seconds=0)
        )
        spec = ServiceSpec(
            annotations=Annotations(name=name),
            task=TaskSpec(container=container),
            replicated=ReplicatedService(replicas=replicas),
            update=UpdateConfig(parallelism=parallelism, delay=Duration(), monitor=Duration()),
        )
        request = CreateServiceRequest(spec=spec)
        answer = self._control(via).CreateService(request, timeout=CALL_TIMEOUT if via else _LIMIT)
        self._services[name] = answer.service.id

    def create_on_network(self, network: str, names: list[str]) -> None:
        control = self._control(0)
        overlay = NetworkSpec(annotations=Annotations(name=network), driver=Driver(name="overlay"))
        control.CreateNetwork(CreateNetworkRequest(spec=overlay), timeout=_LIMIT)
        container = ContainerSpec(image=IMAGE, command=COMMAND)
        task = TaskSpec(container=container, networks=[NetworkAttachmentConfig(target=network)])
        for name in names:
            spec = ServiceSpec(annotations=Annotations(name=name), task=task, replicated=ReplicatedService(replicas=1))
            control.CreateService(CreateServiceRequest(spec=spec), timeout=_LIMIT)

    def scale(self, name: str, replicas: int) -> None:
        service = self._service(name)
        service.spec.replicated.replicas = replicas
        self._update(service)

    def set_environment(self, name: str, value: str) -> None:
        service = self._service(name)
        service.spec.task.container.env[:] = [value]
        self._update(service)

    def update_completed(self, name: str) -> float | None:
        status = self._service(name).update_status
        completed = status.state == UpdateStatus.STATE_COMPLETED
        return seconds(status.completed_at) if completed else None

    def remove(self, name: str) -> None:
        request = RemoveServiceRequest(service_id=self._services[name])
        self._control(0).RemoveService(request, timeout=_LIMIT)

    def running(self, name: str, via: int = 0) -> list[Running]:
        control = self._control(via)
        if len(self._hosts) < len(self._nodes):
            nodes = control.ListNodes(ListNodesRequest(), timeout=_LIMIT).nodes
            self._hosts = {node.id: node.description.hostname for node in nodes}
        filters = ListFilters(service_ids=[self._services[name]], desired_states=[TASK_STATE_RUNNING])
        tasks = control.ListTasks(ListTasksRequest(filters=filters), timeout=_LIMIT).tasks
        return [
            Running(self._hosts[task.node_id], seconds(task.meta.updated_at))
            for task in tasks
            if task.status.state == TASK_STATE_RUNNING
        ]

    def containers(self, index: int) -> int:
        return AgentStub(self._channels[index]).Status(AgentStatusRequest(), timeout=_LIMIT).containers_running

    def hostname(self, index: int) -> str:
        return self._nodes[index].name

    def kill(self, index: int) -> None:
        self.lab.kill(self._nodes[index].name)

    def answers(self, via: int) -> bool:
        try:
            return bool(self._control(via).ListNodes(ListNodesRequest(), timeout=CALL_TIMEOUT).nodes)
        except grpc.RpcError:
            return False

    def limits(self) -> dict[str, float]:
        limits: dict[str, float] = json.loads(
            self._nodes[-1].exec([sys.executable, "-m", "bench.container_baseline"]).stdout
        )
        return limits

    def down(self) -> None:
        for channel in self._channels:
            channel.close()
        if self._lab is not None:
            self._lab.down()

    def _control(self, via: int) -> ControlStub:
        return ControlStub(self._channels[via])

    def _service(self, name: str) -> Service:
        request = GetServiceRequest(service_id=self._services[name])
        return self._control(0).GetService(request, timeout=_LIMIT).service

    def _update(self, service: Service) -> None:
        request = UpdateServiceRequest(service_id=service.id, version=service.meta.version, spec=service.spec)
        self._control(0).UpdateService(request, timeout=_LIMIT)
