"""The assignments streams of workers, against a real server with mutual TLS."""

import time

import pytest

from flota.manager.dispatcher.networks import connection_draining
from flota.rpc.errors import FailedPrecondition, Unavailable
from flota.v1.dispatcher_pb2 import AssignmentsMessage, UpdateTaskStatusRequest
from flota.v1.objects_pb2 import Config, NodeDescription, Secret
from flota.v1.types_pb2 import PortConfig, TaskState, TaskStatus, TunnelKey
from tests.unit.manager.dispatcher.swarm import (
    READY,
    RUNNING,
    Agent,
    DispatcherSwarm,
    network,
    service,
    set_desired,
    task,
)

SHUTDOWN = TaskState.TASK_STATE_SHUTDOWN


def secret(id: str) -> Secret:
    made = Secret(id=id)
    made.spec.annotations.name = id
    made.spec.data = b"hidden"
    return made


def config(id: str) -> Config:
    made = Config(id=id)
    made.spec.annotations.name = id
    return made


async def test_a_snapshot_restore_ends_the_stream_and_a_new_stream_is_complete(swarm: DispatcherSwarm) -> None:
    await swarm.create(task("t1", "w1"))
    agent = await (await swarm.node("w1")).join()
    snapshot = list(swarm.store.snapshot()())
    await swarm.create(task("t2", "w1"))
    await agent.until(lambda: agent.held.ids("task") == {"t1", "t2"})
    swarm.store.restore(snapshot, swarm.store.index)
    assert isinstance(await agent.ending(agent.assignments_stream), Unavailable)
    await agent.listen()
    assert agent.held.ids("task") == {"t1"}
    await swarm.create(task("t3", "w1"))
    await agent.until(lambda: agent.held.ids("task") == {"t1", "t3"})
    assert swarm.state("w1") == READY


async def test_the_complete_set_is_followed_by_incremental_changes(swarm: DispatcherSwarm) -> None:
    await swarm.create(network("n1"), service("web", "n1"), task("t1", "w1", "n1"), task("t2", "w2", "n1"))
    agent = await (await swarm.node("w1")).join()
    await (await swarm.node("w2")).connect()
    first = agent.messages[0]
    assert (first.type, first.applies_to, first.results_in) == (AssignmentsMessage.TYPE_COMPLETE, 0, 1)
    assert agent.held.ids("task") == {"t1"}
    assert agent.held.ids("network") == {"n1"}
    assert agent.held.ids("service") == {"web"}
    await swarm.create(task("t3", "w1", "n1"))
    await agent.until(lambda: "t3" in agent.held.ids("task"))
    await swarm.change("t3", set_desired(SHUTDOWN))
    await agent.until(lambda: agent.held["task", "t3"].desired_state == SHUTDOWN)
    await swarm.remove("t3")
    await agent.until(lambda: agent.held.ids("task") == {"t1"})
    assert all(message.type == AssignmentsMessage.TYPE_INCREMENTAL for message in agent.messages[1:])


async def test_a_second_stream_replaces_the_first_and_starts_with_the_complete_set(swarm: DispatcherSwarm) -> None:
    await swarm.create(task("t1", "w1"))
    agent = await (await swarm.node("w1")).join()
    await swarm.create(task("t2", "w1"))
    await agent.until(lambda: len(agent.held) == 2)
    stream = agent.assignments_stream
    await agent.listen()
    assert agent.messages[-1].type == AssignmentsMessage.TYPE_COMPLETE
    assert agent.held.ids("task") == {"t1", "t2"}
    assert isinstance(await agent.ending(stream), FailedPrecondition)


async def stopping(swarm: DispatcherSwarm) -> list[Agent]:
    """Start stopping task t1 on w1, to which three nodes route. w3 has not confirmed its withdrawal yet."""
    agents = [await (await swarm.node(f"w{n}")).join() for n in (1, 2, 3)]
    await swarm.create(network("n1"), service("web", "n1"), *(task(f"t{n}", f"w{n}", "n1") for n in (1, 2, 3)))
    for agent in agents:
        await agent.until(lambda agent=agent: agent.held.ids("peer") == {"t1", "t2", "t3"})
    await agents[0].report({"t1": RUNNING})
    for agent in agents:
        await agent.until(lambda agent=agent: agent.held["peer", "n1", "t1"].ready)
    agents[2].confirms = False
    await swarm.change("t1", set_desired(SHUTDOWN))
    for agent in agents:
        await agent.until(lambda agent=agent: not agent.held["peer", "n1", "t1"].ready)
    return agents


