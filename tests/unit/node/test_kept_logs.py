"""Only a demotion by managers that were restored to a time before the node's promotion keeps its Raft log."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from flota.base import conditions
from flota.manager.ca.certificates import Signer, create_request
from flota.manager.ca.join import IssuedIdentity
from flota.manager.raft.storage import Storage
from flota.node.cluster_sync import ClusterSync
from flota.node.node import Node
from flota.node.options import DaemonOptions
from flota.node.paths import NodePaths
from flota.node.supervisor import Child
from flota.rpc.errors import Unavailable
from flota.v1.dispatcher_pb2 import SessionMessage
from flota.v1.objects_pb2 import Certificate
from flota.v1.process_pb2 import NodeRecord
from flota.v1.raft_pb2 import Member
from flota.v1.types_pb2 import NODE_ROLE_MANAGER, NODE_ROLE_WORKER
from tests.unit.manager.roots import new_root


class Machine:
    """A node with real files and certificates, and the managers' record of it."""

    def __init__(self, directory):
        self.root, self.certificate, self.role = new_root(), Certificate(), NODE_ROLE_WORKER
        self.loses_answers = False
        self.raft_id, self.removed = 0, ()
        self.node = Node(DaemonOptions(), NodePaths(directory / "state", directory / "run"))
        self.sync = ClusterSync(self.node)

    async def issue(self, *_):
        request, key = create_request()
        chain = Signer.of(self.root).sign(request, "n1", self.role, "c1", former=self.certificate.certificate_chain)
        self.certificate = Certificate(state=Certificate.STATE_ISSUED, role=self.role, certificate_chain=chain)
        if self.loses_answers:
            raise Unavailable("the connection was lost")
        return IssuedIdentity("n1", "c1", self.role, chain, key, self.root.certificate, removed_members=self.removed)

    async def announce(self, role):
        self.role = role
        self.node.session = SessionMessage(node={"id": "n1", "role": role, "certificate": self.certificate})
        await self.sync._renew_if_due()

    async def promote(self):
        await self.announce(NODE_ROLE_MANAGER)
        self.raft_id += 1
        storage, _ = Storage.open(self.node.paths.raft)
        storage.save_member(Member(raft_id=self.raft_id))
        storage.close()
        (self.node.paths.raft / "entries").touch()

    async def demote(self):
        self.removed += (self.raft_id,)
        await self.announce(NODE_ROLE_WORKER)

    async def promote_and_restore_managers(self):
        snapshot = self.certificate
        await self.promote()
        self.certificate = snapshot
        await self.announce(NODE_ROLE_WORKER)

    async def restart(self):
        await self.node.stop()
        self.node = Node(DaemonOptions(), self.node.paths)
        self.sync = ClusterSync(self.node)
        await self.node.start()

    def logs(self):
        return sorted(file.parent.name for file in self.node.paths.state.rglob("entries"))


@pytest.fixture
async def machine(tmp_path, monkeypatch):
    machine = Machine(tmp_path)
    monkeypatch.setattr("flota.node.cluster_sync.renew_certificate", machine.issue)
    monkeypatch.setattr("flota.node.cluster_sync._OUTDATED_LEADER_WAIT", 0)
    monkeypatch.setattr("flota.node.kept_logs._POLL_INTERVAL", 0.01)
    monkeypatch.setattr("flota.node.clone.original_manager", AsyncMock(return_value=""))
    monkeypatch.setattr(Child, "ensure_running", AsyncMock())
    monkeypatch.setattr(Node, "_follow_interfaces", AsyncMock())
    for name in ("state", "run"):
        (tmp_path / name).mkdir()
    await machine.node.take_identity(await machine.issue())
    machine.node.record = NodeRecord()
    await machine.node.save_record()
    yield machine
    await machine.node.stop()
    conditions.retain(conditions.Code.CERTIFICATE_NOT_RENEWED)


def reported():
    return [found.subject for found in conditions.listed() if found.code == conditions.Code.LOG_SET_ASIDE]


async def test_the_log_is_kept_and_reported_until_the_node_leaves(machine):
    for step in (machine.promote_and_restore_managers, machine.restart):
        await step()
        assert not machine.node.is_manager
        assert machine.logs() == ["raft.set-aside-1"]
        assert reported() == [str(machine.node.paths.state / "raft.set-aside-1")]
    await machine.node.forget_files()
    assert not machine.logs()
    await asyncio.gather(*machine.node._unfinished)
    assert not reported()


async def test_an_ordinary_demotion_erases_all_logs(machine):
    await machine.promote_and_restore_managers()
    await machine.promote_and_restore_managers()
    await machine.promote()
    assert machine.logs() == ["raft", "raft.set-aside-1", "raft.set-aside-2"]
    await machine.demote()
    assert not machine.logs()


@pytest.mark.parametrize("is_manager_again", [False, True])
async def test_an_interrupted_demotion_keeps_the_log_unless_it_was_called_off(machine, is_manager_again):
    snapshot = machine.certificate
    await machine.promote()
    machine.certificate, machine.loses_answers = snapshot, True
    await machine.announce(NODE_ROLE_WORKER)
    machine.loses_answers = False
    await machine.restart()
    assert machine.node.is_manager
    if is_manager_again:
        await machine.announce(NODE_ROLE_MANAGER)
        await machine.demote()
    await machine.announce(NODE_ROLE_WORKER)
    assert machine.logs() == ([] if is_manager_again else ["raft.set-aside-1"])


@pytest.mark.parametrize("has_session", [False, True], ids=["renewal before the first session", "rotation"])
async def test_the_log_is_kept_whatever_causes_the_renewal(machine, has_session):
    await machine.promote()
    await machine.demote()
    await machine.promote()
    if has_session:
        machine.certificate.state = Certificate.STATE_ROTATE
        await machine.announce(NODE_ROLE_WORKER)
    else:
        machine.role, machine.node.session, machine.node.key_exposed = NODE_ROLE_WORKER, None, True
        await machine.sync._renew_if_due()
    assert machine.logs() == ["raft.set-aside-1"]
