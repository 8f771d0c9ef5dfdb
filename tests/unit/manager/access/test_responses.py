"""Every response that a user can get is redacted. These tests fail for a new message or field that no rule covers."""

import json
from collections.abc import Iterator
from typing import Any

import pytest
from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message_factory import GetMessageClass

from flota.manager.access.redaction import shown_to_caller
from flota.manager.store.schema import KINDS
from flota.rpc.auth.callers import Caller, set_caller
from flota.rpc.auth.rights import NEEDED, NEEDED_HERE
from flota.rpc.contract import methods
from flota.stacks.hidden_output import hide_container_output
from flota.stacks.hidden_values import hide_values
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.containers_pb2 import ListContainersResponse
from flota.v1.local_pb2 import ListLocalTasksResponse
from flota.v1.users_pb2 import UserRole
from tests.unit.manager.access.team import OPERATOR, VIEWER

CANARY = "canary-4711"
# The fields that hold a stack's values.
VALUES = {"ContainerSpec.env", "Hook.env", "FollowSpec.variables", "ConfigSpec.data", "StoredRevision.content"}
VALUES |= {"StackSource.text", "ContainerSpec.command", "ContainerSpec.args", "HealthConfig.test", "Hook.command"}
VALUES |= {"ReleaseConfig.command", "BackupPlan.before", "BackupPlan.after", "BackupPlan.verify_command"}
# The fields that no user gets.
WITHHELD = """
ContainerSpec.registry_auth SecretSpec.data ReplacedVariables.accepted RootCa.private_key RootRotation.private_key
Secret.removed_values RemovedVersion.digest Cluster.unlock_key Invitation.secret_hash Invitation.authority
"""
# The other fields that could hold values by their type or name, and that a viewer or an operator may get. They hold
# names, certificates or digests, or their call checks the caller's stacks.
OTHERS = """
AttachResponse.stderr AttachResponse.stdout CaConfig.signing_certificate CaConfig.signing_key
Certificate.certificate_chain Certificate.csr Cluster.data_path_port Cluster.internal_root CopyResponse.data
ExecResponse.stderr ExecResponse.stdout ExportResponse.data FollowSpec.variables_secret FollowStatus.checks_variables
FollowStatus.content FollowStatus.env_file_values FollowStatus.unset_variables FollowStatus.variables_version
FollowedStack.replaced_variables FormerMachine.data_path_address ForwardPart.data GetCallerResponse.root
InspectImageResponse.configuration LogBlock.data LogMessage.data
NodeDescription.data_path_address PlainContainer.asked Process.values
RenewCertificateResponse.certificate RenewCertificateResponse.root RequiredSignature.public_key Rerun.data_services
RootCa.certificate RootCa.cross_signed RootCa.former_certificate RootRotation.certificate RootRotation.cross_signed
Service.as_given StackSource.variables TemplateLimits.exempt Texts.values
TlsInfo.issuer_public_key TlsInfo.issuer_subject TlsInfo.trust_root TunnelKey.public_key User.keys
Volume.unreadable_files
"""


def name_of(field: FieldDescriptor) -> str:
    return f"{field.containing_type.name}.{field.name}"


def routes_in(message: Descriptor, outer: tuple[FieldDescriptor, ...] = ()) -> Iterator[tuple[FieldDescriptor, ...]]:
    """Yield each chain of fields that leads from the message to one of its parts."""
    for field in message.fields:
        if field in outer or (message.name == "Object" and not KINDS[field.name].watchable):
            continue
        yield (*outer, field)
        if field.message_type is not None:
            yield from routes_in(field.message_type, (*outer, field))


def with_canary(message: Descriptor, route: tuple[FieldDescriptor, ...], text: str = f"NAME={CANARY}") -> Any:
    """Return a message that has the canary in the route's last field."""
    value: Any = CANARY.encode() if route[-1].type == FieldDescriptor.TYPE_BYTES else text
    for field in reversed(route):
        if field.message_type is not None and field.message_type.GetOptions().map_entry:
            value = {field.name: {"key": value["value"] if isinstance(value, dict) else value}}
        else:
            value = {field.name: [value] if field.is_repeated else value}
    return GetMessageClass(message)(**value)


def responses(roles: dict[str, Any], fields: set[str]) -> Iterator[tuple[str, Any]]:
    """Yield a response with a canary for each way in which these methods can return one of the fields."""
    for path in roles:
        response = methods()[path].response
        for route in routes_in(response):
            # The plan for the swarm's own state runs no commands.
            if name_of(route[-1]) in fields and "BackupTarget.swarm" not in map(name_of, route):
                yield f"{path} {'.'.join(field.name for field in route)}", with_canary(response, route)