async def test_a_task_is_stopped_only_after_all_nodes_stopped_routing_to_it(
    swarm: DispatcherSwarm, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection_draining, "LIMIT", 10_000)
    own, other, slow = await stopping(swarm)
    # Other changes reach the task's node meanwhile, but the shutdown does not.
    await swarm.create(task("t4", "w1", "n1"))
    await own.until(lambda: "t4" in own.held.ids("task"))
    assert own.held["task", "t1"].desired_state == RUNNING
    await slow.confirm(slow.messages[-1].results_in)
    await own.until(lambda: own.held["task", "t1"].desired_state == SHUTDOWN)
    assert not any(message.confirm for message in other.messages[:2])


async def test_a_task_is_stopped_only_after_dns_answers_with_its_address_have_expired(
    swarm: DispatcherSwarm, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection_draining, "LIMIT", 10_000)
    monkeypatch.setattr(connection_draining, "DNS_CACHE_TIMEOUT", 0.5)
    own, _, slow = await stopping(swarm)
    confirmed_at = time.monotonic()
    await slow.confirm(slow.messages[-1].results_in, cached=["t1"])
    await own.until(lambda: own.held["task", "t1"].desired_state == SHUTDOWN)
    assert time.monotonic() - confirmed_at > 0.45


async def test_a_new_leader_continues_to_drain_a_task(swarm: DispatcherSwarm, monkeypatch: pytest.MonkeyPatch) -> None:
    for limit in ("LIMIT", "RETURN"):
        monkeypatch.setattr(connection_draining, limit, 10_000)
    _, second, third = await stopping(swarm)
    await second.report({"t2": RUNNING})
    await third.report({"t3": RUNNING})
    await swarm.lose()
    await swarm.lead()
    own = await swarm.agent("w1").join()
    assert own.held["task", "t1"].desired_state == RUNNING
    for name in ("w2", "w3"):
        await swarm.agent(name).join()
    await own.until(lambda: own.held["task", "t1"].desired_state == SHUTDOWN)


@pytest.mark.parametrize("crashes", [False, True])
async def test_connections_are_held_only_during_a_planned_replacement(swarm: DispatcherSwarm, crashes: bool) -> None:
    agent = await (await swarm.node("w1")).join()
    await swarm.create(network("n1"), service("web", "n1"), task("old", "w1", "n1"))
    await agent.report({"old": TaskState.TASK_STATE_FAILED if crashes else RUNNING})
    new = task("new", "w1", "n1")
    new.replaces = "old"
    if crashes:
        new.not_before.seconds = 1
    await swarm.create(new)
    await agent.until(lambda: "new" in agent.held.ids("task"))
    assert not agent.held["service", "n1", "web"].holds_connections
    await swarm.change("old", set_desired(SHUTDOWN))
    await agent.until(lambda: agent.held["task", "old"].desired_state == SHUTDOWN)
    assert agent.held["service", "n1", "web"].holds_connections != crashes
    await agent.report({"new": RUNNING})
    await agent.until(lambda: agent.held["peer", "n1", "new"].ready)
    assert not agent.held["service", "n1", "web"].holds_connections


async def test_a_disconnected_or_unresponsive_node_does_not_block_a_tasks_shutdown(
    swarm: DispatcherSwarm, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection_draining, "LIMIT", 10_000)
    monkeypatch.setattr(connection_draining, "RETURN", 0.01)
    own, _, unreachable = await stopping(swarm)
    assert own.held["task", "t1"].desired_state == RUNNING
    await unreachable.drop()
    await own.until(lambda: own.held["task", "t1"].desired_state == SHUTDOWN)
    monkeypatch.setattr(connection_draining, "LIMIT", 0.01)
    own.confirms = False
    await swarm.create(task("t5", "w1", "n1"))
    await own.report({"t5": RUNNING})
    await swarm.change("t5", set_desired(SHUTDOWN))
    await own.until(lambda: ("task", "t5") in own.held and own.held["task", "t5"].desired_state == SHUTDOWN)


async def test_a_tasks_shutdown_waits_for_a_restarted_worker_to_confirm_its_complete_set(
    swarm: DispatcherSwarm, monkeypatch: pytest.MonkeyPatch
) -> None:
    for limit in ("LIMIT", "RETURN"):
        monkeypatch.setattr(connection_draining, limit, 10_000)
    own, _, slow = await stopping(swarm)
    await slow.drop()
    await swarm.create(task("t4", "w1", "n1"))
    await own.until(lambda: "t4" in own.held.ids("task"))
    assert own.held["task", "t1"].desired_state == RUNNING
    again = await swarm.agent("w3").join()
    await own.until(lambda: own.held["task", "t1"].desired_state == SHUTDOWN)
    assert again.messages[0].confirm


