"""Time to render the dashboard's first page for a large cluster: `python -m bench.clients.dashboard --nodes 1000`.

Measures the server's side: the views of services and nodes, the page, and the update after one task has changed.
Objects are simulated; nothing runs.
"""

import argparse
import gzip
import time

from flota.dashboard.access.rights import Rights
from flota.dashboard.overview import overview
from flota.dashboard.overview.headline import summarize
from flota.dashboard.rendering.pages import environment, parts_of
from flota.dashboard.rendering.problems import ProblemList
from flota.dashboard.state.cluster import Tables
from flota.dashboard.state.periods import recent
from flota.dashboard.state.view_models import Views
from flota.specs.enums import settle_enums
from flota.v1.objects_pb2 import Node, Service, Task
from flota.v1.types_pb2 import NodeState, TaskState

_TASKS_PER_SERVICE = 100


def cluster(nodes: int, tasks: int) -> Tables:
    """A cluster with the given numbers of ready nodes and running tasks."""
    tables = Tables()
    for number in range(nodes):
        node = Node(id=f"node{number:021}")
        node.description.hostname = f"n{number}"
        node.status.state = NodeState.NODE_STATE_READY
        tables.put("node", node)
    services = max(1, tasks // _TASKS_PER_SERVICE)
    for number in range(services):
        service = Service(id=f"service{number:018}")
        service.spec.annotations.name = f"service-{number}"
        service.spec.replicated.replicas = len(range(number, tasks, services))
        service.spec_version.index = 1
        tables.put("service", service)
    for number in range(tasks):
        task = Task(id=f"task{number:021}", slot=number // services + 1)
        task.service_id, task.node_id = f"service{number % services:018}", f"node{number % nodes:021}"
        task.service_annotations.name = f"service-{number % services}"
        task.desired_state = task.status.state = TaskState.TASK_STATE_RUNNING
        task.spec_version.index = 1
        tables.put("task", task)
    return tables


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, default=1000)
    parser.add_argument("--tasks", type=int, default=20000)
    flags = parser.parse_args()
    settle_enums()
    tables, views = cluster(flags.nodes, flags.tasks), Views()
    template = environment().get_template("overview.html")

    def page() -> tuple[float, str]:
        begun = time.perf_counter()
        services = views.services(tables)
        nodes = views.nodes(tables)
        text = template.render(
            summary=summarize(services, nodes, []), services=services, nodes=nodes, waiting=[], events=[], charts=[],
            small=overview.needs_compact_layout(nodes),
            bars=overview.bars, period=recent("", 0), path="/", csrf="", theme="", stale_reason="",
            heard=0, missing=[], whole=False, live=True, own=[], may=Rights(), problems=ProblemList([], [], 0),
        )  # fmt: skip
        return time.perf_counter() - begun, text

    first, text = page()
    moved = Task()
    moved.CopyFrom(next(iter(tables.tasks.values())))
    moved.status.state = TaskState.TASK_STATE_FAILED
    tables.put("task", moved)
    step, after = page()
    before = parts_of(text)
    sent = {name: part for name, part in parts_of(after).items() if before.get(name) != part}
    print(f"first page: {first * 1000:.0f} ms, {len(gzip.compress(text.encode())) / 1000:.0f} kB compressed")
    print(f"a task moves: {step * 1000:.0f} ms, {sum(map(len, sent.values())) / 1000:.1f} kB in {len(sent)} parts")


if __name__ == "__main__":
    main()
