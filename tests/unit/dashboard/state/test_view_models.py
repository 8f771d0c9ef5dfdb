"""The dashboard's view models."""

from flota.dashboard.rendering.pages import parts_of
from flota.dashboard.services.log_pages import plain
from flota.dashboard.services.services import question
from flota.dashboard.state.view_models import HUES, Views, task_renamer
from flota.v1.control_pb2 import NodeVerdict
from flota.v1.objects_pb2 import Node, Service, Task
from flota.v1.types_pb2 import NodeState, TaskState, UpdateStatus
from tests.unit.dashboard.sample_cluster import cluster, put_task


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
    assert shown.ready == 2
