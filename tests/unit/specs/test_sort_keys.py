"""Objects are ordered by when they were created, even if the clock was set back in between."""

import pytest

from flota.manager.controllers.unjoined_nodes import unjoined
from flota.manager.dispatcher.identity.duplicate_hostnames import is_new
from flota.manager.dispatcher.networks.node_macs import NodeMacs
from flota.manager.operations.services import runs
from flota.specs.routing.catalog import MIDDLEWARES, PURPOSE, Catalog, Source
from flota.specs.services.schedules import all_runs
from flota.terminal.output.tasks import print_tasks
from flota.v1.objects_pb2 import Config, Node, Service, Task
from flota.v1.schedules_pb2 import JobRun

EARLIER = {"created_index": 1, "created_at": {"seconds": 90_000}}
LATER = {"created_index": 2, "created_at": {"seconds": 1000}}


@pytest.mark.parametrize("times", [[100, 200, 300, 400, 500], [90_100, 90_200, 300, 400, 500]])
def test_job_runs_keep_their_order_when_the_clock_is_set_back(times):
    service = Service()
    status = service.schedule_status
    runs.begin_run(service, times[0], times[0])
    runs.pass_over(status, JobRun.STATE_SKIPPED, times[1], "still going")
    runs.end_run(status, JobRun.STATE_SUCCEEDED, times[1])
    runs.pass_over(status, JobRun.STATE_MISSED, times[2], "no leader")
    runs.begin_run(service, times[3], times[3])
    runs.pass_over(status, JobRun.STATE_SKIPPED, times[4], "still going")
    assert [run.planned_at.seconds for run in all_runs(status)] == times[::-1]


def test_the_later_config_defines_a_middleware():
    catalog = Catalog()
    for name, meta in (("old", EARLIER), ("new", LATER)):
        data = f"[http.middlewares.path.addPrefix]\nprefix = '/{name}'".encode()
        spec = {"annotations": {"name": name, "labels": {PURPOSE: MIDDLEWARES}}, "data": data}
        catalog.set_object(Config(id=name, meta=meta, spec=spec), removed=False)
    assert "/new" in repr(catalog.in_file(Source("web", "web", "", frozenset()), "http", "path"))


def test_the_earlier_node_keeps_its_mac():
    macs = NodeMacs()
    for id, meta, address in (("old", EARLIER, "fd00::5"), ("new", LATER, "fd00:0:0:4::1")):
        macs.set_node(Node(id=id, meta=meta), address)
    assert macs.suffix_of("old") == 0 != macs.suffix_of("new")


def test_a_node_created_in_the_future_does_not_count_as_new():
    node = Node(meta=EARLIER)
    assert (is_new(node, 90_001), unjoined([node], 90_001)) == (True, [])
    assert (is_new(node, 1000), unjoined([node], 1000)) == (False, [node])


def test_service_ps_lists_the_later_task_first(capsys):
    print_tasks([Task(id="old", slot=1, meta=EARLIER), Task(id="new", slot=1, meta=LATER)], {}, quiet=True)
    assert capsys.readouterr().out.split() == ["new", "old"]
