"""The dashboard's view models and charts, and the bounds on their memory use."""

from array import array

from flota.dashboard.charts import charts, nice, size
from flota.dashboard.cluster import Tables
from flota.dashboard.log_pages import plain
from flota.dashboard.pages import parts_of
from flota.dashboard.services import question
from flota.dashboard.usage_history import ALL, FAR, NEAR, STEP, Figures, Line, Used
from flota.dashboard.view_models import HUES, Views, task_renamer
from flota.v1.control_pb2 import NodeVerdict
from flota.v1.objects_pb2 import Node, Service, Task
from flota.v1.tasks_pb2 import TaskStats
from flota.v1.types_pb2 import NodeState, TaskState, UpdateStatus


def cluster(replicas: int = 3, services: int = 1) -> Tables:
    tables = Tables()
    node = Node(id="node1")
    node.description.hostname = "w1"
    node.status.state = NodeState.NODE_STATE_READY
    tables.put("node", node)
    for number in range(services):
        service = Service(id=f"service{number}")
        service.spec.annotations.name = f"web{number}"
        service.spec.replicated.replicas = replicas
        service.spec_version.index = 2
        service.spec.task.container.image = "web:2"
        tables.put("service", service)
        for slot in range(1, replicas + 1):
            put_task(tables, slot, service=f"service{number}")
    return tables


def put_task(
    tables: Tables, slot: int, state: int = TaskState.TASK_STATE_RUNNING, version: int = 2, service: str = "service0"
) -> None:
    task = Task(id=f"{service}-{slot}", service_id=service, node_id="node1", slot=slot)
    task.service_annotations.name = tables.services[service].spec.annotations.name
    task.desired_state, task.status.state = TaskState.TASK_STATE_RUNNING, state
    task.spec_version.index = version
    task.spec.container.image = f"web:{version}"
    tables.put("task", task)


def test_cells_show_the_progress_of_an_update() -> None:
    tables, views = cluster(), Views()
    service = Service()
    service.CopyFrom(tables.services["service0"])
    service.update_status.state = UpdateStatus.STATE_UPDATING
    tables.put("service", service)
    put_task(tables, 2, version=1)
    put_task(tables, 3, state=TaskState.TASK_STATE_STARTING)
    (shown,) = views.services(tables)
    assert [cell.style for cell in shown.cells] == ["new", "old", "starting"]
    assert (shown.tone, shown.words) == ("busy", "Updating, 1 of 3")
    (node,) = views.nodes(tables)
    assert [cell.style for cell in node.cells] == ["new", "old", "starting"]


def test_a_down_node_is_not_green_even_before_the_leader_lists_it() -> None:
    tables, views = cluster(), Views()
    node = Node()
    node.CopyFrom(tables.nodes["node1"])
    node.status.state = NodeState.NODE_STATE_DOWN
    tables.put("node", node)
    (service,), (shown,) = views.services(tables), views.nodes(tables)
    assert (service.tone, service.words, shown.tone, shown.words) == ("busy", "0 of 3 running", "busy", "Down")
    assert {cell.style for cell in shown.cells} == {"silent"}


def test_services_keep_their_colours_and_share_them_evenly() -> None:
    tables, views = cluster(1, services=2 * HUES), Views()
    first = {service.name: service.hue for service in views.services(tables)}
    assert sorted(first.values()) == sorted([*range(HUES), *range(HUES)])
    tables.drop("service", tables.services["service0"])
    assert {service.name: service.hue for service in views.services(tables)}.items() <= first.items()


def test_dropping_tasks_empties_the_indexes() -> None:
    tables = cluster()
    for task in [*tables.tasks.values()]:
        tables.drop("task", task)
    assert not tables.of_service
    assert not tables.on_node


def test_refusing_filters_become_the_steps_of_the_placement_funnel() -> None:
    one, two = NodeVerdict(node_id="1", hostname="w1"), NodeVerdict(node_id="2", hostname="w2")
    two.refusals.add(filter="constraints", reason="zone is b")
    two.refusals.add(filter="newer filter", reason="of a newer release")
    asked = question("one more", "", [one, two], 0)
    assert asked.steps == [("all nodes", 2), ("constraints", 1)]
    assert asked.fits == 1


