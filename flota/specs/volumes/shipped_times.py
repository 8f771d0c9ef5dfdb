"""Records since when a service has each of its shipped paths, so that changed files are newer than before. Pure.

Nodes apply the record (worker/kept_files/dated_layers.py).
"""

from flota.specs.images.image_ownership import is_shipped_image
from flota.specs.volumes.image_volumes import target_of
from flota.v1.objects_pb2 import Service, ShippedTime
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import Mount

# A deploy ships new files shortly before it changes the service. Files within this many seconds keep their time.
_JUST_SHIPPED = 60


def note_shipped_times(changed: Service, before: ServiceSpec | None, now: float) -> None:
    """Give the service a record for each path whose files differ from those in `before`."""
    known, former = {one.target: one for one in changed.shipped_times}, _sources(before or ServiceSpec())
    times = []
    for target, source in _sources(changed.spec).items():
        earlier = known.get(target, ShippedTime())
        if former.get(target) != source:
            times.append(time := ShippedTime(target=target, source=source))
            time.since.FromNanoseconds(int(now * 1e9))
            time.not_before.FromNanoseconds(max(int((now - _JUST_SHIPPED) * 1e9), earlier.since.ToNanoseconds()))
        elif earlier.source == source:
            times.append(earlier)
    changed.ClearField("shipped_times")
    changed.shipped_times.extend(times)


def _sources(spec: ServiceSpec) -> dict[str, str]:
    images = (mount for mount in spec.task.container.mounts if mount.type == Mount.TYPE_IMAGE)
    return {target_of(mount): mount.source for mount in images if is_shipped_image(mount.source)}
