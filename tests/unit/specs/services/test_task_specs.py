"""What follows from a task's spec: its names, its images, its templates and the features that its node needs."""

import pytest

from flota.specs.errors import BadValue
from flota.specs.services.health_checks import parse_http_target
from flota.specs.services.image_names import local_references
from flota.specs.services.task_images import images_of
from flota.specs.services.task_names import BadTaskName, TaskResolver
from flota.specs.services.task_templates import has_former_slice
from flota.v1.objects_pb2 import Task
from flota.v1.specs_pb2 import ServiceSpec, TaskSpec


@pytest.mark.parametrize(
    ("name", "ids"),
    [("web", ["a1", "b2"]), ("web.2", ["b2"]), ("web.2.b", ["b2"]), ("web.2.a", []), ("a@n1", ["a1"]), ("a@n2", [])],
)
def test_a_name_selects_its_tasks(name, ids):
    web = {"service_id": "s", "service_annotations": {"name": "web"}}
    resolver = TaskResolver.of_node([Task(id="a1", slot=1, **web), Task(id="b2", slot=2, **web)], "n1")
    assert [task.id for task in resolver.resolve(name).tasks] == ids


def test_only_the_variants_of_the_current_image_are_needed():
    variants = [{"image": "app:1", "id": "old"}, {"image": "app:2", "id": "new"}]
    assert images_of(TaskSpec(container={"image": "app:2", "image_variants": variants})) == ["app:2", "app:2@new"]


def test_only_a_service_task_without_a_kind_has_the_former_slice():
    assert has_former_slice(Task(service_id="s"))
    assert not has_former_slice(Task())


@pytest.mark.parametrize(
    ("name", "ids"),
    [
        ("a1", ["a1"]),
        ("web.n1", ["a12"]),
        ("web.n2", []),
        ("web.1.", []),
        ("other.1.a1", []),
        ("c" * 11, []),
        ("c" * 12, ["a12"]),
        ("s" * 12, ["a12", "a1"]),
        ("x" * 12, []),
    ],
)
def test_nodes_containers_and_services_name_tasks_too(name, ids):
    web = {"service_id": "s" * 25, "service_annotations": {"name": "web"}, "node_id": "node"}
    tasks = [Task(id="a1", slot=1, **web), Task(id="a12", status={"container": {"container_id": "c" * 64}}, **web)]
    assert [task.id for task in TaskResolver.of_node(tasks, "n1").resolve(name).tasks] == ids


@pytest.mark.parametrize(("name", "error"), [("", "no task"), ("a" * 1025, "at most"), ("a", "ambiguous")], ids=len)
def test_a_bad_name_is_refused(name, error):
    with pytest.raises(BadTaskName, match=error):
        TaskResolver.of_node([Task(id="a1"), Task(id="a2")], "n1").resolve(name)


@pytest.mark.parametrize("target", ["0", "65536/up", "/up"])
def test_an_http_check_needs_a_port(target):
    with pytest.raises(BadValue):
        parse_http_target(target)


def test_a_digest_makes_the_tag_of_an_image_dispensable():
    tag, digest = "example.com/app:1", "sha256:" + "0" * 64
    for image, references, needed in [
        (tag, [tag], [tag]),
        (f"{tag}@{digest}", [digest, tag], [digest]),
        (f"example.com/app@{digest}", [digest], [digest]),
    ]:
        spec = ServiceSpec(task={"container": {"image": image}})
        assert list(local_references(spec)) == references
        assert list(local_references(spec, only_needed=True)) == needed
