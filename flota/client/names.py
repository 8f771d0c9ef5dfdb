"""The names that a swarm has, by kind of object, and the nearest one to a name that it does not have."""

from __future__ import annotations

from typing import TYPE_CHECKING

from flota.client.errors import Missing, status_of
from flota.client.human import suggestion

if TYPE_CHECKING:
    from flota.client.session import Session

STACK_LABEL = "com.docker.stack.namespace"


async def names_of(session: Session, kind: str) -> list[str]:
    """`kind` is service, stack, node, network, secret or config; others have none."""
    from flota.v1 import control_pb2 as pb

    control = session.control
    match kind:
        case "service" | "stack":
            found = [one.spec.annotations for one in (await control.ListServices(pb.ListServicesRequest())).services]
            return [one.name if kind == "service" else one.labels.get(STACK_LABEL, "") for one in found]
        case "node":
            return [one.description.hostname for one in (await control.ListNodes(pb.ListNodesRequest())).nodes]
        case "network":
            return [
                one.spec.annotations.name for one in (await control.ListNetworks(pb.ListNetworksRequest())).networks
            ]
        case "secret":
            return [one.spec.annotations.name for one in (await control.ListSecrets(pb.ListSecretsRequest())).secrets]
        case "config":
            from flota.v1.stack_records import is_record

            configs = (await control.ListConfigs(pb.ListConfigsRequest())).configs
            return [one.spec.annotations.name for one in configs if not is_record(one)]
    return []


async def suggestion_from(session: Session, wanted: str, *kinds: str) -> str:
    """`suggestion` among the swarm's objects; empty, too, when they cannot be listed."""
    try:
        return suggestion(wanted, [name for kind in kinds for name in await names_of(session, kind)])
    except Exception as error:
        if not status_of(error):
            raise
        return ""


async def no_such_stack(session: Session, name: str) -> Missing:
    return Missing(f"nothing found in stack: {name}{await suggestion_from(session, name, 'stack')}")
