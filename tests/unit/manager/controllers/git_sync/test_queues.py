"""Queueing of fetches and builds (on virtual time), and the choice of the build node."""

import asyncio
from contextlib import asynccontextmanager
from random import Random
from types import SimpleNamespace

import pytest

from flota.base.background import cancel
from flota.integrations.git import GitError
from flota.manager.controllers.git_sync.builders import Builders, choose, limits_on
from flota.manager.controllers.git_sync.repository import Repositories, queue_of
from flota.manager.controllers.git_sync.working_trees import WorkingTrees
from flota.manager.dispatcher.images.access import ImageAccess
from flota.manager.eligibility.nodes import NodeInfo
from flota.manager.store.memory_usage import MemoryUsage
from flota.rpc.auth.callers import Caller
from flota.specs.stacks.git_sync import Preparation, state_of
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.following_pb2 import FollowStatus, ReadCommitRequest, ReadCommitResponse
from flota.v1.objects_pb2 import Node
from flota.v1.releases_pb2 import SOURCE_FAULT_DISK_FULL
from flota.v1.types_pb2 import NodeAvailability, NodePressure, NodeRole, NodeState
from flota.v1.users_pb2 import UserRole
from flota.worker.runtime.machine import enforceable
from tests.simulation.scenes import on_virtual_time

GIB = 1 << 30


class Queues(Repositories):
    """Fake repositories. A stack's name selects their behaviour.

    `plain…` needs no build, `hangs…` never finishes its build, and `unfetched…` never finishes its fetch.
    """

    def __init__(self, folder):
        super().__init__(WorkingTrees(folder / "disk", bool), folder / "memory", self)
        self.shown, self.tasks, self.children = {}, {}, 0

    @asynccontextmanager
    async def serving(self, stack, base_images, socket, on_wait):
        yield "w1"

    @asynccontextmanager
    async def _child(self, tree, private):
        known = ReadCommitRequest()

        async def ask(request):
            known.MergeFrom(request)
            await asyncio.sleep(1e6 if known.name.startswith("hangs" if known.socket else "unfetched") else 1)
            return ReadCommitResponse(commit="c1", needs_build=not known.socket and not known.name.startswith("plain"))

        self.children += 1
        yield ask
        self.children -= 1

    async def push(self, user, *stacks, role=UserRole.USER_ROLE_OPERATOR):
        for stack in stacks:
            queue = queue_of(Caller(Kind.CALLER_USER, user=user, user_role=role), stack)
            request = ReadCommitRequest(name=stack)
            read = self.read(stack, request, "c1", queue, lambda stage, stack=stack: self.shown.update({stack: stage}))
            self.tasks[stack] = asyncio.create_task(read)
        await asyncio.sleep(20)

    def state(self, stack):
        return (
            "read" if self.tasks[stack].done() else state_of(FollowStatus(commit="c0", preparation=self.shown[stack]))
        )


BUILDING, WAITING = (
    ("pending", "commit c1 is being built on w1"),
    ("waiting", "commit c1 waits for its turn to be built"),
)


@pytest.mark.parametrize("kind", ["hangs", "unfetched"])
@on_virtual_time
async def test_an_operator_with_many_stuck_stacks_delays_no_other(tmp_path, kind):
    queues = Queues(tmp_path)
    await queues.push("ann", *(f"{kind}{number}" for number in range(12)))
    for pause in (0, 2000):
        await asyncio.sleep(pause)
        await queues.push("bob", "plain", "built")
        assert (queues.state("plain"), queues.state("built"), queues.state(f"{kind}11")[0]) == (
            "read",
            "read",
            "waiting",
        )
    await cancel(*queues.tasks.values())
    assert not [*tmp_path.glob("*/*")]


@on_virtual_time
async def test_hung_builds_yield_their_turn_after_five_minutes_and_waiting_commits_keep_no_process(tmp_path):
    queues = Queues(tmp_path)
    await queues.push("root", "hangs1", "hangs2", "hangs3", role=UserRole.USER_ROLE_ADMIN)
    await queues.push("bob", "plain", "built")
    assert [queues.state(stack) for stack in ("hangs3", "plain", "built")] == [BUILDING, "read", WAITING]
    assert queues.children == 3
    await asyncio.sleep(300)
    assert [queues.state(stack) for stack in ("hangs3", "built")] == [BUILDING, "read"]
    await cancel(*queues.tasks.values())


def test_errors_and_failures_stay_visible_while_a_commit_waits_to_build():
    waits = Preparation(commit="c1", stage=Preparation.STAGE_WAITING_TO_BUILD)
    assert state_of(FollowStatus(error="no branch", preparation=waits)) == ("error", f"no branch; {WAITING[1]}")
    failed = FollowStatus(failed_commit="c0", failure="bad", preparation=waits)
    assert state_of(failed) == ("waiting", f"{WAITING[1]}; commit c0 failed: bad")


