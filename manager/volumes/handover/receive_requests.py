"""Builds the request with which a node receives a volume, for moves and sync cycles. Pure."""

from flota.manager.homes.states import lineages
from flota.specs.volumes.volume_moves import recorded_serial
from flota.v1.objects_pb2 import VolumeHome
from flota.v1.volume_transfers_pb2 import MeasureVolumesResponse, ReceiveVolumeRequest


def receive_request(home: VolumeHome, sender: MeasureVolumesResponse.Use, node_id: str) -> ReceiveVolumeRequest:
    """`sender` is what the home's node has just said about the volume, and `node_id` is the receiver."""
    return ReceiveVolumeRequest(
        name=home.name,
        home_id=home.id,
        epoch=home.epoch,
        sender_node_id=home.node_id,
        labels=sender.labels,
        created=sender.created,
        recorded_serial=recorded_serial(home, node_id),
        promoted_epoch=home.promoted.epoch,
        promoted_serial=home.promoted.serial,
        sender=sender,
        chosen_epoch=lineages.chosen_epoch(home),
        write_failure=sender.write_failure if sender.HasField("write_failure") else None,
    )
