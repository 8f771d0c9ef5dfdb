"""Fields of Docker's API whose unit or meaning differs from that of the stored field."""

import pytest

from flota.docker_api.translation import requests
from flota.docker_api.translation.fields import Fields
from flota.rpc.errors import InvalidArgument
from flota.specs.docker_api.shown_spec import service_spec

MIB = 1 << 20


def spec_with(**task):
    return requests.service_spec(Fields({"Name": "web", "TaskTemplate": {"ContainerSpec": {"Image": "app"}} | task}))


@pytest.mark.parametrize(("swap", "stored"), [(32 * MIB, 96 * MIB), (0, 64 * MIB), (-1, -1), (None, 0)])
def test_swap_comes_on_top_of_the_memory_limit(swap, stored):
    spec = spec_with(Resources={"Limits": {"MemoryBytes": 64 * MIB}, "SwapBytes": swap})
    assert spec.task.resources.memory_swap_bytes == stored
    assert service_spec(spec)["TaskTemplate"]["Resources"].get("SwapBytes") == swap


@pytest.mark.parametrize("swap", [-2, (1 << 63) - 1])
def test_swap_out_of_range_is_refused(swap):
    with pytest.raises(InvalidArgument, match="SwapBytes"):
        spec_with(Resources={"Limits": {"MemoryBytes": 64 * MIB}, "SwapBytes": swap})


@pytest.mark.parametrize(("swappiness", "is_set"), [(-1, False), (0, True)])
def test_swappiness_of_minus_one_is_the_default(swappiness, is_set):
    assert spec_with(Resources={"MemorySwappiness": swappiness}).task.resources.HasField("memory_swappiness") == is_set