def node(name, memory=8 * GIB, architecture="x86_64", drained=False, pressures=(), reserved_for=""):
    made = Node(id=name, role=NodeRole.NODE_ROLE_MANAGER if name[0] == "m" else NodeRole.NODE_ROLE_WORKER)
    made.status.state = NodeState.NODE_STATE_READY
    made.spec.availability = NodeAvailability.Value(f"NODE_AVAILABILITY_{'DRAIN' if drained else 'ACTIVE'}")
    made.description.platform.architecture = architecture
    made.spec.reserved_for = reserved_for
    made.description.pressures.extend(pressures)
    info = NodeInfo(made)
    info.memory = memory
    return info


@pytest.mark.parametrize(
    ("nodes", "chosen"),
    [
        ([node("m1", 64 * GIB), node("m2"), node("w1", 2 * GIB)], "w1"),
        ([node("m1"), node("m2")], "m2"),
        ([node("m1"), node("w1", reserved_for="db")], "m1"),
        ([node("m1"), node("w1", GIB // 2)], "m1"),
        ([node("m1", drained=True), node("w1", GIB // 2)], "w1"),
        ([node("m1", drained=True), node("w1", drained=True)], "m1"),
        ([node("m1"), node("w1", architecture="aarch64")], "m1"),
        ([node("m1", 1 << 20), node("w1", pressures=[NodePressure.NODE_PRESSURE_DISK])], None),
    ],
)
def test_a_build_goes_to_a_node_with_free_capacity_and_avoids_the_leader(nodes, chosen):
    found = choose(nodes, nodes[0], "shop", {})
    assert (found and found.id) == chosen


def test_a_build_for_another_architecture_goes_to_a_node_that_has_it_and_can_build():
    nodes = [node("m1"), node("w1", architecture="aarch64", reserved_for="db"), node("w2", architecture="aarch64")]
    assert choose(nodes, nodes[0], "shop", {}, "arm64").id == "w2"
    assert choose(nodes[:2], nodes[0], "shop", {}, "arm64") is None


def test_a_reserved_node_builds_only_if_it_is_the_leader_and_no_other_node_can():
    nodes = [node("m1"), node("m2"), node("w1")]
    for reserved, chosen in ((nodes[2], "m2"), (nodes[1], "m1"), (nodes[0], "m1")):
        reserved.node.spec.reserved_for = "db"
        assert choose(nodes, nodes[0], "shop", {}).id == chosen


def test_a_worker_may_fetch_the_base_images_of_its_builds_only_while_they_run():
    empty = SimpleNamespace(by=lambda index, key: [])
    access = ImageAccess(SimpleNamespace(nodes={"w1": node("w1").node}, tasks=empty, volume_homes=empty), Random(0))
    with access.holders.building_on("w1", ["sha256:a"]):
        with access.holders.building_on("w1", ["sha256:a", "sha256:b"]):
            assert access.may_have("w1", "sha256:b")
        assert (access.may_find("w1", "sha256:a"), access.may_have("w1", "sha256:a")) == (True, True)
        assert (access.may_find("w2", "sha256:a"), access.may_have("w1", "sha256:b")) == (False, False)
    assert (access.may_find("w1", "sha256:a"), access.may_have("w1", "sha256:a")) == (False, False)


def test_a_stack_keeps_its_build_node_unless_another_build_runs_there():
    nodes = [node("m1"), *(node(f"w{number}", 3 * GIB + number) for number in range(5))]
    usual = choose(nodes, nodes[0], "shop", {})
    assert choose(nodes[::-1], nodes[0], "shop", {}) is usual
    assert choose(nodes, nodes[0], "shop", {usual.id: 1}) not in (usual, nodes[0])
    assert (limits_on(usual).limits.memory_bytes, limits_on(usual).limits.nano_cpus) == (usual.memory, 10**9)


def test_a_node_without_the_memory_controller_builds_with_the_other_limits(tmp_path):
    (tmp_path / "cgroup.controllers").write_text("cpu pids\n")
    kept = enforceable(limits_on(node("w1")), tmp_path)
    assert (kept.limits.memory_bytes, kept.limits.nano_cpus, kept.pids_limit) == (0, 10**9, 4096)


@pytest.mark.parametrize("pressure", [NodePressure.NODE_PRESSURE_MEMORY, NodePressure.NODE_PRESSURE_DISK])
@on_virtual_time
async def test_a_build_without_a_suitable_node_waits_and_then_fails(pressure, tmp_path):
    leader = node("m1", pressures=[pressure]).node
    store = SimpleNamespace(memory_usage=MemoryUsage(), nodes=[leader], services=[], tasks=[], clusters=[], networks={})
    builders, waits = Builders(store, SimpleNamespace(listens=bool), lambda: None, "m1"), []
    with pytest.raises(GitError, match="no node has room") as caught:
        async with builders.serving("shop", [], tmp_path / "socket", lambda: waits.append(1)):
            pass
    assert waits
    assert (caught.value.fault == SOURCE_FAULT_DISK_FULL) == (pressure == NodePressure.NODE_PRESSURE_DISK)
