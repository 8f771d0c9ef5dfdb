"""Whether a task on n1 may run on n2."""

import pytest

from flota.manager.eligibility.eligibility import eligible_nodes, next_task, why_excluded
from flota.v1.objects_pb2 import Network, Service
from flota.v1.types_pb2 import PortConfig, TaskState
from tests.present_release import new_cluster
from tests.unit.manager.scheduler.objects import DOWN, HOST_PORT, node, service, store_of, task


def store_with(moving, *others):
    services = {
        other.service_id: Service(
            id=other.service_id, spec={"annotations": other.service_annotations, "task": other.spec}
        )
        for other in (*others, moving)
    }
    return store_of(*map(node, ("n1", "n2", "n3")), *services.values(), moving, *others)


def reason(moving, *others):
    store = store_with(moving, *others)
    return why_excluded(moving, store.nodes.get("n2"), store)


def test_an_anti_affinity_excludes_a_node_whichever_service_states_it():
    avoiding = task("t", "n1", constraints=["service.batch==other-node"])
    assert "avoids" in reason(avoiding, task("b", "n2", of="batch"))
    assert "avoids" in reason(task("t", "n1"), task("b", "n2", of="batch", constraints=["service.web==other-node"]))
    assert not reason(avoiding, task("b", "n3", of="batch"))
    assert not reason(avoiding, task("b", "n2", of="batch", desired_state=TaskState.TASK_STATE_COMPLETE))


@pytest.mark.parametrize(
    ("on", "slot", "is_excluded"), [("n1", 1, False), ("n1", 0, True), ("n2", 1, False), ("n3", 1, True)]
)
def test_a_followed_service_counts_unless_it_has_to_move_too(on, slot, is_excluded):
    follower = task("t", "n1", constraints=["service.cache==same-node"])
    assert bool(reason(follower, task("c", on, of="cache", slot=slot))) == is_excluded


def test_the_host_port_of_another_service_excludes_a_node():
    tasks = task("t", "n1"), task("o", "n2", of="other")
    for holder in tasks:
        holder.endpoint.ports.add(published_port=80, publish_mode=PortConfig.PUBLISH_MODE_HOST)
    assert "80" in reason(*tasks)


def test_the_size_of_a_node_counts_and_its_load_does_not():
    assert "CPUs" in reason(task("t", "n1", cpus=1000))
    assert not reason(task("t", "n1", cpus=1, spec__placement__max_replicas=1), task("o", "n2", of="other", cpus=1000))


def test_a_service_may_run_beside_its_own_tasks_but_not_beside_those_that_it_avoids():
    own = task("t", "n1", slot=2, constraints=["service.batch==other-node"], spec__placement__max_replicas=1)
    store = store_with(own, task("b", "n2", of="batch"))
    eligible = eligible_nodes(store.services.get(own.service_id).spec, store.nodes, store)
    assert {found.id for found in eligible} == {"n1", "n3"}


def test_the_nodes_of_a_service_are_known_before_it_is_stored():
    store = store_of(node("n1"), node("n2"))
    assert [found.id for found in eligible_nodes(service("web", "node.id==n2").spec, store.nodes, store)] == ["n2"]


def test_only_the_oldest_node_may_lack_the_required_tunnels():
    nodes = [node(f"n{number}", status__address=f"203.0.113.{number}") for number in (1, 2)]
    store = store_of(new_cluster("c", spec={"node_tunnels": "NODE_TUNNELS_REQUIRED"}), Network(id="back"), *nodes)
    moving = task("t", spec__networks=[{"target": "back"}])
    assert [found.id for found in store.nodes if why_excluded(moving, found, store)] == ["n2"]


@pytest.mark.parametrize(("mode", "slot"), [({}, 2), ({"spec__global": {}}, 0)])
def test_the_next_task_has_its_services_policy_and_ports(mode, slot):
    web = service("web", spec__allow_from=["api"], spec__endpoint__ports=[{"target_port": 80}], **mode)
    planned = next_task(web, 2)
    assert (planned.slot, planned.allow_from, planned.endpoint.spec) == (slot, ["api"], web.spec.endpoint)


def test_a_plan_ignores_a_nodes_state_and_on_request_its_size():
    down = node("n2", **DOWN)
    assert not why_excluded(task("t", "n1", cpus=1000), down, store_of(down), any_size=True)


def test_another_replica_counts_towards_the_maximum_per_node():
    assert reason(task("t", "n1", spec__placement__max_replicas=1), task("o", "n2", slot=2))


def test_a_followed_service_without_tasks_excludes_no_node():
    store = store_of(node("n2"), service("cache"))
    assert not why_excluded(task("t", "n1", constraints=["service.cache==same-node"]), store.nodes.get("n2"), store)


def test_a_service_may_run_where_its_own_task_has_its_host_port():
    web = service("web", spec__endpoint__ports=HOST_PORT["endpoint__ports"])
    store = store_of(node("n1"), web, task("t", "n1", **HOST_PORT))
    assert [found.id for found in eligible_nodes(web.spec, store.nodes, store)] == ["n1"]
