"""Refuses a change of a volume's driver options that its nodes would reject, before any task stops for it."""

from flota.manager.store import Transaction
from flota.rpc.errors import FailedPrecondition, InvalidArgument
from flota.specs.rules.mounts import fault_of_options
from flota.specs.services.task_templates import expand
from flota.v1.objects_pb2 import Service
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import Mount, Volume


def check_volume_options(tx: Transaction, spec: ServiceSpec, stored: Service) -> None:
    """Check changed driver options. A node cannot convert a volume without options to one with options, or back.

    Raises InvalidArgument, FailedPrecondition.
    """
    before = stored.spec.task.container.mounts
    for mount in spec.task.container.mounts:
        is_kept = any((old.source, old.volume_driver) == (mount.source, mount.volume_driver) for old in before)
        if is_kept or not mount.HasField("volume_driver"):
            continue
        if fault := fault_of_options(mount.source, mount.volume_driver.options):
            raise InvalidArgument(fault)
        for task in tx.tasks.by("service", stored.id):
            if (node := tx.nodes.get(task.node_id)) is not None:
                name = expand(mount.source, task, node)
                for volume in node.description.volumes:
                    # A node with very many volumes reports only their names, without a driver.
                    if volume.name == name and volume.driver:
                        _check_same_kind(mount, volume, node.description.hostname)


def _check_same_kind(mount: Mount, volume: Volume, hostname: str) -> None:
    if bool(volume.options) == bool(mount.volume_driver.options):
        return
    why = (
        "has driver options: without them the service would start on an empty directory"
        if volume.options
        else "is a directory with data of its own, which driver options would hide"
    )
    raise FailedPrecondition(f"volume {volume.name} on {hostname} {why}; give the new volume another name")
