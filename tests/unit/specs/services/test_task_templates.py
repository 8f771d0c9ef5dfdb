"""The managers' expansion of a task's templates, which is cached."""

from unittest.mock import patch

from flota.specs.services.task_templates import expand
from flota.templates import Template
from flota.v1.objects_pb2 import Node, Task


def test_an_expansion_is_repeated_only_if_its_data_has_changed():
    text = "{{.Node.Labels.disk}}-{{.Service.Labels.tier}}-{{.Task.Slot}}"
    task, node = Task(id="cached", slot=1), Node(id="n")
    with patch.object(Template, "render", autospec=True, side_effect=Template.render) as rendered:
        assert expand(text, task, node) == "--1"
        rendered.reset_mock()
        assert expand(text, task, node) == "--1"
        assert not rendered.called
    node.spec.annotations.labels["disk"] = "ssd"
    assert expand(text, task, node) == "ssd--1"
    task.service_annotations.labels["tier"] = "db"
    assert expand(text, task, node) == "ssd-db-1"
    assert expand(text, task, node, "2") == "ssd-db-2"
