"""Enabling node tunnels in a swarm that was created without them."""

from contextlib import nullcontext

import pytest

from flota.base.own_version import release
from flota.rpc.errors import FailedPrecondition, FlotaError
from flota.v1.control_pb2 import UpdateClusterRequest
from flota.v1.objects_pb2 import Node
from flota.v1.types_pb2 import NodeTunnels
from tests.unit.manager.control.users import copy


@pytest.mark.parametrize(("address", "is_refused"), [("203.0.113.9", True), ("10.9.0.9", False)])
async def test_a_public_node_without_tunnel_support_prevents_requiring_tunnels(cluster, address, is_refused):
    without = copy(cluster.store.cluster)
    without.spec.ClearField("node_tunnels")
    keyless = Node(id="keyless".ljust(25, "0"))
    keyless.description.hostname, keyless.description.data_path_address = "w9", address
    keyless.description.engine.version = release()
    await cluster.put(without)
    await cluster.put(keyless)
    request = UpdateClusterRequest(version=cluster.store.cluster.meta.version, spec=without.spec)
    request.spec.node_tunnels = NodeTunnels.NODE_TUNNELS_REQUIRED
    if is_refused:
        with pytest.raises(FailedPrecondition, match=r"lack WireGuard: .*w9"):
            await cluster.control.UpdateCluster(request, None)
    else:
        await cluster.control.UpdateCluster(request, None)
    assert bool(cluster.store.cluster.spec.node_tunnels) != is_refused


@pytest.mark.parametrize(("keyless", "refusal"), [(0, ""), (1, ""), (2, "lack WireGuard: w0, w1")])
async def test_tunnels_between_all_nodes_need_wireguard(cluster, keyless, refusal):
    stored = cluster.store.cluster
    own = copy(cluster.store.nodes.get(cluster.own_id))
    own.description.engine.ClearField("version")
    await cluster.put(own)
    for number in range(keyless):
        description = {"hostname": f"w{number}", "data_path_address": "10.9.0.9", "engine": {"version": release()}}
        await cluster.put(Node(id=str(number) * 25, description=description))
    request = UpdateClusterRequest(version=cluster.store.cluster.meta.version, spec=stored.spec)
    request.spec.node_tunnels = NodeTunnels.NODE_TUNNELS_ALWAYS
    with pytest.raises(FlotaError, match=refusal) if refusal else nullcontext():
        await cluster.control.UpdateCluster(request, None)
    assert (cluster.store.cluster.spec.node_tunnels == NodeTunnels.NODE_TUNNELS_ALWAYS) != bool(refusal)
