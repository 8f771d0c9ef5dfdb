"""Fields of Docker's API whose unit or meaning differs from that of the stored field."""

import pytest

from flota.docker_api.translation import requests
from flota.docker_api.translation.fields import Fields
from flota.rpc.errors import InvalidArgument
from flota.specs.defaults import with_defaults
from flota.specs.docker_api import responses
from flota.specs.docker_api.shown_spec import service_spec
from flota.v1.objects_pb2 import Network, Task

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


@pytest.mark.parametrize(("pids", "stored"), [(-1, 0), (50, 50)])
def test_a_process_limit_of_minus_one_is_no_limit(pids, stored):
    assert spec_with(Resources={"Limits": {"Pids": pids}}).task.resources.pids_limit == stored


def test_process_isolation_has_no_effect():
    assert spec_with(ContainerSpec={"Image": "app", "Isolation": "process"}) == spec_with()


def test_a_tasks_network_has_its_range_under_dockers_name():
    network = Network(id="n", ipam=[{"subnet": "10.0.0.0/24", "range": "10.0.0.0/25"}])
    [attachment] = responses.task(Task(networks=[{"network_id": "n"}]), {"n": network})["NetworksAttachments"]
    assert attachment["Network"]["IPAMOptions"]["Configs"][0]["Range"] == "10.0.0.0/25"


@pytest.mark.parametrize(
    ("job", "concurrent", "total"),
    [({"TotalCompletions": 5}, 1, 5), ({"MaxConcurrent": 3}, 3, 3), ({}, 1, 1)],
)
def test_a_job_runs_one_task_at_a_time_by_default(job, concurrent, total):
    stored = with_defaults(requests.service_spec(Fields({"Mode": {"ReplicatedJob": job}}))).replicated_job
    assert (stored.max_concurrent, stored.total_completions) == (concurrent, total)
