"""The node of an import or export, and who may ask for one (docs/reference/volume-import.md)."""

from types import SimpleNamespace

import pytest

from flota.manager.clocks.clock import SystemClock
from flota.manager.volumes.commands import data_nodes
from flota.manager.volumes.commands.data_calls import DataCalls
from flota.rpc.auth.callers import Caller, set_caller
from flota.rpc.auth.rights import check_call
from flota.rpc.contract import methods
from flota.rpc.errors import FailedPrecondition, PermissionDenied
from flota.specs.access.ownership import SHARED, STACK
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.users_pb2 import UserRole
from flota.v1.volume_data_pb2 import ExportRequest, ImportRequest, ImportStart
from tests.unit.manager.volumes.objects import (
    DRAINED,
    NO_DB,
    NO_HOME,
    NO_NODE_A,
    cases,
    home,
    move,
    node,
    service,
    store_with,
    volume,
)

NEW = (NO_HOME, node("a"))
SHOP = {STACK: "shop"}


def user(role, *stacks):
    return Caller(Kind.CALLER_USER, user="ben", serial="1", user_role=role, stacks=frozenset(stacks))


@cases(
    an_archive_goes_to_the_home=("a", {"preferred_node_id": "b"}),
    a_directory_is_read_on_no_other_node=("is on a, not on b", {"preferred_node_id": "b", "directory": "/srv"}),
    a_directory_needs_a_node=("say with --node", {"directory": "/srv"}, *NEW),
    a_new_volume_prefers_the_clients_node=("b", {"preferred_node_id": "b"}, *NEW),
    and_obeys_its_service=("c", {"preferred_node_id": "b"}, *NEW, service(where="node.hostname==c")),
    and_joins_its_services_other_volume=("c", {}, *NEW, service("db", "data", "wal"), node("c", "wal")),
    and_avoids_a_drained_node=("b", {}, NO_HOME, NO_DB, node("a", **DRAINED)),
    files_elsewhere_would_win=("is on a, not on b", {"node_id": "b"}, NO_HOME, NO_DB),
    an_empty_volume_elsewhere_would_not=("b", {"node_id": "b"}, NO_HOME, node("a", volume(is_empty=True))),
    a_global_service_has_data_on_each_node=("b", {"node_id": "b"}, NO_HOME, service(replicas=None)),
    a_lost_volume_is_given_up_first=("create --accept --node b", {"node_id": "b"}, NO_NODE_A),
    a_moving_volume=("is being moved", {}, home(move=move())),
)
def test_the_node_of_an_import(expected, given):
    start, store = ImportStart(name="data", **given[0]), store_with(*given[1:])
    if store.nodes.get(expected) is not None:
        assert data_nodes.for_import(start, store).id == expected
        return
    with pytest.raises(FailedPrecondition, match=expected):
        data_nodes.for_import(start, store)


async def relay(store, caller, start):
    """Import as `caller`, and return the start that reaches the node."""
    received = []

    async def call(node_id, method, requests):
        received.extend([request async for request in requests])
        yield b""

    async def requests():
        yield ImportRequest(start=start)

    set_caller(caller)
    calls = DataCalls(store, SimpleNamespace(call=call), SystemClock())
    await anext(calls.ImportVolume(requests(), None))
    return ImportRequest.FromString(received[0]).start


@cases(
    own=(None, node("a", volume(labels=SHOP)), NO_DB),
    of_another_stack=("of the stack bank", node("a", volume(labels={STACK: "bank"})), NO_DB),
    of_no_stack=("of no stack", NO_DB),
    shared=("of the stack bank", node("a", volume(labels={STACK: "bank", SHARED: "*"})), NO_DB),
    a_path_of_the_node=("of its node", node("a", volume(labels=SHOP, options={"device": "/etc"})), NO_DB),
    of_a_privileged_service=("service db has", node("a", volume(labels=SHOP)), service("db", "data", "/etc")),
)
async def test_an_operator_reaches_only_the_files_of_their_own_volumes(expected, given):
    store, operator = store_with(*given), user(UserRole.USER_ROLE_OPERATOR, "shop")
    if expected is None:
        await relay(store, operator, ImportStart(name="data"))
        return
    with pytest.raises(PermissionDenied, match=expected):
        await relay(store, operator, ImportStart(name="data"))
    with pytest.raises(PermissionDenied, match=expected):
        await anext(DataCalls(store, None, SystemClock()).ExportVolume(ExportRequest(name="data"), None))
    await relay(store, user(UserRole.USER_ROLE_ADMIN), ImportStart(name="data"))


async def test_an_operators_new_volume_belongs_to_their_stack_and_the_leader_names_the_spare():
    start = ImportStart(name="new", spare_name="bank_ledger")
    sent = await relay(store_with(), user(UserRole.USER_ROLE_OPERATOR, "shop"), start)
    assert (dict(sent.labels), sent.spare_name) == (SHOP, "")


async def test_only_an_admin_names_a_directory():
    start = ImportStart(name="new", directory="/srv", node_id="b")
    with pytest.raises(PermissionDenied, match="a node's directory needs the role admin"):
        await relay(store_with(), user(UserRole.USER_ROLE_OPERATOR), start)
    assert (await relay(store_with(), user(UserRole.USER_ROLE_ADMIN), start)).directory == "/srv"


@pytest.mark.parametrize("name", ["ImportVolume", "ExportVolume"])
def test_a_viewer_may_do_neither(name):
    with pytest.raises(PermissionDenied, match="needs the role operator"):
        check_call(methods()[f"/flota.v1.NodeVolumes/{name}"], user(UserRole.USER_ROLE_VIEWER))
