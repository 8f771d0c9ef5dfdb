"""Applies the settings given with `swarm init --force-new-cluster` to the new cluster."""

import asyncio

import grpc.aio
from google.protobuf.duration_pb2 import Duration
from google.protobuf.message import Message

from flota.node.node import Node
from flota.rpc.errors import FailedPrecondition, OutOfSequence, error_from
from flota.v1.control_pb2 import GetClusterRequest, UpdateClusterRequest
from flota.v1.control_pb2_grpc import ControlStub
from flota.v1.specs_pb2 import ClusterSpec

_LIMIT = 30.0
# Messages that are replaced as a whole instead of merged, because their fields belong together.
_WHOLE = ("lost_after", "default_log_driver")
_FAILED = "the new cluster was forced, but its settings were not applied"


async def apply_settings(node: Node, asked: ClusterSpec) -> None:
    """Apply the fields that are set in `asked`. With autolock, wait until the keys are encrypted.

    Raises FailedPrecondition.
    """
    try:
        async with asyncio.timeout(_LIMIT):
            while not await _update(node, asked):
                pass
            if asked.encryption.auto_lock_managers:
                await node.until_keys_locked()
    except TimeoutError:
        raise FailedPrecondition(f"{_FAILED} after {_LIMIT:g} s: use swarm update") from None


async def _update(node: Node, asked: ClusterSpec) -> bool:
    """Try to update the cluster's spec. Return False on a version conflict."""
    control = ControlStub(node.manager.channel)
    try:
        cluster = (await control.GetCluster(GetClusterRequest())).cluster
        request = UpdateClusterRequest(version=cluster.meta.version, spec=cluster.spec)
        _overwrite(request.spec, asked)
        request.spec.annotations.name = cluster.spec.annotations.name
        if request.spec != cluster.spec:
            await control.UpdateCluster(request)
    except grpc.aio.AioRpcError as error:
        if isinstance(error_from(error), OutOfSequence):
            return False
        raise FailedPrecondition(f"{_FAILED}: {error.details()}") from None
    return True


def _overwrite(target: Message, source: Message) -> None:
    """Merge like MergeFrom, except that lists and durations are replaced as a whole."""
    for field, value in source.ListFields():
        if isinstance(value, Message) and not isinstance(value, Duration) and field.name not in _WHOLE:
            _overwrite(getattr(target, field.name), value)
        else:
            target.ClearField(field.name)
            target.MergeFrom(type(source)(**{field.name: value}))