def test_a_chart_ends_at_the_current_time_and_shows_no_stale_value_as_current() -> None:
    memory = charts([(995.0, Used(0, 1000)), (1005.0, Used(0, 2000))], 1001.0, far=False)[1].curves[0]
    assert (memory.now, memory.path.split()[-2]) == ("1000B", "L600")
    assert charts([(900.0, Used(0, 1000))], 1001.0, far=False)[1].curves[0].now == "–"


def test_a_line_is_a_fixed_size_ring_buffer() -> None:
    line = Line(4, 1.0)
    for now in range(10):
        line.add(now, Used(float(now)))
    assert [used[0] for _, used in line.points(9)] == [6, 7, 8, 9]
    assert line.points(100) == []
    assert isinstance(line._ring, array)
    assert len(line._ring) == 4 * 5


def test_task_statistics_are_summed_per_service_and_node() -> None:
    figures = Figures(None)  # type: ignore[arg-type]
    for round_ in range(3):
        rounds = []
        for task in ("a", "b"):
            stats = TaskStats(task_id=task)
            stats.read_at.FromSeconds(100 + 5 * round_)
            stats.cpu.total, stats.cpu.machine, stats.cpu.processors = round_ * 10**9, round_ * 10**10, 2
            stats.memory.used = 1000
            stats.networks.add(received_bytes=round_ * 500)
            rounds.append(stats)
        figures.take("node1", rounds, lambda task: "web", 1000 + STEP * round_)
    newest = figures._lines["web"][0].points(1000 + 3 * STEP)[-1][1]
    assert newest == Used(cpu=40.0, memory=2000.0, received=200.0, sent=0.0)
    assert figures._lines["node1"][0].points(1000 + 3 * STEP)[-1][1] == newest
    figures.forget({"web"})
    assert set(figures._lines) == {"web", ALL}


def test_a_chart_starts_at_the_oldest_data_point() -> None:
    points = [(1000.0 + STEP * step, Used(cpu=float(step))) for step in range(20)]
    cpu, memory, traffic = charts(points, 1000.0 + STEP * 20, False)
    assert cpu.start == "About a minute ago"
    assert cpu.curves[0].path.startswith("M0 120")
    assert (cpu.curves[0].now, memory.curves[0].now, len(traffic.curves)) == ("19 %", "0B", 2)
    assert charts([], 0.0, True)[0].curves[0].path == ""
    assert (nice(37), nice(10), size(1_500_000)) == (50, 10, "1.431MiB")
    assert NEAR * STEP == 600
    assert FAR == 360


def test_control_sequences_are_stripped_from_log_lines() -> None:
    assert plain(b"\x1b[1;31mred\x1b[0m \x1b]0;title\x07<b>\x08\r\n") == "red <b>"
    assert plain("grün".encode() + b"\xff\n") == "grün\ufffd"


def test_a_page_is_split_into_parts_at_its_markers() -> None:
    parts = parts_of("<ul><!--part a--><li id='a'>1</li><!--end a--></ul>")
    assert parts == {"": "<ul><a></ul>", "a": "<li id='a'>1</li>"}


def test_the_id_of_a_known_task_is_replaced_by_its_name() -> None:
    named = task_renamer([Task(id="70dbgtgu2m9nxyz", slot=2, service_annotations={"name": "web"})])
    assert named("replaced by 70dbgtgu2m9n, not aaaaaaaaaaaa") == "replaced by task web.2, not aaaaaaaaaaaa"


def test_a_task_that_has_closed_its_ports_is_not_green() -> None:
    tables = cluster()
    tables.tasks["service0-2"].status.container.served_ports_closed = True
    (shown,) = Views().services(tables)
    assert [cell.style for cell in shown.cells] == ["ok", "unready", "ok"]
