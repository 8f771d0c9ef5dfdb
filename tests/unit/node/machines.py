"""A daemon with real files, keys and certificates, and a fake swarm around it.

The child processes only record their calls; tests/cluster/daemon runs them.
"""

from unittest.mock import AsyncMock

from flota.manager.ca.certificates import Signer, create_request
from flota.manager.ca.join import IssuedIdentity
from flota.node.node import Node
from flota.node.options import DaemonOptions
from flota.node.supervisor import Child
from flota.rpc.auth.callers import current_caller
from flota.v1 import ca_pb2, control_pb2, local_pb2, raft_pb2
from flota.v1.ca_pb2_grpc import NodeCaServicer
from flota.v1.control_pb2_grpc import ControlServicer
from flota.v1.dispatcher_pb2 import SessionMessage
from flota.v1.local_pb2_grpc import AgentServicer
from flota.v1.objects_pb2 import ManagerStatus
from flota.v1.raft_pb2_grpc import RaftMembershipServicer, RaftTransportServicer
from flota.v1.specs_pb2 import ClusterSpec
from flota.v1.types_pb2 import NODE_ROLE_MANAGER, NODE_ROLE_WORKER
from tests.addresses import free_address
from tests.unit.manager.roots import new_root

ROOT = new_root()
GRACE_PERIOD = 600


def issued(role, node_id="n1"):
    request, key = create_request()
    chain = Signer.of(ROOT).sign(request, node_id, role, "c1")
    return IssuedIdentity(node_id, "c1", role, chain, key, ROOT.certificate)


def daemon(paths, channel):
    """Return a node whose children answer on `channel`. Its worker gets a session as soon as it has an identity."""
    node = Node(DaemonOptions(), paths)
    for name in ("worker", "manager"):
        child = AsyncMock(Child)
        child.configure_mock(name=name, running=True, wanted=True, channel=channel)
        child.channel_within.return_value = channel
        setattr(node, name, child)

    async def connect(config):
        await node.set_session(SessionMessage(node={"id": config().node_id}))

    node.worker.reconfigure.side_effect = connect
    return node


async def restarted(node):
    await node.stop()
    successor = daemon(node.paths, node.worker.channel)
    await successor.start()
    return successor


def has_log(node):
    return (node.paths.raft / "entries").exists()


class Swarm(AgentServicer, ControlServicer, NodeCaServicer, RaftMembershipServicer, RaftTransportServicer):
    """Answers for the children of node n1, and for the manager `node_id` at `address`.

    `changes` lists what n1 has caused. With `error`, all changes fail.
    """

    def __init__(self):
        self.address = free_address()
        self.node_id = "n2"
        self.manager_ids = ["n1", "n2"]
        self.spec = ClusterSpec()
        self.changes = []
        self.error = None
        self.time_to_stop = None
        self.poll_error = None

    def _change(self, what):
        if self.error:
            raise self.error
        self.changes.append(what)

    async def Status(self, request, context):
        return local_pb2.AgentStatusResponse(session=True)

    async def ListTasks(self, request, context):
        return local_pb2.ListLocalTasksResponse(
            tasks=[{"spec": {"container": {"stop_grace_period": {"seconds": GRACE_PERIOD}}}}]
        )

    async def RemoveAllTasks(self, request, context):
        self.time_to_stop = context.time_remaining()
        self._change("tasks removed")
        return local_pb2.RemoveAllTasksResponse()

    async def GetJoinTokens(self, request, context):
        return control_pb2.GetJoinTokensResponse()

    async def GetUnlockKey(self, request, context):
        return control_pb2.GetUnlockKeyResponse()

    async def GetCluster(self, request, context):
        return control_pb2.GetClusterResponse(cluster={"spec": self.spec})

    async def UpdateCluster(self, request, context):
        self.spec = request.spec
        return control_pb2.UpdateClusterResponse()

    async def ListNodes(self, request, context):
        status = ManagerStatus(raft_id=1, address=self.address, reachability=ManagerStatus.REACHABILITY_REACHABLE)
        return control_pb2.ListNodesResponse(nodes=[{"id": id, "manager_status": status} for id in self.manager_ids])

    async def UpdateNode(self, request, context):
        assert request.spec.desired_role == NODE_ROLE_WORKER
        self._change("demotion asked")
        return control_pb2.UpdateNodeResponse()

    async def GetNode(self, request, context):
        """A demotion takes effect at the second poll. The first one fails with `poll_error`, if that is set."""
        role = NODE_ROLE_MANAGER
        if "n1" not in self.manager_ids:
            self._change("demoted")
            role = NODE_ROLE_WORKER
        elif "demotion asked" in self.changes:
            self.manager_ids.remove("n1")
            if self.poll_error:
                raise self.poll_error
        return control_pb2.GetNodeResponse(node={"role": role, "spec": {"desired_role": role}})

    async def IssueNodeCertificate(self, request, context):
        role = current_caller().role
        chain = Signer.of(ROOT).sign(request.csr, "n1", role, "c1")
        return ca_pb2.IssueNodeCertificateResponse(node_id="n1", role=role, certificate={"certificate_chain": chain})

    async def WithdrawNode(self, request, context):
        self._change("node removed")
        return ca_pb2.WithdrawNodeResponse()

    async def Leave(self, request, context):
        self._change("left Raft")
        return raft_pb2.RaftLeaveResponse()

    async def Check(self, request, context):
        return raft_pb2.RaftCheckResponse(node_id=self.node_id, address=self.address)
