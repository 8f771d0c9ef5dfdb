"""A leader with a copied volume."""

import asyncio
from random import Random

from flota.manager.volumes.copies.loop import Copies
from flota.manager.volumes.copies.nodes import CalledNodes
from flota.manager.volumes.copies.service import VolumeCopies
from flota.v1.volume_copies_pb2 import PromoteVolumeRequest
from flota.v1.volume_rounds_pb2 import RoundOutcome, RoundRequest
from flota.v1.volume_transfers_pb2 import MeasureVolumesResponse, ReceiveVolumeMessage, ReceiveVolumeRequest
from tests.unit.manager.volumes.objects import (
    CLOCK,
    DOWN,
    NOW,
    changed,
    copy_on,
    home,
    node,
    running,
    service,
    store_with,
)

MOUNT = "data,copies=2,every=4s"
ON_B, A_DOWN = home(copies=[copy_on("b", age=0)]), node("a", "data", state=DOWN)


class Leader:
    """The controller and its service. It also answers for the nodes; a sync cycle takes `duration` seconds."""

    def __init__(self, *objects, **measured):
        self.store, self.measured = store_with(service("db", MOUNT), *objects), measured
        self.nodes = CalledNodes(self)
        self.copies = Copies(self.store, CLOCK, self.nodes, Random(0))
        self.service = VolumeCopies(self.store, CLOCK, self.copies)
        self.cycles, self.requests, self.receivers, self.renames = [], [], [], []
        self.outcome, self.duration, self.delay = RoundOutcome(), 1, 0
        # What each sync cycle to b reports before its outcome.
        self.progress = iter(())

    async def ask(self, node_id, method, request, kind):
        await asyncio.sleep(self.delay)
        if kind is MeasureVolumesResponse:
            return kind(**self.measured.get(node_id, {"copies": self._recorded_copies(node_id)}))
        self.last_rename = request
        self.renames.append((node_id, request.name, getattr(request, "new_epoch", "aside")))
        return kind()

    def _recorded_copies(self, node_id):
        return {
            stored.name: {
                "created": stored.lineage.created_at.ToJsonString(),
                "epoch": copy.epoch,
                "serial": copy.serial,
            }
            for stored in self.store.volume_homes
            for copy in stored.copies
            if copy.node_id == node_id
        }

    async def call(self, node_id, method, requests):
        if method.endswith("ReceiveVolume"):
            self.receivers.append(request := ReceiveVolumeRequest.FromString(await anext(requests)))
            try:
                yield ReceiveVolumeMessage(peer={"node_id": node_id}).SerializeToString()
                await asyncio.Event().wait()
            finally:
                self.receivers.remove(request)
        async for data in requests:
            self.requests.append(request := RoundRequest.FromString(data))
            targets = "".join(peer.node_id for target in request.targets for peer in target.peers)
            self.cycles.append(f"{targets}{int(CLOCK.now() - NOW)}")
            await asyncio.sleep(self.duration)
            if "b" in targets and (progress := next(self.progress, None)):
                yield RoundOutcome(progress={"b": progress}).SerializeToString()
            faults = {name: why for name, why in self.outcome.faults.items() if name in targets}
            yield changed(self.outcome, faults=faults).SerializeToString()

    async def run(self, seconds):
        async with running(self.copies):
            await asyncio.sleep(seconds - 1)

    async def promote(self, **request):
        return await self.service.PromoteVolume(PromoteVolumeRequest(name="data", **request), None)

    @property
    def home(self):
        return self.store.volume_homes.get("data")
