"""Who may publish a port or take a DNS name. ben operates the stack shop, and ann all stacks."""

import pytest

from flota.manager.access.owners import caller_of, current_rights
from flota.manager.access.traffic_rights import check_cluster_stays_reachable
from flota.manager.operations.networks import networks
from flota.manager.operations.services import services
from flota.rpc.errors import InvalidArgument
from flota.specs.networks.node_reach import TUNNEL_PORT
from flota.v1.specs_pb2 import NetworkSpec
from flota.v1.types_pb2 import NODE_TUNNELS_OFF, NODE_TUNNELS_REQUIRED
from flota.v1.users_pb2 import Owner
from tests.unit.manager.control.users import copy, denied, named, spec

HOST_MODE, UDP = "publish_mode: PUBLISH_MODE_HOST", "protocol: PROTOCOL_UDP"
MANAGER_PORT, VXLAN_PORT = 4000, 4789


def port(number, *options):
    return f"endpoint {{ ports {{ target_port: 80 published_port: {number} {' '.join(options)} }} }}"


def publish(swarm, user, text):
    tx = swarm.store.trial()
    caller = current_rights(tx, caller_of(Owner(user=user, serial="1")))
    check_cluster_stays_reachable(tx, caller, spec("web", text), None, [f"10.0.0.1:{MANAGER_PORT}", ""])


@pytest.mark.parametrize(("stack", "refusal"), [("shop", None), ("bank", "of the stack bank"), ("", "of no stack")])
async def test_an_operator_shares_a_host_port_only_with_their_own_services(swarm, stack, refusal):
    await swarm.create("", "first", port(8080, HOST_MODE), stack)
    with denied(refusal):
        await swarm.create("ben", "second", port(8080, HOST_MODE))


@pytest.mark.parametrize("text", [port(80), port(443), port(443, UDP)])
async def test_a_stacks_operator_cannot_publish_a_port_of_the_reverse_proxy(swarm, text):
    with denied("is for the reverse proxy"):
        await swarm.create("ben", "web", text)
    await swarm.create("ann", "web", text)


async def test_an_operator_keeps_an_admins_port_but_cannot_widen_it(swarm):
    await swarm.create("", "git", port(22, "host_address: '192.0.2.7'"), "shop")
    await swarm.update("ben", "git", port(8080))
    with denied("is for the nodes' SSH"):
        await swarm.do("ben", services.update_service, "git", spec("git", port(22)))


@pytest.mark.parametrize(("number", "protocol"), [(MANAGER_PORT, ""), (VXLAN_PORT, UDP)])
async def test_a_port_of_the_swarm_needs_an_admin_and_must_not_cover_every_address(swarm, number, protocol):
    with pytest.raises(InvalidArgument, match="it is needed for the"):
        publish(swarm, "", port(number, protocol))
    for limit in (HOST_MODE, "host_address: '192.0.2.7'", "interface: 'eth1'"):
        publish(swarm, "", port(number, protocol, limit))
        with denied("needs the role admin"):
            publish(swarm, "ann", port(number, protocol, limit))


@pytest.mark.parametrize(
    ("policy", "address", "refusal"),
    [
        (NODE_TUNNELS_REQUIRED, "203.0.113.1", "tunnels between nodes"),
        (NODE_TUNNELS_REQUIRED, "10.0.0.1", None),
        (NODE_TUNNELS_OFF, "203.0.113.1", None),
    ],
)
async def test_the_swarm_needs_the_port_of_tunnels_only_for_a_public_node(swarm, policy, address, refusal):
    cluster = copy(swarm.store.cluster)
    cluster.spec.node_tunnels = policy
    await swarm.cluster.put(cluster)
    node = copy(swarm.cluster.node("m1"))
    node.status.address = address
    await swarm.cluster.put(node)
    with denied(refusal):
        publish(swarm, "ann", port(TUNNEL_PORT, UDP))
    publish(swarm, "ann", port(8080, UDP))


@pytest.mark.parametrize(
    ("stack", "network", "refusal"),
    [("bank", "proxy", "which DNS knows as ledger"), ("bank", "inner", None), ("shop", "proxy", None)],
)
async def test_a_dns_name_is_reserved_only_on_its_network_and_against_other_stacks(swarm, stack, network, refusal):
    for name in ("proxy", "inner"):
        await swarm.do("", networks.create_network, NetworkSpec(annotations=named(name)))
    await swarm.create("", "ledger", "task { networks { target: 'proxy' } }", stack)
    web = spec("web")
    for name in ("proxy", "inner"):
        web.task.networks.add(target=name, aliases=["ledger"] if name == network else [])
    with denied(refusal):
        await swarm.do("ben", services.create_service, web)


async def test_no_service_takes_the_port_of_a_routed_dashboard(swarm):
    cluster = copy(swarm.store.cluster)
    cluster.spec.dashboard.port = 8443
    cluster.spec.dashboard.route = "admin.example.com"
    await swarm.cluster.put(cluster)
    with pytest.raises(InvalidArgument, match="it is needed for the dashboard"):
        publish(swarm, "", port(8443))


async def test_an_operator_keeps_an_alias_that_only_an_admin_could_add(swarm):
    await swarm.do("", networks.create_network, NetworkSpec(annotations=named("proxy")))
    await swarm.create("", "ledger", "task { networks { target: 'proxy' } }", "bank")
    await swarm.create("", "web", "task { networks { target: 'proxy' aliases: 'ledger' } }", "shop")
    await swarm.update("ben", "web", "replicated { replicas: 2 }")


async def test_an_operator_may_let_the_swarm_choose_a_port(swarm):
    await swarm.create("ben", "web", port(0))
