"""Finds the unused volumes that no prune may remove, because they may have writes that no other volume has."""

from collections.abc import Awaitable, Callable, Mapping, Sequence

from flota.rpc.errors import FlotaError
from flota.specs.volumes.kept_names import is_merged, original_of, service_of_saved
from flota.specs.volumes.volume_labels import ANONYMOUS, SAVED_RUN_TIME
from flota.worker.volumes.record import Volume

type AskManagers = Callable[[list[str]], Awaitable[Mapping[str, str]]]


async def no_managers(names: list[str]) -> dict[str, str]:
    """Keep nothing, on a machine that is not in a swarm."""
    return {}


async def to_keep(unused: Sequence[Volume], ask: AskManagers) -> dict[str, str]:
    """Return the names of the volumes to keep, each with the reason."""
    kept = {}
    compared = []
    for volume in unused:
        if original := original_of(volume.name):
            kept[volume.name] = f"it may have writes that volume {original} lacks"
        elif (service := service_of_saved(volume.name)) and not (
            SAVED_RUN_TIME in volume.labels or is_merged(volume.name)
        ):
            kept[volume.name] = f"it has the files that service {service} had when this node left its swarm"
        elif ANONYMOUS not in volume.labels and not volume.options:
            compared.append(volume)
    try:
        if compared:
            kept |= await ask([volume.name for volume in compared])
    except FlotaError:
        for volume in compared:
            if volume.serial or service_of_saved(volume.name):
                kept[volume.name] = "the managers could not compare it with the other nodes' states"
    return kept
