"""The tables of `flota system df` by stack, service and volume, with the largest first. Pure."""

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence

from flota.terminal.output.sizes import listed_size
from flota.terminal.output.tables import Column
from flota.v1.local_pb2 import DiskItem, GetDiskUsageResponse

_NONE = "<none>"
_KINDS = {"Containers": DiskItem.KIND_LAYER, "Volumes": DiskItem.KIND_VOLUME, "Logs": DiskItem.KIND_LOG}

type Table = tuple[list[Column], list[dict[str, str]]]


def table(by: str, nodes: Sequence[tuple[str, GetDiskUsageResponse]]) -> Table:
    """The columns and rows for `by`: stack, service or volume. `nodes` are hostnames with their answers."""
    items = [(node, item) for node, usage in nodes for item in usage.items]
    if by == "volume":
        return _volumes(items)
    if by == "stack":
        return _sums("Stack", items, lambda item: [item.stack or _NONE])
    # A volume that several services use counts for each of them.
    return _sums("Service", items, lambda item: item.services or [_NONE])


def _sums(field: str, items: Iterable[tuple[str, DiskItem]], names: Callable[[DiskItem], Iterable[str]]) -> Table:
    groups: dict[str, list[DiskItem]] = defaultdict(list)
    for _, item in items:
        for name in names(item):
            groups[name].append(item)
    totals = {name: sum(item.bytes for item in group) for name, group in groups.items()}
    rows = []
    for name in sorted(groups, key=lambda name: (-totals[name], name)):
        sizes = {key: sum(item.bytes for item in groups[name] if item.kind == kind) for key, kind in _KINDS.items()}
        if totals[name] or name != _NONE:
            sizes["Total"] = totals[name]
            rows.append({field: name} | {key: listed_size(size) for key, size in sizes.items()})
    return _columns(field, *_KINDS, "Total"), rows


def _volumes(items: Iterable[tuple[str, DiskItem]]) -> Table:
    rows = [
        {
            "Volume": item.volume or f"<anonymous of {item.container_id[:12]}>",
            "Node": node,
            "Stack": item.stack,
            "Services": ",".join(item.services),
            "Size": listed_size(item.bytes),
        }
        for node, item in sorted(items, key=lambda pair: (-pair[1].bytes, pair[1].volume, pair[0]))
        if item.kind == DiskItem.KIND_VOLUME and (item.volume or item.container_id)
    ]
    return _columns("Volume", "Node", "Stack", "Services", "Size"), rows


def _columns(*fields: str) -> list[Column]:
    return [Column(field, field.upper()) for field in fields]
