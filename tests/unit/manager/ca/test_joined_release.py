"""A node joins only through a manager whose release it can run beside."""

from contextlib import nullcontext

import pytest

from flota.manager.access.trust import ClusterTrust
from flota.manager.ca.certificates import Signer, create_request
from flota.manager.ca.join import request_certificate
from flota.manager.ca.service import NodeCa
from flota.manager.store import LocalProposer, Store
from flota.rpc.auth.identity import Identity
from flota.rpc.errors import FailedPrecondition
from flota.rpc.servers import node_server
from flota.v1 import ca_pb2_grpc, control_pb2_grpc
from flota.v1.objects_pb2 import Cluster
from flota.v1.types_pb2 import NodeRole
from tests.addresses import free_address
from tests.unit.manager.roots import new_root


@pytest.mark.parametrize("is_too_old", [True, False])
async def test_a_join_through_a_manager_that_is_too_old_is_refused_and_creates_no_node(tmp_path, is_too_old):
    root, store, address = new_root(), Store(), free_address()
    LocalProposer(store)
    await store.update(lambda tx: tx.create(Cluster(id="c1", root_ca=root)))
    request, key = create_request()
    chain = Signer.of(root).sign(request, "m1", NodeRole.NODE_ROLE_MANAGER, "c1")
    Identity.store(tmp_path / "m1", chain, key, root.certificate)
    server = node_server(Identity(tmp_path / "m1"), ClusterTrust(store, root.certificate), address)
    ca_pb2_grpc.add_NodeCaServicer_to_server(NodeCa(store), server)
    if not is_too_old:
        control_pb2_grpc.add_ControlServicer_to_server(control_pb2_grpc.ControlServicer(), server)
    await server.start()
    refused = pytest.raises(FailedPrecondition, match=r"nothing was changed.*flota upgrade --to 0\.12\.0")
    try:
        with refused if is_too_old else nullcontext():
            await request_certificate(root.join_tokens.worker, [address])
    finally:
        await server.stop(0)
    assert len(list(store.nodes)) == (0 if is_too_old else 1)
