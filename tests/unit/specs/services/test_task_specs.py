"""What follows from a task's spec: its names, its images, its templates and the features that its node needs."""

import pytest

from flota.specs.services.task_images import images_of
from flota.specs.services.task_names import TaskResolver
from flota.specs.services.task_templates import has_former_slice
from flota.specs.services.worker_features import needed_feature
from flota.v1 import features
from flota.v1.objects_pb2 import Task
from flota.v1.specs_pb2 import ContainerSpec, TaskSpec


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


@pytest.mark.parametrize("hook", ["pre_start", "post_start", "pre_stop"])
def test_each_hook_needs_a_worker_that_runs_hooks(hook):
    assert needed_feature(ContainerSpec(**{hook: [{"command": ["true"]}]})) == features.HOOKS
