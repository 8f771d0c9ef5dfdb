"""What the nodes' reports say about volumes whose disk has failed a write. Pure."""

from flota.manager.store import ReadTables
from flota.specs.volumes.kept_names import original_of
from flota.v1.objects_pb2 import Node
from flota.v1.types_pb2 import Volume


def is_suspect(volume: Volume) -> bool:
    """Whether a volume that tasks can use may have lost data, and no user has accepted it since."""
    return volume.HasField("write_failure") and not volume.is_copy and not original_of(volume.name)


def kept_states(volume: Volume, tables: ReadTables) -> list[tuple[Node, str]]:
    """Return the nodes and names of the kept states from before the volume's failure."""
    return [
        (node, kept.name)
        for node in tables.nodes
        for kept in node.description.volumes
        if kept.precedes_write_failure and kept.write_failure == volume.write_failure
        if original_of(kept.name) == volume.name
    ]