async def test_a_new_task_waits_until_the_nodes_that_enforce_a_policy_know_it(
    swarm: DispatcherSwarm, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection_draining, "START_LIMIT", 10_000)
    own, receiver = [await (await swarm.node(name)).join() for name in ("w1", "w2")]
    db = service("db", "n1")
    db.spec.allow_from.append("web")
    await swarm.create(network("n1"), network("n2"), db, task("db1", "w2", "n1", service_id="db"))
    await receiver.until(lambda: "db1" in receiver.held.ids("task"))
    receiver.confirms = False
    await swarm.create(task("client", "w1", "n1"))
    await receiver.until(lambda: "client" in receiver.held.ids("peer"))
    # Another change to the task does not release it early. Tasks on other networks do not wait.
    await swarm.change("client", lambda one: setattr(one, "measured", True))
    await swarm.create(task("other", "w1", "n2"))
    await own.until(lambda: "other" in own.held.ids("task"))
    assert "client" not in own.held.ids("task")
    await receiver.confirm(receiver.messages[-1].results_in)
    await own.until(lambda: "client" in own.held.ids("task"))


async def test_a_node_gets_no_port_with_allow_until_it_can_enforce_it(swarm: DispatcherSwarm) -> None:
    def published() -> list[int]:
        return [port.published_port for port in agent.held["service", "mesh", "db"].ports]

    mesh, db = network("mesh"), service("db", "n1")
    mesh.spec.ingress = True
    mesh.ipam.add(subnet="10.0.0.0/24")
    db.endpoint.ports.extend([PortConfig(published_port=80), PortConfig(published_port=81, allow=["10.0.5.0/24"])])
    agent = await (await swarm.node("w1")).join()
    await swarm.create(mesh, db)
    await agent.until(lambda: "db" in agent.held.ids("service"))
    assert published() == [80]
    await swarm.change("w1", lambda node: setattr(node.description, "enforces_policy", True), "nodes")
    await agent.until(lambda: published() == [80, 81])


async def test_a_task_of_a_removed_service_stops_without_draining(swarm: DispatcherSwarm) -> None:
    agent = await (await swarm.node("w1")).join()
    agent.confirms = False
    await swarm.create(network("n1"), task("t1", "w1", "n1"))
    await agent.report({"t1": RUNNING})
    await swarm.change("t1", set_desired(SHUTDOWN))
    await agent.until(lambda: ("task", "t1") in agent.held and agent.held["task", "t1"].desired_state == SHUTDOWN)
    assert not any(message.confirm for message in agent.messages)


async def test_peers_of_encrypted_networks_come_with_their_nodes_keys(swarm: DispatcherSwarm) -> None:
    secret = network("n2")
    secret.spec.driver.options["encrypted"] = ""
    await swarm.create(network("n1"), secret)
    here, there = [await (await swarm.node(f"w{n}")).join() for n in (1, 2)]
    old, new = (TunnelKey(public_key=letter * 32, generation=n, port=51820) for n, letter in ((1, b"o"), (2, b"n")))
    described = NodeDescription(data_path_address="10.1.0.2", tunnel_keys=[old])
    await there.heartbeat(described)
    await swarm.create(*(task(f"t{node}{net}", f"w{node}", f"n{net}") for node in (1, 2) for net in (1, 2)))
    await here.until(lambda: here.held.ids("peer") == {"t11", "t12", "t21", "t22"})
    await here.until(lambda: list(here.held["peer", "n2", "t22"].tunnel_keys) == [old])
    assert not here.held["peer", "n1", "t21"].tunnel_keys
    # The node adds a key. Every node on the encrypted network receives it.
    described.tunnel_keys.append(new)
    await there.heartbeat(described)
    await here.until(lambda: len(here.held["peer", "n2", "t22"].tunnel_keys) == 2)
    assert here.held["peer", "n2", "t22"].vtep == "10.1.0.2"
    assert not here.held["peer", "n1", "t21"].tunnel_keys


async def test_an_unhealthy_task_is_not_a_ready_peer(swarm: DispatcherSwarm) -> None:
    await swarm.create(network("n1"), service("web", "n1"), task("t1", "w1", "n1"))
    agent = await (await swarm.node("w1")).join()
    await agent.report({"t1": RUNNING})
    await agent.until(lambda: agent.held["peer", "n1", "t1"].ready)
    sick = TaskStatus(state=RUNNING, message="running", error="unhealthy")
    sick.container.unhealthy = True
    await agent.send([UpdateTaskStatusRequest.Update(task_id="t1", status=sick)])
    await agent.until(lambda: not agent.held["peer", "n1", "t1"].ready)


async def test_a_workers_status_reports_are_not_sent_back_to_it(swarm: DispatcherSwarm) -> None:
    await swarm.create(task("t1", "w1"))
    agent = await (await swarm.node("w1")).join()
    await agent.report({"t1": TaskState.TASK_STATE_PREPARING})
    await agent.report({"t1": RUNNING})
    await swarm.create(task("t2", "w1"))
    await agent.until(lambda: "t2" in agent.held.ids("task"))
    assert [len(message.changes) for message in agent.messages] == [1, 1]


