"""A node's model of routes, and of the secrets and configs that the reverse proxy uses."""

from typing import Any

from flota.reverse_proxy.model import Model, Target
from flota.specs.routing.reverse_proxy import CERTIFICATE, CHALLENGE, PAGE, PURPOSE, USERS
from flota.v1.dispatcher_pb2 import AssignmentChange, NetworkService
from flota.v1.objects_pb2 import Config, Secret
from flota.v1.routes_pb2 import HttpRoute

HASH = "$5$salt$0123456789012345678901234567890123456789012"
JOE, JIM = f"joe:{HASH}", f"jim:{HASH}"


def told(model: Model, **item: Any) -> Target:
    model.apply([AssignmentChange(**item)], complete=False)
    return model.state().targets[0]


def named(thing: Any, name: str, purpose: str, data: bytes) -> Any:
    thing.spec.annotations.name, thing.spec.data = name, data
    thing.spec.annotations.labels[PURPOSE] = purpose
    return thing


def test_users_come_from_a_secret_and_a_missing_secret_admits_nobody() -> None:
    model = Model()
    route = HttpRoute(host="a.example.com", users_secret="staff", error_page="oops")
    service = NetworkService(network_id="n", service_id="s", routes=[route])
    assert [user.partition(":")[0] for user in told(model, service=service).route.users] == ["nobody"]
    staff = named(Secret(id="1"), "staff", USERS, f"# staff\n{JOE}\n{JIM}\njack:plain\n".encode())
    assert list(told(model, secret=staff).route.users) == [JOE, JIM]
    page = told(model, config=named(Config(id="2"), "oops", PAGE, b"<h1>"))
    assert page.page == b"<h1>"
    model.apply([AssignmentChange(action=AssignmentChange.ACTION_REMOVE, secret=Secret(id="1"))], complete=False)
    assert [user.partition(":")[0] for user in model.state().targets[0].route.users] == ["nobody"]
    assert not route.users, "what was told stays as it was"


def test_certificates_are_ordered_by_the_age_of_their_secrets() -> None:
    model = Model()
    secrets = [Secret(id=id, meta={"created_index": index}) for id, index in (("a", 9), ("c", 7), ("b", 3))]
    model.apply([AssignmentChange(secret=named(secret, "", CERTIFICATE, b"")) for secret in secrets], complete=True)
    assert list(model.state().certificates) == ["b", "c", "a"]


def test_a_malformed_challenge_is_ignored() -> None:
    model, contents = (
        Model(),
        (b"/good/to-ken_1 to-ken_1.key", b"/two words;more", b"/lines a\nb", b"alone", b"\xff \xff"),
    )
    secrets = [named(Secret(id=str(number)), "", CHALLENGE, data) for number, data in enumerate(contents)]
    model.apply([AssignmentChange(secret=secret) for secret in secrets], complete=True)
    assert model.state().challenges == {"/good/to-ken_1": "to-ken_1.key"}


def test_a_starting_task_gets_only_the_routes_whose_ports_it_has_opened() -> None:
    model, ids = Model(), {"network_id": "n", "service_id": "s"}
    told(model, service=NetworkService(routes=[{"host": "a"}, {"host": "b", "port": 90}], **ids))
    told(model, peer={"task_id": "t", "addresses": ["10.0.0.2/24"], "ready": True, "closed_ports": [90], **ids})
    assert [list(target.tasks) for target in model.state().targets] == [["t"], []]
