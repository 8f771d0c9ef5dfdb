"""A cluster with users of each role, and helpers that build specs for their requests."""

from contextlib import nullcontext

import pytest
from google.protobuf import text_format

from flota.manager.access.audit import Audit
from flota.manager.access.owners import caller_of, current_rights
from flota.manager.operations import Operations
from flota.manager.operations.secrets import secrets_and_configs
from flota.manager.operations.services import services
from flota.rpc.auth.callers import set_caller
from flota.rpc.errors import PermissionDenied
from flota.specs.access.ownership import STACK
from flota.v1.specs_pb2 import SecretSpec, ServiceSpec
from flota.v1.types_pb2 import Annotations
from flota.v1.users_pb2 import Owner, User, UserRole

OPERATOR = UserRole.USER_ROLE_OPERATOR
USERS = {"viewer": (UserRole.USER_ROLE_VIEWER, []), "ann": (OPERATOR, []), "ben": (OPERATOR, ["shop"])}
USERS["cy"] = (OPERATOR, ["shop", "blog"])
BIND = 'task { container { mounts { type: TYPE_BIND source: "/srv" target: "/srv" } } }'


def copy(message):
    return type(message).FromString(message.SerializeToString())


def denied(words):
    """Expect PermissionDenied with these words, or success if they are None."""
    return nullcontext() if words is None else pytest.raises(PermissionDenied, match=words)


def named(name, stack="", **labels):
    return Annotations(name=name, labels=labels | ({STACK: stack} if stack else {}))


def spec(name, text="", stack=""):
    made = ServiceSpec(annotations=named(name, stack))
    made.task.container.image = "example.com/app:1"
    return text_format.Merge(text, made)


def volume(source, more=""):
    return f"task {{ container {{ mounts {{ type: TYPE_VOLUME source: '{source}' target: '/v' {more} }} }} }}"


def log(driver, option, value):
    more = "options { key: 'loki-url' value: 'http://loki/' }" if driver == "loki" and option != "loki-url" else ""
    return f"task {{ log_driver {{ name: '{driver}' options {{ key: '{option}' value: '{value}' }} {more} }} }}"


class SwarmWithUsers:
    def __init__(self, cluster):
        self.cluster, self.store = cluster, cluster.store
        self.audit = Audit(cluster.store, cluster.clock)
        self.operations = Operations(cluster.store, cluster.clock, cluster.random, audit=self.audit)

    async def do(self, user, function, *arguments):
        with self.operations.begin(caller_of(Owner(user=user, serial="1"), "10.0.0.9")) as op:
            return await op.commit(lambda tx: function(tx, op, *arguments))

    async def create(self, user, name, text="", stack=""):
        return await self.do(user, services.create_service, spec(name, text, stack))

    async def update(self, user, name, text):
        changed = text_format.Merge(text, copy(self.cluster.service(name).spec))
        return await self.do(user, services.update_service, name, changed)

    async def secret(self, user, annotations):
        return await self.do(
            user,
            secrets_and_configs.create_file,
            secrets_and_configs.SECRET,
            SecretSpec(annotations=annotations, data=b"A=b"),
        )


async def with_users(cluster):
    changed = copy(cluster.store.cluster)
    for name, (role, stacks) in USERS.items():
        changed.users[name].CopyFrom(User(name=name, role=role, serial="1", stacks=stacks))
    await cluster.put(changed)
    return SwarmWithUsers(cluster)


def act_as(swarm, user):
    caller = current_rights(swarm.store.trial(), caller_of(Owner(user=user, serial="1")))
    set_caller(caller)
    return caller