async def test_secrets_and_configs_are_sent_only_to_nodes_that_need_them(swarm: DispatcherSwarm) -> None:
    await swarm.create(secret("s1"), secret("s2"), config("k1"))
    needy, other = await (await swarm.node("w1")).join(), await (await swarm.node("w2")).join()
    await swarm.create(
        task("t1", "w1", secrets=["s1"], configs=["k1"]), task("t2", "w1", secrets=["s1"]), task("t3", "w2")
    )
    await needy.until(lambda: needy.held.ids("task") == {"t1", "t2"})
    assert needy.held.ids("secret") == {"s1"}
    assert needy.held["secret", "s1"].spec.data == b"hidden"
    assert needy.held.ids("config") == {"k1"}
    await swarm.change("s1", lambda secret: secret.spec.annotations.labels.update(a="b"), "secrets")
    await needy.until(lambda: needy.held["secret", "s1"].spec.annotations.labels == {"a": "b"})
    # A secret or config stays assigned until the last task that uses it has ended.
    await needy.report({"t1": TaskState.TASK_STATE_FAILED})
    await needy.until(lambda: not needy.held.ids("config"))
    assert needy.held.ids("secret") == {"s1"}
    await needy.report({"t2": TaskState.TASK_STATE_FAILED})
    await needy.until(lambda: not needy.held.ids("secret"))
    assert needy.held.ids("task") == {"t1", "t2"}
    await other.until(lambda: other.held.ids("task") == {"t3"})
    assert not any(other.held.ids(kind) for kind in ("secret", "config"))
    assert all(change.WhichOneof("item") == "task" for message in other.messages for change in message.changes)


async def test_peers_follow_the_tasks_of_a_network(swarm: DispatcherSwarm) -> None:
    here, there, stranger = [await (await swarm.node(f"w{n}")).join() for n in (1, 2, 3)]
    await swarm.create(network("n1"), service("web", "n1"), task("t1", "w1", "n1"), task("t9", "w3"))
    await here.until(lambda: "t1" in here.held.ids("peer"))
    await swarm.create(task("t2", "w2", "n1"))
    await here.until(lambda: here.held.ids("peer") == {"t1", "t2"})
    await there.until(lambda: there.held.ids("task") == {"t2"})
    assert there.held.ids("peer") == {"t1", "t2"}
    peer = here.held["peer", "n1", "t2"]
    assert (peer.vtep, peer.node_id, peer.ready) == ("10.1.0.2", "w2", False)
    assert (peer.task_name, peer.service_name, peer.slot) == ("web.1.t2", "web", 1)
    assert here.held["service", "n1", "web"].virtual_ip == "10.0.1.250/24"
    await there.report({"t2": RUNNING})
    await here.until(lambda: here.held["peer", "n1", "t2"].ready)
    # A stopping task leaves DNS but stays reachable. The peer is removed when the task has stopped.
    await swarm.change("t2", set_desired(SHUTDOWN))
    await here.until(lambda: not here.held["peer", "n1", "t2"].ready)
    await there.report({"t2": SHUTDOWN})
    await here.until(lambda: here.held.ids("peer") == {"t1"})
    await there.until(lambda: not (there.held.ids("peer") | there.held.ids("network") | there.held.ids("service")))
    await stranger.until(lambda: stranger.held.ids("task") == {"t9"})
    assert not stranger.held.ids("peer")


async def test_a_changed_address_of_a_node_reaches_the_others(swarm: DispatcherSwarm) -> None:
    here, there = await (await swarm.node("w1")).join(), await swarm.node("w2")
    await swarm.create(network("n1"), task("t1", "w1", "n1"), task("t2", "w2", "n1"))
    await here.until(lambda: len(here.held.ids("peer")) == 2)
    await there.connect(NodeDescription(data_path_address="10.9.9.9"))
    await here.until(lambda: here.held["peer", "n1", "t2"].vtep == "10.9.9.9")
    await swarm.remove("w2", "nodes")
    await here.until(lambda: here.held.ids("peer") == {"t1"})


async def test_many_changes_are_split_into_messages_of_at_most_100(swarm: DispatcherSwarm) -> None:
    agent = await (await swarm.node("w1")).join()
    await swarm.create(*(task(f"t{n}", "w1") for n in range(250)))
    await agent.until(lambda: len(agent.held) == 250)
    sizes = [len(message.changes) for message in agent.messages]
    assert sum(sizes) == 250
    assert max(sizes) == 100
    assert len(sizes) == 4


async def test_assignments_need_the_current_session(swarm: DispatcherSwarm) -> None:
    agent = await swarm.node("w1")
    await agent.connect()
    agent.sessions[-1].session_id = "other"
    with pytest.raises(FailedPrecondition, match="session 'other' of node w1 is over"):
        await agent.listen()
