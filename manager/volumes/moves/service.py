"""The VolumeMoves service on the leader."""

from collections.abc import Iterator
from typing import Any

from flota.manager.homes.placement import home_writes
from flota.manager.homes.placement.users import services_naming
from flota.manager.operations.lookup import find
from flota.manager.operations.operation import Operations
from flota.manager.store import Transaction
from flota.manager.volumes.handover.groups import group_of, groups_on
from flota.manager.volumes.moves import writes
from flota.manager.volumes.moves.decide import cause_of
from flota.manager.volumes.moves.loop import Moves, Refused
from flota.manager.volumes.moves.targets import name_of
from flota.rpc.auth.callers import current_caller
from flota.rpc.errors import FailedPrecondition, InvalidArgument, NotFound
from flota.specs.rules.cluster import SLOWEST_MOVE
from flota.specs.volumes.volume_moves import is_moving, is_unfinished
from flota.v1 import volume_transfers_pb2_grpc
from flota.v1.objects_pb2 import VolumeHome, VolumeMove
from flota.v1.volume_transfers_pb2 import (
    CancelVolumeMoveRequest,
    ListVolumeMovesRequest,
    ListVolumeMovesResponse,
    MoveVolumeRequest,
    VolumeMoveStatus,
)


class VolumeMoves(volume_transfers_pb2_grpc.VolumeMovesServicer):
    """The VolumeMoves servicer of a manager."""

    def __init__(self, operations: Operations, moves: Moves) -> None:
        self._operations = operations
        self._store = operations.store
        self._moves = moves

    async def MoveVolume(self, request: MoveVolumeRequest, context: Any) -> VolumeMoveStatus:
        """Start a move. Idempotent. Raises InvalidArgument, NotFound, FailedPrecondition."""
        if 0 < request.bytes_per_second < SLOWEST_MOVE:
            raise InvalidArgument.of("bandwidth limit", request.bytes_per_second, "at least 64k is needed")
        await self._store.catch_up()
        target, home = find(self._store.nodes, "node", request.node), self._home(request)
        if is_unfinished(home.move) and home.move.target_id == target.id and not home.move.returning:
            return self._status([home])
        if home.node_id == target.id and not home.move.returning:
            return VolumeMoveStatus(volumes=[home.name], target_hostname=name_of(target.id, self._store))
        group = group_of(home, self._store)
        # Run the checks that need only the store before asking any node.
        writes.begin(self._store.trial(), group, VolumeMove(), self._operations.clock.now())
        try:
            move = await self._moves.plan(group, target)
        except Refused as error:
            raise FailedPrecondition(f"volume {home.name} cannot move: {error}") from None
        move.bytes_per_second = request.bytes_per_second or move.bytes_per_second
        with self._operations.begin(current_caller()) as op:

            def begin(tx: Transaction) -> VolumeMove:
                op.caller_in(tx)
                return writes.begin(tx, group, move, op.now())

            begun = await op.commit(begin)
        return self._status([VolumeHome(name=name, move=begun) for name in group.names])

    async def CancelVolumeMove(self, request: CancelVolumeMoveRequest, context: Any) -> VolumeMoveStatus:
        """Raises FailedPrecondition."""
        with self._operations.begin(current_caller()) as op:

            def cancel(tx: Transaction) -> VolumeHome:
                op.caller_in(tx)
                for home in tx.volume_homes.by("name", request.name):
                    if (
                        is_moving(home)
                        and not home.move.returning
                        and writes.fail(tx, home.move, "it was cancelled", op.now())
                    ):
                        return tx.volume_homes.get(home.id) or home
                raise FailedPrecondition(f"volume {request.name} is not being moved, or is at its new home already")

            return self._status([await op.commit(cancel)])

    async def ListVolumeMoves(self, request: ListVolumeMovesRequest, context: Any) -> ListVolumeMovesResponse:
        """Return the moves, oldest first."""
        await self._store.catch_up()
        if request.leaving_node_id:
            return ListVolumeMovesResponse(moves=self._leaving(request.leaving_node_id))
        by_move: dict[str, list[VolumeHome]] = {}
        for home in self._store.volume_homes:
            if home.HasField("move"):
                by_move.setdefault(home.move.id, []).append(home)
        wanted = [some for some in by_move.values() if request.name in ("", *(home.name for home in some))]
        wanted.sort(key=lambda some: some[0].move.began_at.ToNanoseconds())
        return ListVolumeMovesResponse(moves=map(self._status, wanted))

    def _leaving(self, node_id: str) -> Iterator[VolumeMoveStatus]:
        running: dict[str, list[VolumeHome]] = {}
        for home in self._store.volume_homes.by("moving", True):
            if (home.move.target_id if home.move.returning else home.move.source_id) == node_id:
                running.setdefault(home.move.id, []).append(home)
        yield from map(self._status, running.values())
        for group in groups_on(node_id, self._store):
            move = group.homes[0].move
            if move.id in running or cause_of(group, self._store) is None:
                continue
            if move.phase == VolumeMove.PHASE_FAILED and move.cause:
                yield self._status(group.homes)
            else:
                yield VolumeMoveStatus(volumes=group.names, waits_for="its turn")

    def _home(self, request: MoveVolumeRequest) -> VolumeHome:
        name, store = request.name, self._store
        source = find(store.nodes, "node", request.from_node).id if request.from_node else ""
        found = store.volume_homes.by("name", name)
        if not found:
            if users := services_naming({name}, store.services, None).get(name):
                raise FailedPrecondition(
                    f"volume {name} of service {', '.join(sorted(users))} has no home: only a volume without driver "
                    "options and with one writer can move"
                )
            found = [home_writes.first_home(name, node, store) for node in store.nodes.by("volume", name)]
        found = [home for home in found if source in ("", home.node_id)]
        if not found:
            raise NotFound.of("volume", name, f"no such volume{f' on {request.from_node}' if source else ''}: {name}")
        if len(found) > 1:
            places = ", ".join(sorted(home.hostname for home in found))
            raise InvalidArgument(f"there is a volume {name} on each of {places}: choose one with --from")
        if store.nodes.get(found[0].node_id) is None:
            raise FailedPrecondition(f"volume {name} is on {found[0].hostname}, which was removed")
        return found[0]

    def _status(self, some: list[VolumeHome]) -> VolumeMoveStatus:
        move, status = some[0].move, VolumeMoveStatus()
        if (runner := self._moves.runners.get(move.id)) is not None:
            status.CopyFrom(runner.status)
        status.move.CopyFrom(move)
        status.volumes.extend(sorted(home.name for home in some))
        status.source_hostname = name_of(move.source_id, self._store)
        status.target_hostname = name_of(move.target_id, self._store)
        return status
