"""`flota node` prints Docker's output formats. The tests use the real control API."""

import copy
import json

from flota.base.own_version import release
from flota.v1.objects_pb2 import VolumeHome
from flota.v1.types_pb2 import NodeAvailability, NodeRole, NodeState
from tests.unit.cli.conftest import Flota
from tests.unit.cli.daemon import Daemon

MANAGER, WORKER = NodeRole.NODE_ROLE_MANAGER, NodeRole.NODE_ROLE_WORKER


def test_node_ls_marks_self_and_the_leader(swarm: Daemon, flota: Flota) -> None:
    m1 = swarm.cluster.own_id
    m2 = swarm.run(swarm.cluster.add_node("m2", MANAGER)).id
    w10 = swarm.run(swarm.cluster.add_node("w10", state=NodeState.NODE_STATE_DOWN)).id
    w9 = swarm.run(swarm.cluster.add_node("w9")).id
    version = release()
    assert flota("node", "ls").out == (
        "ID                            HOSTNAME   STATUS    AVAILABILITY   MANAGER STATUS   ENGINE VERSION\n"
        f"{m1} *   m1         Ready     Active         Leader           {version}\n"
        f"{m2}     m2         Ready     Active         Reachable        {version}\n"
        f"{w9}     w9         Ready     Active                          {version}\n"
        f"{w10}     w10        Down      Active                          {version}\n"
    )
    assert flota("node", "ls", "-q").lines == [m1, m2, w9, w10]
    assert flota("node", "ls", "--filter", "role=manager", "--format", "{{.Hostname}}").lines == ["m1", "m2"]
    assert json.loads(flota("node", "ls", "--filter", "name=m1", "--format", "json").out) == {
        "ID": m1, "Self": True, "Hostname": "m1", "Status": "Ready", "Availability": "Active",
        "ManagerStatus": "Leader", "EngineVersion": version, "TLSStatus": "Unknown", "Address": "10.0.0.1",
        "Labels": "", "FloatingAddresses": "", "Reboot": "",
    }  # fmt: skip


def test_promote_and_demote_print_their_result(swarm: Daemon, flota: Flota) -> None:
    swarm.run(swarm.cluster.add_node("w1"))
    assert flota("node", "promote", "w1").out == "Node w1 promoted to a manager in the swarm.\n"
    assert swarm.cluster.node("w1").spec.desired_role == MANAGER
    assert flota("node", "promote", "w1").out == "Node w1 is already a manager.\n"
    assert flota("node", "demote", "w1").out == "Manager w1 demoted in the swarm.\n"
    assert flota("node", "demote", "w1").out == "Node w1 is already a worker.\n"
    done = flota("node", "demote", "nope", "m1")
    assert (done.status, done.out) == (1, "")
    assert done.err == (
        "flota: no such node: nope. To list them: flota node ls\n"
        "flota: Error response from daemon: node m1: attempting to demote the last manager of the swarm. "
        "Make another manager first: flota node promote NODE\n"
    )


def test_a_drain_warns_that_a_bind_backed_volume_does_not_move(swarm: Daemon, flota: Flota) -> None:
    swarm.run(swarm.cluster.add_node("w1"))
    node = copy.deepcopy(swarm.cluster.node("w1"))
    for name in ("db", "unused"):
        node.description.volumes.add(name=name, options={"type": "none", "o": "bind", "device": f"/srv/{name}"})
    swarm.run(swarm.cluster.put(node))
    flota("service", "create", "-d", "--name", "db", "--mount", "src=db,dst=/data", "db:1")
    swarm.run(swarm.cluster.add_task("db", 1, "w1"))
    done = flota("node", "update", "--availability", "drain", "w1")
    assert (done.status, done.out) == (0, "w1\n")
    warning, note = done.err.splitlines()
    assert note == "Note: service db: it is down while its only task is replaced"
    assert "volume db does not move: unless it is on a network file system, the task waits for w1" in warning


def test_node_update_changes_only_the_given_fields(swarm: Daemon, flota: Flota) -> None:
    swarm.run(swarm.cluster.add_node("w1"))
    done = flota("node", "update", "--availability", "drain", "--label-add", "disk=ssd", "--label-add", "b", "w1")
    assert (done.status, done.out) == (0, "w1\n")
    spec = swarm.cluster.node("w1").spec
    assert spec.availability == NodeAvailability.NODE_AVAILABILITY_DRAIN
    assert dict(spec.annotations.labels) == {"disk": "ssd", "b": ""}
    assert flota("node", "update", "--label-rm", "b", "w1").status == 0
    spec = swarm.cluster.node("w1").spec
    assert (spec.availability, dict(spec.annotations.labels)) == (2, {"disk": "ssd"})
    assert flota("node", "ls", "--filter", "node.label=disk=ssd", "--format", "{{.Hostname}}").lines == ["w1"]
    done = flota("node", "update", "--label-rm", "b", "w1")
    assert (done.status, done.err) == (1, "flota: node w1 has no label 'b'\n")


