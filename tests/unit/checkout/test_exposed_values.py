"""A value of `--env-secret` is reported where viewers can read it."""

import pytest

from flota.checkout.exposed_values import exposed_credentials, exposed_values
from flota.stacks.model import Stack, StackState
from flota.stacks.records import pack
from flota.stacks.unapplied import LastRevisions, judge
from flota.v1.objects_pb2 import Service
from flota.v1.specs_pb2 import SecretSpec, ServiceSpec
from flota.v1.stack_pb2 import StackRevision, StoredRevision


def test_only_a_value_in_clear_text_is_reported_and_never_quoted():
    container = {"labels": {"db": "db://me:hunter22@db:80"}, "args": ["well-hidden"], "env": ["TOKEN=well-hidden"]}
    web = ServiceSpec(annotations={"name": "web"}, task={"container": container})
    stack = Stack("shop", [web], secrets=[SecretSpec(data=b"well-hidden")])
    [warning] = exposed_values(stack, {"PASSWORD": "hunter22", "TOKEN": "well-hidden", "PORT": "80"})
    assert "PASSWORD from --env-secret is in clear text in service web" in warning
    assert "hunter22" not in warning


@pytest.mark.parametrize(
    ("label", "text", "is_refused"),
    [
        ("traefik.http.middlewares.a.headers.customRequestHeaders.Authorization", "Bearer hunter22", True),
        ("traefik.http.middlewares.a.basicauth.users", "me:hunter22", True),
        ("traefik.http.middlewares.a.headers.customrequestheaders.X-Forwarded-Proto", "https", False),
        ("traefik.http.routers.a.rule", "Host(`shop.example`)", False),
    ],
)
def test_only_a_new_label_with_a_confidential_credential_is_refused(label, text, is_refused):
    web = ServiceSpec(annotations={"name": "web", "labels": {label: text}})
    stack = Stack("shop", [web])
    stack.unapplied.update(exposed_credentials(stack, {"TOKEN": "hunter22", "DOMAIN": "shop.example"}))
    refusal = judge(stack, StackState(), LastRevisions([])).refusal
    assert ("value of TOKEN" in refusal, "hunter22" in refusal, bool(refusal)) == (is_refused, False, is_refused)
    assert not judge(stack, StackState(services={"web": Service(spec=web)}), LastRevisions([])).refusal


@pytest.mark.parametrize(("running", "is_refused"), [("me:hunter22", False), ("me:public", True)])
def test_a_credential_that_a_deploy_by_hand_has_put_into_the_label_is_not_new(running, is_refused):
    def web(users):
        labels = {"traefik.http.middlewares.a.basicauth.users": users}
        return ServiceSpec(annotations={"name": "web", "labels": labels})

    stack = Stack("shop", [web("me:hunter22")])
    stack.unapplied.update(exposed_credentials(stack, {"HASH": "hunter22"}))
    by_hand = LastRevisions([StoredRevision(content=pack(StackRevision(lists_unapplied=True)))])
    refusal = judge(stack, StackState(services={"web": Service(spec=web(running))}), by_hand).refusal
    assert bool(refusal) == is_refused
