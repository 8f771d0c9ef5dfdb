"""A value of `--env-secret` is reported where viewers can read it."""

from flota.checkout.exposed_values import exposed_values
from flota.stacks.model import Stack
from flota.v1.specs_pb2 import SecretSpec, ServiceSpec


def test_only_a_value_in_clear_text_is_reported_and_never_quoted():
    container = {"labels": {"db": "db://me:hunter22@db:80"}, "args": ["well-hidden"], "env": ["TOKEN=well-hidden"]}
    web = ServiceSpec(annotations={"name": "web"}, task={"container": container})
    stack = Stack("shop", [web], secrets=[SecretSpec(data=b"well-hidden")])
    [warning] = exposed_values(stack, {"PASSWORD": "hunter22", "TOKEN": "well-hidden", "PORT": "80"})
    assert "PASSWORD from --env-secret is in clear text in service web" in warning
    assert "hunter22" not in warning
