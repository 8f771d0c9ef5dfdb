"""A user for one stack changes that one, and uses nothing of another."""

from typing import Any

import pytest

from flota.manager.access.stack_limits import LABEL, Permit
from flota.rpc.auth.callers import Caller
from flota.rpc.errors import InvalidArgument, PermissionDenied
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.control_pb2 import (
    CreateSecretRequest,
    CreateServiceRequest,
    ListServicesRequest,
    RebalanceServicesRequest,
    RemoveSecretRequest,
    RemoveServiceRequest,
    UpdateServiceRequest,
)
from flota.v1.objects_pb2 import Network, Secret, Service
from flota.v1.users_pb2 import CreateUserRequest, UserRole
from tests.unit.control.cluster import Cluster

BEN = Caller(Kind.CALLER_USER, user="ben", user_role=UserRole.USER_ROLE_OPERATOR, stacks=frozenset({"shop"}))


def named(thing: Any, name: str, stack: str = "") -> Any:
    thing.spec.annotations.name = name
    if stack:
        thing.spec.annotations.labels[LABEL] = stack
    return thing


def service(stack: str, secret: str = "", network: str = "") -> CreateServiceRequest:
    request = named(CreateServiceRequest(), "new", stack)
    if secret:
        request.spec.task.container.secrets.add(secret_id=secret)
    if network:
        request.spec.task.networks.add(target=network)
    return request


async def test_what_is_touched_belongs_to_the_stack() -> None:
    cluster = Cluster()
    await cluster.begin()
    for stack in ("shop", "bank"):
        await cluster.put(named(Service(id=f"service-{stack}"), f"{stack}_web", stack))
        await cluster.put(named(Secret(id=f"secret-{stack}"), f"{stack}_key", stack))
        await cluster.put(named(Network(id=f"network-{stack}"), f"{stack}_net", stack))
    await cluster.put(named(Network(id="shared"), "shared"))
    permit = Permit(cluster.store)
    for allowed in (
        service("shop", "secret-shop", "network-shop"),
        service("shop", "", "shared"),
        RemoveServiceRequest(service_id="shop_web"),
        RemoveServiceRequest(service_id="nobody"),
        ListServicesRequest(),
    ):
        permit(BEN, allowed)
    for request, why in (
        (service("bank"), "the service new is of the stack bank"),
        (service(""), "the service new is of no stack"),
        (service("shop", "secret-bank"), "the secret bank_key is of the stack bank"),
        (service("shop", "", "bank_net"), "the network bank_net is of the stack bank"),
        (RemoveServiceRequest(service_id="bank_web"), "the service bank_web is of the stack bank"),
        (RemoveSecretRequest(secret_id="secret-bank"), "the secret bank_key is of the stack bank"),
        (named(UpdateServiceRequest(service_id="service-bank"), "x", "shop"), "the service bank_web is of the stack"),
        (named(CreateSecretRequest(), "key"), "the secret key is of no stack"),
        (RebalanceServicesRequest(), ""),
    ):
        with pytest.raises(PermissionDenied, match=f"^user ben may change only the stack shop.*{why}"):
            permit(BEN, request)


async def test_stacks_are_for_operators() -> None:
    from flota.manager.access.users import Users

    cluster = Cluster()
    await cluster.begin()
    request = CreateUserRequest(name="ann", role=UserRole.USER_ROLE_ADMIN, stacks=["shop"])
    with pytest.raises(InvalidArgument, match="stacks are for operators"):
        await Users(cluster.store).CreateUser(request, None)


async def test_only_an_admin_brings_a_service_into_the_nodes_lan() -> None:
    cluster = Cluster()
    lan = named(Network(id="n9"), "lan")
    lan.spec.driver.name = "macvlan"
    await cluster.put(lan)
    permit = Permit(cluster.store)
    ann = Caller(Kind.CALLER_USER, user="ann", user_role=UserRole.USER_ROLE_OPERATOR)
    for reference in ("lan", "n9"):
        with pytest.raises(PermissionDenied, match=r"the network lan in the nodes' LAN needs the role admin$"):
            permit(ann, service("shop", network=reference))
    permit(ann, service("shop", network="another"))
    permit(Caller(Kind.CALLER_USER, user="eve", user_role=UserRole.USER_ROLE_ADMIN), service("shop", network="lan"))
    permit(Caller(Kind.CALLER_LOCAL), service("shop", network="lan"))