async def leaks(fields: set[str], role: Any, *stacks: str) -> dict[str, bool]:
    set_caller(Caller(Kind.CALLER_USER, user="ann", user_role=role, stacks=frozenset(stacks)))
    return {where: CANARY in str(await shown_to_caller(made)) for where, made in responses(NEEDED, fields)}


@pytest.mark.parametrize("rights", [(VIEWER,), (OPERATOR, "shop")])
async def test_no_response_has_the_values_of_others(rights) -> None:
    assert [where for where, has_leaked in (await leaks(VALUES, *rights)).items() if has_leaked] == []


async def test_every_response_has_the_values_that_its_caller_may_change() -> None:
    found = await leaks(VALUES, OPERATOR)
    assert len(found) > 100
    assert all(found.values())


@pytest.mark.parametrize(("rights", "is_shown"), [((VIEWER,), True), ((OPERATOR, "shop"), False)])
async def test_only_users_of_the_whole_swarm_read_the_labels_of_others(rights, is_shown) -> None:
    assert set((await leaks({"ContainerSpec.labels"}, *rights)).values()) == {is_shown}


@pytest.mark.parametrize(("stacks", "is_shown"), [((), True), (("shop",), False)])
async def test_no_text_that_a_viewer_gets_has_the_output_of_other_stacks(stacks, is_shown) -> None:
    set_caller(Caller(Kind.CALLER_USER, user="ann", user_role=VIEWER, stacks=frozenset(stacks)))
    found = set()
    for response in {methods()[path].response for path, role in NEEDED.items() if role == VIEWER}:
        for route in routes_in(response):
            if route[-1].type == FieldDescriptor.TYPE_STRING and route[-1].name in ("error", "message", "text"):
                made = with_canary(response, route, f"hook 1 of pre_stop failed: exit code 1: {CANARY}")
                if name_of(route[-1]) not in VALUES:
                    found.add(CANARY in str(await shown_to_caller(made)))
    assert found == {is_shown}


async def test_no_response_has_a_key_or_the_data_of_a_secret() -> None:
    found = await leaks(set(WITHHELD.split()), UserRole.USER_ROLE_ADMIN)
    assert found
    assert [where for where, has_leaked in found.items() if has_leaked] == []


def test_the_rule_covers_what_dockers_api_reads_from_the_worker() -> None:
    found = dict(responses(NEEDED_HERE, VALUES))
    for response in found.values():
        hide_values(response, lambda stack: False)
    assert found
    assert [where for where, response in found.items() if CANARY in str(response)] == []


@pytest.mark.parametrize("may_read", [True, False])
def test_a_containers_health_checks_are_read_like_its_log(may_read) -> None:
    health = {"health": {"log": [{"output": CANARY}]}}
    tasks = ListLocalTasksResponse(tasks=[{"id": "1"}], containers={"1": health})
    for response in (tasks, ListContainersResponse(containers=[health])):
        hide_container_output(response, lambda stack: may_read)
        assert (CANARY in str(response)) == may_read


@pytest.mark.parametrize("may_change", [True, False])
def test_the_commands_in_a_containers_request_are_hidden(may_change) -> None:
    asked = {"Config": {"Cmd": [CANARY], "Healthcheck": {"Test": ["CMD-SHELL", CANARY]}, "StdinOnce": True}}
    response = ListContainersResponse(containers=[{"asked": json.dumps(asked).encode()}])
    hide_values(response, lambda stack: may_change)
    assert json.loads(response.containers[0].asked) == (asked if may_change else {"Config": {"StdinOnce": True}})


def test_each_field_that_could_hold_values_is_classified() -> None:
    paths = [path for path, role in (NEEDED | NEEDED_HERE).items() if role <= OPERATOR]
    fields = {route[-1] for path in paths for route in routes_in(methods()[path].response)}
    words = {"env", "environment", "variables", "values", "content", "data"}
    suspects = {name_of(one) for one in fields if one.type == one.TYPE_BYTES or words.intersection(one.name.split("_"))}
    assert suspects - VALUES - set(WITHHELD.split()) == set(OTHERS.split())


def test_no_user_may_call_a_method_of_workers_whose_responses_are_not_redacted() -> None:
    assert [path for path in NEEDED if Kind.CALLER_WORKER in methods()[path].callers] == []
