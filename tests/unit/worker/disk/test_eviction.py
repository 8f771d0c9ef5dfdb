"""Which task a node evicts when its disk is full, and which causes it reports otherwise."""

import itertools

import pytest

from flota.v1.local_pb2 import DiskItem
from flota.worker.disk.eviction import Measurement, victim
from flota.worker.disk.guard import Space, causes
from flota.worker.disk.usage_scan import LAYER, LOG, VOLUME, measure


@pytest.mark.parametrize(
    ("layers", "earlier", "evicted"),
    [
        pytest.param({"a": 10, "b": 80}, [], "b", id="the largest"),
        pytest.param({"a": 20, "b": 21, "c": 19}, [], "b", id="replicas together"),
        pytest.param({}, [], None, id="no task"),
        pytest.param({"a": 30}, [Measurement(35, {"a": 30})], None, id="a volume has grown"),
        pytest.param({"a": 10}, [Measurement(5, {})], None, id="a volume has grown more"),
        pytest.param({"a": 16}, [Measurement(80, {})], "a", id="on a disk that others use"),
        pytest.param({"a": 20, "b": 12}, [Measurement(84, {"a": 20})], "b", id="the one that grows"),
        pytest.param({"a": 3}, [Measurement(90, {})], None, id="only the last straw"),
        pytest.param({"a": 8}, [Measurement(94, {})], None, id="in place of something else"),
        pytest.param({"a": 20}, [Measurement(80, {"a": 1}, {"a"})], None, id="earlier size unknown"),
    ],
)
def test_only_a_layer_that_fills_the_disk_is_evicted(layers, earlier, evicted) -> None:
    assert victim(Measurement(96, layers), earlier, reserve=5) == evicted


def test_large_volumes_logs_and_layers_are_named() -> None:
    items = [
        DiskItem(kind=VOLUME, volume="data", bytes=500, files=1, incomplete=True),
        *(DiskItem(kind=LOG, container_id=one, services=["web"], bytes=60) for one in "ab"),
        DiskItem(kind=LAYER, container_id="c" * 64, bytes=200, files=90),
        DiskItem(kind=LAYER, container_id="a", services=["web"], bytes=20),
    ]
    assert causes(items, Space("bytes", 1000, 0, 50)) == {
        "volume data": "at least 500B of 1000B",
        "the log of service web": "120B of 1000B",
        "the writable layer of container cccccccccccc": "200B of 1000B",
    }
    assert list(causes(items, Space("files", 100, 0, 5)).values()) == ["90 of 100 inodes"]


def test_an_endless_tree_neither_starves_other_walks_nor_exceeds_the_time_limit() -> None:
    turns = itertools.count()
    walks = [(DiskItem(), itertools.repeat(1)), (DiskItem(), iter([7] * 600))]
    endless, small = measure(walks, lambda: next(turns) > 10)
    assert (endless.incomplete, endless.bytes > 0) == (True, True)
    assert small == DiskItem(bytes=4200, files=600)
