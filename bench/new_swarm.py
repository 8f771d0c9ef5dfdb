"""Creates every benchmark's swarm with the code of `flota swarm init`, and prints the settings that it then has."""

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from google.protobuf import text_format

from bench.notes import note
from bench.workload import until
from flota.cli.commands import swarm_init
from flota.lab import Lab, LabError, layout
from flota.v1.control_pb2 import GetClusterRequest
from flota.v1.local_pb2 import InitRequest, InitResponse, JoinRequest
from flota.v1.types_pb2 import NodeTunnels
from tests.cluster.swarm import LabSwarm

# The options of `swarm init` for flota's sides. A comparison with a peer that sends clear text has both.
OPTIONS = {"flota": (), "clear": ("--no-encrypt-networks",)}
# The sides of a comparison with Docker Swarm, and their names for readers.
SIDES = {"flota": "flota", "clear": "flota, clear text", "swarm": "Docker Swarm"}
_LIMIT = 200


def init_request(lab: Lab, options: Sequence[str]) -> InitRequest:
    """Return what `flota swarm init` sends to m1 with these options."""
    context = swarm_init.init.make_context("init", ["--advertise-addr", lab.node("m1").address, *options])
    return swarm_init.request_of(context.params)


def join_request(lab: Lab, node: str, swarm: InitResponse, *, manager: bool) -> JoinRequest:
    token = swarm.tokens.manager if manager else swarm.tokens.worker
    return JoinRequest(token=token, addresses=[swarm.address], advertise_address=lab.node(node).address)


def report_settings(lab: Lab) -> str:
    """Print all settings of the running swarm, and return those of its tunnels for a table."""
    with LabSwarm(lab) as swarm:
        spec = swarm.control().GetCluster(GetClusterRequest(), timeout=_LIMIT).cluster.spec
        wireguard = swarm.nodes()["m1"].description.wireguard
    policy = NodeTunnels.Name(spec.node_tunnels).removeprefix("NODE_TUNNELS_").lower()
    tunnels = f"node tunnels: {policy}, WireGuard: {wireguard or 'none'}"
    note(f"the swarm's settings ({tunnels}): {text_format.MessageToString(spec, as_one_line=True)}")
    return tunnels


def form(lab: Lab, options: Sequence[str] = ()) -> None:
    """Make a swarm of a lab's booted nodes, and wait until all are ready. Raises LabError, RpcError."""
    with LabSwarm(lab) as swarm, ThreadPoolExecutor() as threads:
        created = swarm.local("m1").Init(init_request(lab, options), timeout=_LIMIT)

        def join(node: str) -> None:
            swarm.local(node).Join(join_request(lab, node, created, manager=node.startswith("m")), timeout=_LIMIT)

        list(threads.map(join, list(lab.nodes)[1:]))
        if until(lambda: swarm.ready() == lab.nodes.keys(), _LIMIT) is None:
            raise LabError(f"the nodes of lab {lab.name} are not ready after {_LIMIT} s")
    report_settings(lab)


def boot(
    name: str, managers: int, workers: int, load: Sequence[Path] = (), environment: Path | None = None, **shape: Any
) -> Lab:
    """Boot nodes that have the images and are in no swarm. They run the flota of `environment`, or else this one.

    `shape` has further arguments of `Lab.up`.
    """
    if environment is None:
        return Lab.up(name, managers, workers, load, swarm=False, **shape)

    def install(disks: Path) -> None:
        for node in Lab.find(name).nodes:
            (disks / node).mkdir()
            layout.set_interpreter(disks / node, environment / "bin/python")

    with ExitStack() as on_failure:
        lab = on_failure.enter_context(Lab.up(name, managers, workers, furnish=install, **shape))
        load_images(lab, load)
        on_failure.pop_all()
    return lab


def load_images(lab: Lab, load: Sequence[Path] = ()) -> None:
    """Wait for the nodes of a lab with furnished disks, and give them busybox and these images."""
    lab._form(load, swarm=False, heartbeat=0, say=lambda _: None)


def up(
    name: str, managers: int, workers: int, load: Sequence[Path] = (), options: Sequence[str] = (), **shape: Any
) -> Lab:
    """Boot a lab, and form its swarm. `options` are those of `swarm init`, and `shape` has arguments of `boot`."""
    with ExitStack() as on_failure:
        lab = on_failure.enter_context(boot(name, managers, workers, load, **shape))
        form(lab, options)
        on_failure.pop_all()
    return lab
