"""Chooses the node of a volume's import or export. Pure. Raises NotFound, FailedPrecondition."""

from flota.manager.eligibility.eligibility import eligible_nodes
from flota.manager.homes.placement import homes
from flota.manager.homes.placement.users import is_written_alone, services_naming
from flota.manager.homes.states import lineages
from flota.manager.reports.availability import availability
from flota.manager.store import ReadTables
from flota.rpc.errors import FailedPrecondition, NotFound
from flota.specs.messages.command_lines import shell_words
from flota.specs.messages.diagnostics import flag
from flota.specs.nodes.node_names import node_name
from flota.specs.services.task_templates import example_task
from flota.specs.volumes.volume_moves import is_unfinished
from flota.v1.objects_pb2 import Node, Service, VolumeHome
from flota.v1.types_pb2 import NodeAvailability, NodeState
from flota.v1.volume_data_pb2 import ImportStart


def services_of(name: str, node: Node | None, tables: ReadTables) -> list[Service]:
    """Return the services that would mount the volume on `node`."""
    names = services_naming({name}, tables.services, node).get(name, ())
    return [service for service in map(tables.services.by_name, names) if service is not None]


def for_export(name: str, node_id: str, tables: ReadTables) -> Node:
    """Return the requested node, or else the one that has the volume."""
    node = requested(node_id, tables) if node_id else _holder(name, tables)
    if node is None:
        raise NotFound.of("volume", name, f"no such volume: {name}")
    lineages.check_storage(name, node.id, tables)
    return node


def for_import(start: ImportStart, tables: ReadTables) -> Node:
    """Return the node to import on. Refuses one on which the volume's tasks would not find the data."""
    name = start.name
    # A path means different files on each node, so a directory is never looked for on another node than the client's.
    node_id = start.node_id or (start.preferred_node_id if start.directory else "")
    node = requested(node_id, tables) if node_id else _holder(name, tables) or _new_place(start, tables)
    stored = _homes(name, tables)
    if any(home.restore.active or is_unfinished(home.move) for home in stored):
        raise FailedPrecondition(f"volume {name} is being moved or restored: try again when that has finished")
    if any(home.node_id == node.id for home in stored):
        lineages.check_storage(name, node.id, tables)
        return node
    here = node_name(node)
    for home in stored:
        if tables.nodes.get(home.node_id) is None or homes.is_missing(home, tables):
            command = f"flota volume create --accept --node {shell_words(here, name)}"
            raise FailedPrecondition(f"volume {name} was lost with {home.hostname}: first run `{command}`")
    services = services_of(name, node, tables)
    is_per_node = bool(services) and not any(is_written_alone(name, service) for service in services)
    others = [home.hostname for home in stored if home.writers or not is_per_node]
    others += [node_name(other) for other in _with_files(name, tables) if other.id != node.id and not is_per_node]
    if others:
        raise FailedPrecondition(
            f"volume {name} is on {others[0]}, not on {here}: import there with --node, or first move or remove it"
        )
    return node


def requested(node_id: str, tables: ReadTables) -> Node:
    """Return the node with this id."""
    if (node := tables.nodes.get(node_id)) is None:
        raise NotFound.of("node", node_id)
    return node


def _homes(name: str, tables: ReadTables) -> list[VolumeHome]:
    return [home for home in tables.volume_homes.by("name", name) if not homes.is_void(home, tables)]


def _with_files(name: str, tables: ReadTables) -> list[Node]:
    reports = ((node, lineages.reported(node, name)) for node in lineages.data_holders(name, tables))
    return [node for node, volume in reports if volume is not None and not volume.is_empty]


def _holder(name: str, tables: ReadTables) -> Node | None:
    """Return the volume's home, or else the only node that has it."""
    home_nodes = [node for home in _homes(name, tables) if (node := tables.nodes.get(home.node_id)) is not None]
    holders = home_nodes or lineages.data_holders(name, tables) or list(tables.nodes.by("volume", name))
    if len(holders) > 1:
        names = ", ".join(sorted(map(node_name, holders)))
        raise FailedPrecondition(f"volume {name} is on {names}: " + flag("--node", "say which with --node"))
    return holders[0] if holders else None


def _new_place(start: ImportStart, tables: ReadTables) -> Node:
    """Choose a node for a new volume: one on which its services may run, and which has their other volumes."""
    if start.directory and len(tables.nodes) > 1:
        raise FailedPrecondition(f"say with --node which node has the directory {start.directory}")
    candidates = [node for node in tables.nodes if node.status.state == NodeState.NODE_STATE_READY]
    if not candidates:
        raise FailedPrecondition("no node is ready")
    other_volumes: set[str] = set()
    for service in services_of(start.name, None, tables):
        candidates = list(eligible_nodes(service.spec, candidates, tables)) or candidates
        other_volumes.update(homes.local_volumes(example_task(service, slot=1), tables))
    with_other_data = {node.id for other in other_volumes for node in lineages.data_holders(other, tables)}

    def rank(node: Node) -> tuple[bool, bool, bool, str]:
        is_active = availability(node) == NodeAvailability.NODE_AVAILABILITY_ACTIVE
        return not is_active, node.id not in with_other_data, node.id != start.preferred_node_id, node_name(node)

    return min(candidates, key=rank)