def test_node_rm_names_a_command_that_shows_who_waits_for_a_volume(swarm: Daemon, flota: Flota) -> None:
    node = swarm.run(swarm.cluster.add_node("w1", state=NodeState.NODE_STATE_DOWN))
    swarm.run(swarm.cluster.add_node("w2", state=NodeState.NODE_STATE_DOWN))
    flota("service", "create", "-d", "--name", "db", "--mount", "src=rows,dst=/data", "db:1")
    swarm.run(swarm.cluster.put(VolumeHome(id="h1", name="rows", node_id=node.id, hostname="w1")))
    assert flota("node", "rm", "w2").err == ""
    _, *command = flota("node", "rm", "w1").err.split("`")[1].replace("SERVICE", "db").split()
    assert flota(*command).status == 0


def test_node_rm_requires_a_down_node_or_force(swarm: Daemon, flota: Flota) -> None:
    swarm.run(swarm.cluster.add_node("w1"))
    swarm.run(swarm.cluster.add_node("w2", state=NodeState.NODE_STATE_DOWN))
    done = flota("node", "rm", "w1", "w2")
    assert (done.status, done.out) == (1, "w2\n")
    assert done.err == (
        "flota: Error response from daemon: node w1 is ready, not down: drain it and run `flota swarm leave` on it "
        "first, or use force. "
        "That is: flota node update --availability drain w1, or as a last resort: flota node rm --force w1\n"
    )
    assert flota("node", "rm", "--force", "w1").out == "w1\n"
    assert [node.description.hostname for node in swarm.cluster.store.nodes] == ["m1"]


def test_node_ps_defaults_to_the_local_node(swarm: Daemon, flota: Flota) -> None:
    swarm.run(swarm.cluster.add_node("w1"))
    assert flota("service", "create", "-d", "--name", "web", "--replicas", "2", "busybox").status == 0
    swarm.run(swarm.cluster.add_task("web", 1, "m1"))
    swarm.run(swarm.cluster.add_task("web", 2, "w1"))
    form = ("--format", "{{.Name}}@{{.Node}}")
    assert flota("node", "ps", *form).lines == ["web.1@m1"]
    assert flota("node", "ps", *form, "w1", "self").lines == ["web.1@m1", "web.2@w1"]
    assert flota("node", "ps", *form, "--filter", "name=web.2", "self", "w1").lines == ["web.2@w1"]
    assert flota("node", "ps", "nope").err == "flota: no such node: nope. To list them: flota node ls\n"


def test_node_inspect_prints_dockers_json_and_pretty_output(swarm: Daemon, flota: Flota) -> None:
    (shape,) = json.loads(flota("node", "inspect", "self").out)
    assert shape["Description"]["Hostname"] == "m1"
    assert shape["ManagerStatus"] == {"Leader": True, "Reachability": "reachable", "Addr": "10.0.0.1:2377"}
    assert flota("node", "inspect", "--format", "{{.Status.State}} {{.Spec.Role}}", "m1").out == "ready manager\n"
    pretty = flota("node", "inspect", "--pretty", "m1").lines
    assert "Hostname:               m1" in pretty
    assert " Leader:                Yes" in pretty
    done = flota("node", "inspect", "m1", "nope")
    assert [each["ID"] for each in json.loads(done.out)] == [swarm.cluster.own_id]
    assert (done.status, done.err) == (1, "flota: no such node: nope. To list them: flota node ls\n")
    done = flota("node", "inspect", "--pretty", "--format", "json", "m1")
    assert (done.status, done.err) == (125, "flota: --pretty and --format cannot be combined: choose one\n")


def test_replace_waits_only_for_an_unknown_node_and_says_so(swarm: Daemon, flota: Flota, monkeypatch) -> None:
    monkeypatch.setattr("flota.cli.commands.node_replace._UNKNOWN_TIMEOUT", 0)
    for name in ("unknown", "down", "ready"):
        swarm.run(swarm.cluster.add_node(name, state=NodeState.Value(f"NODE_STATE_{name.upper()}")))
        done = flota("node", "replace", name, "m1")
        assert ("waiting up to" in done.err) == (name == "unknown")
        assert (done.status == 0) == (name == "down")
