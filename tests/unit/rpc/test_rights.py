"""What people may ask from other machines: every call has its place, and no operator gets a hold on a node."""

import pytest
from google.protobuf import text_format

from flota.rpc.auth.callers import Caller
from flota.rpc.auth.rights import NEEDED, NEEDED_HERE, check_call, check_request
from flota.rpc.contract import methods
from flota.rpc.errors import PermissionDenied
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.control_pb2 import CreateNetworkRequest, CreateServiceRequest, UpdateServiceRequest
from flota.v1.users_pb2 import UserRole
from flota.v1.volumes_pb2 import CreateNodeVolumeRequest

VIEWER, OPERATOR, ADMIN = UserRole.USER_ROLE_VIEWER, UserRole.USER_ROLE_OPERATOR, UserRole.USER_ROLE_ADMIN


def user(role: "UserRole.ValueType") -> Caller:
    return Caller(Kind.CALLER_USER, user="ann", serial="1", user_role=role)


def test_every_call_that_people_make_here_is_in_the_table() -> None:
    """Or it is of one machine only: a new call needs a decision."""
    leaders = {path for path, method in methods().items() if Kind.CALLER_LOCAL in method.callers and method.to_leader}
    assert set(NEEDED) == leaders


def test_every_call_to_the_machine_itself_has_its_role_or_is_closed_to_people() -> None:
    closed = {
        *("Local/Init", "Local/Join", "Local/Leave", "Local/Unlock", "Local/Restore"),
        *("Agent/WatchSession", "Agent/RemoveAllTasks", "Agent/HandOver", "Agent/GetSignatures"),
    }
    there = {
        path for path in methods() if path.split("/")[1] in ("flota.v1.Local", "flota.v1.Agent", "flota.v1.Containers")
    }
    assert set(NEEDED_HERE) | {f"/flota.v1.{name}" for name in closed} == there


def test_a_role_has_what_smaller_ones_have() -> None:
    for path, needed in NEEDED.items():
        for role in (UserRole.USER_ROLE_UNSPECIFIED, VIEWER, OPERATOR, ADMIN):
            if role >= needed:
                check_call(methods()[path], user(role))
            else:
                with pytest.raises(PermissionDenied, match=f"^user ann is .*{path.rpartition('/')[2]} needs the role"):
                    check_call(methods()[path], user(role))
    for path in ("/flota.v1.Control/CreateBackup", "/flota.v1.Dispatcher/Session", "/flota.v1.RaftTransport/Send"):
        if path in methods():
            with pytest.raises(PermissionDenied, match="is for this cluster's own machines"):
                check_call(methods()[path], user(ADMIN))


@pytest.mark.parametrize(
    ("request_type", "text", "held"),
    [
        (CreateServiceRequest, 'spec { task { container { image: "web" } } }', ""),
        (
            CreateServiceRequest,
            'spec { task { container { mounts { type: TYPE_BIND source: "/" } } } }',
            "a bind mount",
        ),
        (UpdateServiceRequest, 'spec { task { container { capability_add: "SYS_ADMIN" } } }', "a capability"),
        (UpdateServiceRequest, 'spec { task { networks { target: "host" } } }', "the host's network"),
        (CreateServiceRequest, 'spec { task { container { devices { source: "/dev/sda" } } } }', "a device"),
        (CreateServiceRequest, "spec { task { container { privileged: true } } }", "a privileged container"),
        (CreateServiceRequest, 'spec { task { container { pid: "host" } } }', "the node's processes"),
        (CreateServiceRequest, 'spec { task { container { ipc: "host" } } }', "the node's shared memory"),
        (CreateServiceRequest, 'spec { task { container { uts: "host" } } }', "the node's hostname"),
        (CreateServiceRequest, "spec { task { container { seccomp_unconfined: true } } }", "another seccomp profile"),
        (
            CreateServiceRequest,
            'spec { task { container { mounts { type: TYPE_VOLUME volume_driver { options { key: "o" } } } } } }',
            "a volume with driver options",
        ),
        (CreateNodeVolumeRequest, 'request { driver { options { key: "device" } } }', "a volume with driver options"),
        (CreateNetworkRequest, 'spec { driver { name: "macvlan" } }', "a network with the driver macvlan"),
    ],
)
def test_only_an_admin_gives_a_container_a_hold_on_its_node(request_type: type, text: str, held: str) -> None:
    request = text_format.Parse(text, request_type())
    check_request(user(ADMIN), request)
    check_request(Caller(Kind.CALLER_LOCAL), request)
    if not held:
        check_request(user(OPERATOR), request)
        return
    with pytest.raises(PermissionDenied, match=f"^user ann is operator: {held} needs the role admin$"):
        check_request(user(OPERATOR), request)
