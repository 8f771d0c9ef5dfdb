"""Calls the leader's methods for stacks directly."""

from flota.manager.access.owners import caller_of
from flota.rpc.auth.callers import set_caller
from flota.stacks.translation.stack import translate
from flota.v1.stack_pb2 import ApplyStackRequest, DeployInput
from flota.v1.users_pb2 import Owner
from tests.unit.cli.daemon import Daemon
from tests.unit.stacks.helpers import project


def names(daemon: Daemon, kind: str) -> list[str]:
    return sorted(each.spec.annotations.name for each in getattr(daemon.cluster.store, kind))


def image(daemon: Daemon) -> str:
    return daemon.cluster.service("shop_web").spec.task.container.image


def request(text: str) -> ApplyStackRequest:
    return ApplyStackRequest(name="shop", input=DeployInput(spec=translate(project(text), "shop").to_message()))


def call(daemon: Daemon, method: str, message, user: str = ""):
    async def run():
        set_caller(caller_of(Owner(user=user, serial="1")))
        return await getattr(daemon.control, method)(message, None)

    return daemon.run(run())
