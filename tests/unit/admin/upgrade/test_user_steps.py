"""The steps that `flota upgrade --check` finds in a swarm."""

import pytest

from flota.admin.upgrade.user_steps import closing_ports, user_steps
from flota.v1.objects_pb2 import FirewallExemptions, Node, Service, Task

BIND = {"type": "TYPE_BIND", "source": "/srv/uploads", "target": "/uploads"}


@pytest.mark.parametrize(
    ("mount", "nodes", "rest", "is_named"),
    [
        (BIND, "aa", {}, True),
        (BIND, "ab", {}, False),
        (BIND, ["", ""], {}, False),
        (BIND | {"read_only": True}, "aa", {}, False),
        (BIND | {"source": "/srv/{{.Task.Slot}}"}, "aa", {}, False),
        (BIND | {"source": "/var/run/docker.sock"}, "aa", {}, False),
        (BIND, "aa", {"lost_after": {"duration": {"seconds": 15}}}, False),
    ],
)
def test_replicas_that_write_to_one_directory_of_a_node_are_named(mount, nodes, rest, is_named):
    spec = {"annotations": {"name": "web"}, "replicated": {"replicas": 2}, "task": {"container": {"mounts": [mount]}}}
    tasks = [
        Task(service_id="s", slot=slot, node_id=node, desired_state="TASK_STATE_RUNNING")
        for slot, node in enumerate(nodes, 1)
    ]
    steps = list(user_steps([Service(id="s", spec=spec | rest)], tasks, []))
    remedy = "create the path on the other nodes, and run: flota service update --lost-after 15s web"
    assert [step.partition("disposable, ")[2] for step in steps] == [remedy] * is_named


@pytest.mark.parametrize(("name", "is_named"), [("web.saved-20270101-120000-ab12", True), ("saved-games", False)])
def test_saved_volumes_are_named(name, is_named):
    steps = user_steps([], [], [Node(description={"volumes": [{"name": name}]})])
    assert [name in step for step in steps] == [True] * is_named


@pytest.mark.parametrize(
    ("field", "mode", "host", "exempt", "named"),
    [
        ("bypassed_ports", "INGRESS", "b", (), ["the reverse proxy", "service web"]),
        ("bypassed_ports", "HOST", "a", (443,), ["service web"]),
        ("bypassed_ports", "HOST", "b", (443,), []),
        ("bypassed_ports", "INGRESS", "a", (443, 8080), []),
        ("closed_ports", "INGRESS", "a", (), []),
    ],
)
def test_ports_that_the_firewall_will_close_are_named(field, mode, host, exempt, named):
    denied = {"first": 81, "last": 65535, "firewall": "ufw"}
    node = Node(id="a", description={"hostname": "w1", "proxy_ports": [80, 443], field: [denied]})
    port = {"published_port": 8080, "target_port": 80, "publish_mode": f"PUBLISH_MODE_{mode}"}
    service = Service(id="s", spec={"annotations": {"name": "web"}}, endpoint={"ports": [port]})
    task = Task(service_id="s", slot=1, node_id=host, desired_state="TASK_STATE_RUNNING")
    exemptions = FirewallExemptions(ports=[{"first": number, "last": number} for number in exempt])
    steps = list(closing_ports([service], [task], [node], exemptions))
    assert [step.partition(":")[0] for step in steps] == named
    assert not steps or steps[-1].endswith("on w1: ufw allow 8080/tcp")
