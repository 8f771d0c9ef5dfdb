"""Confidential fields are removed from objects before clients see them."""

import pytest

from flota.manager.access.redaction import shown
from flota.rpc.auth.callers import Caller, set_caller
from flota.specs.access.ownership import STACK
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.objects_pb2 import Cluster, Node, Secret, Service, ServiceHistory, Task
from tests.unit.manager.access.team import OPERATOR, VIEWER


@pytest.mark.parametrize("field", ["followed_image", "schedule_status"])
def test_a_service_shows_only_the_name_of_its_owner(field: str) -> None:
    service = Service(**{field: {"owner": {"user": "eve", "serial": "1f"}}})
    assert shown(service) == Service(**{field: {"owner": {"user": "eve"}}})
    assert getattr(service, field).owner.serial == "1f"


TASK_WITH_LOGIN = {"container": {"registry_auth": "confidential"}}


@pytest.mark.parametrize(
    "stored",
    [
        Task(id="1", spec=TASK_WITH_LOGIN),
        Service(id="1", spec={"task": TASK_WITH_LOGIN}),
        Service(id="1", previous_spec={"task": TASK_WITH_LOGIN}),
        Service(id="1", schedule_status={"active_spec": {"task": TASK_WITH_LOGIN}}),
        ServiceHistory(id="1", revisions=[{"spec": {"task": TASK_WITH_LOGIN}}]),
        Secret(id="1", spec={"data": b"confidential"}),
        Cluster(id="1", root_ca={"private_key": b"confidential", "rotation": {"private_key": b"confidential"}}),
        Cluster(id="1", root_ca={"join_tokens": {"manager": "confidential"}}, unlock_key=b"confidential"),
        Cluster(id="1", users={"ann": {"invitation": {"secret_hash": b"confidential"}}}),
        Cluster(id="1", sessions={"confidential": {"user": "ann"}}),
        Cluster(id="1", spec={"dashboard": {"sign_on": {"client_secret": "confidential"}}}),
    ],
)
def test_keys_and_credentials_stay_in_the_store(stored) -> None:
    assert shown(stored).id == "1"
    assert "confidential" not in str(shown(stored))
    assert "confidential" in str(stored)


def test_a_cluster_shows_a_root_rotation_only_while_it_has_one() -> None:
    assert not shown(Cluster(root_ca={"certificate": b"old"})).root_ca.HasField("rotation")
    assert shown(Cluster(root_ca={"rotation": {"certificate": b"new"}})).root_ca.rotation.certificate == b"new"


@pytest.mark.parametrize(
    "stored",
    [
        Node(id="1"),
        Task(id="1"),
        Cluster(root_ca={}, users={"ann": {}}),
        Secret(meta={}, spec={"annotations": {}, "template_driver": "golang"}),
    ],
)
async def test_an_object_without_confidential_fields_is_shown_unchanged(stored) -> None:
    set_caller(Caller(Kind.CALLER_USER, user="ann", user_role=VIEWER))
    assert shown(stored) == stored


@pytest.mark.parametrize(
    ("fields", "stack", "is_shown"),
    [({"one_off": {}}, "shop", True), ({"one_off": {}}, "blog", False), ({}, "shop", True), ({}, "blog", False)],
)
async def test_only_the_stacks_operators_see_a_tasks_command(fields, stack, is_shown) -> None:
    set_caller(Caller(Kind.CALLER_USER, user="ben", user_role=OPERATOR, stacks=frozenset({stack})))
    spec = {"container": {"args": ["login", "confidential"]}}
    task = Task(service_annotations={"labels": {STACK: "shop"}}, spec=spec, **fields)
    assert ("confidential" in str(shown(task))) == is_shown
