"""flota's side of the comparison with Docker Swarm: lab nodes, controlled through their gRPC sockets."""

import json
import sys
import tempfile
from pathlib import Path

import grpc
from google.protobuf.duration_pb2 import Duration

from bench import new_swarm
from bench.workload import CALL_TIMEOUT, COMMAND, IMAGE, MANAGERS, Running, lab_name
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
from flota.v1.local_pb2 import AgentStatusRequest, InfoRequest, InitResponse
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
    TASK_STATE_RUNNING,
    Annotations,
    Driver,
    NetworkAttachmentConfig,
    UpdateConfig,
    UpdateStatus,
)

_LIMIT = 20.0


class FlotaSwarm:
    """The workload's operations on flota. `side` chooses the options of `swarm init`.

    The nodes run the flota of the virtual environment `environment`, or else this one.
    """

    machines = 0
    manager_command = "-m flota.manager"

    def __init__(self, side: str = "flota", environment: Path | None = None) -> None:
        self.name = side
        self._environment = environment
        self._lab: Lab | None = None
        self._channels: list[grpc.Channel] = []
        self._created = InitResponse()
        self._settings = ""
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

    def command(self) -> list[str]:
        return [str((self._environment or Path(sys.prefix)) / "bin/flota"), "--host", self._nodes[0].host]

    def up(self, machines: int) -> None:
        with tempfile.TemporaryDirectory() as folder:
            archive = Path(folder) / f"{IMAGE}.tar"
            busybox.write_archive(archive, IMAGE)
            managers = min(machines, MANAGERS)
            self._lab = new_swarm.boot(lab_name("b"), managers, machines - managers, [archive], self._environment)
        self._connect(machines)

    def _connect(self, machines: int) -> None:
        options = [("grpc.default_authority", "localhost"), ("grpc.use_local_subchannel_pool", 1)]
        self._nodes = list(self.lab.nodes.values())[:machines]
        self.machines = machines
        # Made here, so that the time of `init` does not include the parsing of its options.
        self._init = new_swarm.init_request(self.lab, new_swarm.OPTIONS[self.name])
        self._channels = [grpc.insecure_channel(node.host, options) for node in self._nodes]

    def version(self) -> str:
        version = LocalStub(self._channels[0]).Info(InfoRequest(), timeout=_LIMIT).version
        return f"flota {version} ({self._settings})" if self._settings else f"flota {version}"

    def read_settings(self) -> None:
        self._settings = new_swarm.report_settings(self.lab)

    def leader(self) -> int:
        nodes = self._control(0).ListNodes(ListNodesRequest(), timeout=_LIMIT).nodes
        [hostname] = [node.description.hostname for node in nodes if node.manager_status.leader]
        return [node.name for node in self._nodes].index(hostname)

    def init(self) -> None:
        self._created = LocalStub(self._channels[0]).Init(self._init, timeout=_LIMIT)

    def join(self, index: int, manager: bool) -> None:
        request = new_swarm.join_request(self.lab, self._nodes[index].name, self._created, manager=manager)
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
