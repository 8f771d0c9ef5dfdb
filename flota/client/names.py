"""Lists a swarm's object names by kind, and suggests the closest match for an unknown name."""

from flota.client.errors import ClientError, Missing, not_found, status_of
from flota.client.text.formatting import suggestion
from flota.specs.access.ownership import STACK
lazy from flota.client.session import Session
lazy from flota.specs.messages.error_reasons import Reason
lazy from flota.specs.stacks.stack_records import is_record
lazy from flota.v1 import control_pb2 as pb
lazy from flota.v1.local_pb2 import ListImagesRequest
lazy from flota.v1.users_pb2 import ListUsersRequest


async def names_of(session: Session, kind: str) -> list[str]:
    """List the names of one kind: service, stack, node, network, secret, config, user, volume or image."""
    control = session.control
    match kind:
        case "service" | "stack":
            found = [one.spec.annotations for one in (await control.ListServices(pb.ListServicesRequest())).services]
            return [one.name if kind == "service" else one.labels.get(STACK, "") for one in found]
        case "node":
            return [one.description.hostname for one in (await control.ListNodes(pb.ListNodesRequest())).nodes]
        case "network":
            return [
                one.spec.annotations.name for one in (await control.ListNetworks(pb.ListNetworksRequest())).networks
            ]
        case "secret":
            return [one.spec.annotations.name for one in (await control.ListSecrets(pb.ListSecretsRequest())).secrets]
        case "config":
            configs = (await control.ListConfigs(pb.ListConfigsRequest())).configs
            return [one.spec.annotations.name for one in configs if not is_record(one)]
        case "user":
            return [one.name for one in (await session.users.ListUsers(ListUsersRequest())).users]
        case "volume":
            nodes = (await control.ListNodes(pb.ListNodesRequest())).nodes
            return [one.name for node in nodes for one in node.description.volumes]
        case "image":
            images = (await session.agent.ListImages(ListImagesRequest())).images if not session.remote else ()
            return [reference for image in images for reference in image.references]
    return []


async def suggestion_from(session: Session, wanted: str, *kinds: str) -> str:
    """Return the `suggestion` among the swarm's objects of these kinds, or "" if they cannot be listed."""
    try:
        return suggestion(wanted, [name for kind in kinds for name in await names_of(session, kind)])
    except Exception as error:
        if not status_of(error):
            raise
        return ""


async def no_such_stack(session: Session, name: str) -> Missing:
    near = await suggestion_from(session, name, "stack")
    return Missing(not_found("stack", name, near, f"nothing found in stack: {name}"))


async def explained(session: Session, error: BaseException) -> ClientError:
    """Convert a gRPC error to a ClientError. A not-found error gets a "did you mean" suggestion."""
    failure = session.failure(error)
    names = failure.diagnostic.names
    is_missing = failure.diagnostic.code == Reason.NOT_FOUND and status_of(error) in ("NOT_FOUND", "INVALID_ARGUMENT")
    if is_missing and "name" in names and (near := await suggestion_from(session, names["name"], names["kind"])):
        return type(failure)(f"{failure}{near}")
    return failure
