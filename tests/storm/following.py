"""A followed stack and a followed image in the storm, and their checks.

The git server and the registry are on the lab's bridge. Commits and images are pushed all the time; some exit at once.
"""

import itertools
import math
import subprocess
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field

import grpc

from flota.lab import busybox
from flota.stacks.records import unpack
from flota.v1.following_pb2 import ListFollowedStacksRequest
from flota.v1.stack_pb2 import GetStackRequest
from tests.addresses import free_address
from tests.cluster.git_sync.repository import Repository
from tests.cluster.images.registry import Registry
from tests.cluster.shared_folders import unbound_source
from tests.unit.worker.images.making import MadeImage, tar

_PERIOD = 25.0
_COMPOSE = """
services:
  app:
    image: busybox:latest
    init: true
    command: [sh, -c, "{script}"]
    volumes: ["{folder}:/storm"]
"""


@dataclass
class Pushes:
    # The stack's revisions by number: when each was first seen, and its source.
    deploys: dict[int, tuple[float, str]] = field(default_factory=dict)
    # A deploy that changes nothing records no revision, so runs are tracked too. `runs` maps a run's id to the time it
    # was first seen and its commit. `completed` maps a commit to the time it was first seen as deployed.
    runs: dict[str, tuple[float, str]] = field(default_factory=dict)
    completed: dict[str, float] = field(default_factory=dict)


@contextmanager
def pushing(storm, repeated, control):
    """Push commits and images during the block. Afterwards, a final commit and a final image must be deployed."""
    from tests.storm.record import now

    host, numbers = storm.lab.plan.host_address, itertools.count(1)
    repository, registry = Repository(storm.folder / "served/pushed"), Registry(storm.folder / "registry", host=host)
    address = free_address(host)

    def push(version, works=True):
        def script(kind):
            return f"echo {version} >/storm/{kind}-{version}; exec sleep 100000" if works else f"false {version}"

        repository.commit(
            {"compose.yml": _COMPOSE.format(script=script("commit"), folder=unbound_source(storm.folder))}
        )
        layers = [busybox._layer(busybox.executable()), tar([("start", script("image").encode())])]
        registry.push(MadeImage(layers, compression="gzip"), "tagged:1")

    def push_next():
        number = next(numbers)
        push(number, works=number % 3 != 1)

    def poll():
        pushes = storm.record.pushes
        with suppress(grpc.RpcError):
            for followed in control().ListFollowedStacks(ListFollowedStacksRequest(), timeout=2).stacks:
                status, moment = followed.status, now()
                pushes.completed.setdefault(status.commit, moment)
                if status.run.commit:
                    pushes.runs.setdefault(status.run.id, (moment, status.run.commit))
            for one in control().GetStack(GetStackRequest(name="pushed", with_revisions=True), timeout=2).revisions:
                pushes.deploys.setdefault(one.number, (now(), unpack(one.content).source))

    with ExitStack() as stack:
        serve = ["git", "daemon", "--export-all", f"--base-path={storm.folder / 'served'}", "--reuseaddr"]
        server = stack.enter_context(subprocess.Popen([*serve, f"--listen={host}", f"--port={address.split(':')[1]}"]))
        stack.callback(server.terminate)
        registry.start()
        stack.callback(registry.stop)
        push("first")
        storm.flota("swarm", "update", "--insecure-registry", registry.address)
        storm.flota("stack", "follow", "--detach", "pushed", "--git", f"git://{address}/pushed", "--every", "2s")
        storm.flota(
            *("service", "create", "--detach", "--name", "tagged", "--init", "--follow-image-every", "2s"),
            *(
                "--mount",
                f"type=bind,source={unbound_source(storm.folder)},target=/storm",
                f"{registry.address}/tagged:1",
            ),
            *("sh", "/start"),
        )
        with repeated(poll, 1.0):
            with repeated(push_next, _PERIOD):
                yield
            push("last")
            for kind in ("commit", "image"):
                storm.wait((storm.folder / f"{kind}-last").exists, f"the last {kind} that was pushed runs")
        storm.flota("stack", "rm", "pushed")


def commits_doubled(record):
    """Check that no commit is deployed twice, even if it fails or the leader changes."""
    seen = set()
    for _, (moment, source) in sorted(record.pushes.deploys.items()):
        if source.startswith("commit") and source in seen:
            yield moment, f"{source} is deployed again"
        seen.add(source)
    for moment, commit in record.pushes.runs.values():
        if moment >= record.pushes.completed.get(commit, math.inf):
            yield moment, f"commit {commit[:12]} runs, and is deployed again"
