"""The warning about data that a new placement leaves behind."""

from flota.manager.findings import data
from flota.manager.operations.admission.change import Change
from flota.specs.findings import Severity
from tests.unit.manager.scheduler.objects import node, service, store_of, task

MOUNTS = [{"type": "TYPE_BIND", "source": "/srv/db", "target": "/data"}]


async def test_the_warning_is_given_while_another_service_has_yet_to_leave_the_new_node():
    before, after = (
        service("db", f"node.id=={name}", "service.batch==other-node", spec__task__container__mounts=MOUNTS)
        for name in ("n1", "n2")
    )
    tasks = task("d", "n1", of="db", spec__container__mounts=MOUNTS), task("b", "n2", of="batch")
    store = store_of(node("n1"), node("n2"), after, service("batch", "node.id==n1"), *tasks)
    assert [finding.severity for finding in await data.of_tasks(store, Change(before, after))] == [Severity.WARNING]
