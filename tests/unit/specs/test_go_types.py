"""Templates see the swarm's objects with Go's types, and present values keep the form of their JSON."""

import pytest
from hypothesis import given, settings

from flota.specs.docker_api import responses
from flota.specs.docker_api.go_types import KINDS
from flota.templates import Template, to_json, to_text
from flota.v1.objects_pb2 import Config, Node, Service, Task
from flota.v1.specs_pb2 import ServiceSpec
from tests.unit.docker_api.messages import messages

CONTAINER = ".Spec.TaskTemplate.ContainerSpec"


def rendered(template, kind, shape):
    return Template(template).render(KINDS[kind](shape))


@pytest.mark.parametrize(
    ("template", "text"),
    [
        # A message that is set is true, and one that is not is nil.
        ("{{if .Spec.Mode.Global}}global{{end}}{{if .Spec.Mode.Replicated}}replicated{{end}}", "global"),
        ("{{.UpdateStatus}} {{json .UpdateStatus}} {{eq .UpdateStatus nil}}", "<nil> null true"),
        # An absent field has its zero value, also below a nil pointer.
        ("{{C.TTY}} [{{C.User}}] {{C.Env}} {{len C.Mounts}} {{C.Sysctls}} {{C.Init}}", "false [] [] 0 map[] <nil>"),
        ("[{{.UpdateStatus.State}}] {{.Spec.TaskTemplate.Resources.Limits.Pids}}", "[] 0"),
        ("{{C.Privileges.NoNewPrivileges}} {{.Spec.Stopped}} {{json C.Env}}", "false false null"),
        # Nothing below a nil pointer is true.
        ("{{if or .JobStatus.LastExecution .JobStatus.JobIteration .PreviousSpec.Mode}}set{{end}}", ""),
        ("{{.Spec.Mode.Replicated.Replicas}} {{.UpdateStatus.CompletedAt.Unix}}", "<no value> <no value>"),
        # A missing map or slice equals nil.
        ("{{eq C.Env nil}} {{ne C.Sysctls nil}} {{eq .Spec.Labels nil}} {{eq .Spec nil}}", "true false false false"),
        # Maps behave as in Go, and a field that does not exist still has no value.
        ('[{{index .Spec.Labels "a"}}] [{{index C.Labels "a"}}] {{.Spec.Labels.a}}', "[] [] <no value>"),
        ("{{.Spec.Nme}} {{.Spec.Annotations.Name}}", "<no value> agent"),
        # Times and durations keep their form, and have methods.
        ("{{.CreatedAt}} {{.CreatedAt.Unix}}", "2001-09-09T01:46:40.25Z 1000000000"),
        ('{{.CreatedAt.Format "Jan _2 2006 3:04:05.000PM Z07:00 .999"}}', "Sep  9 2001 1:46:40.250AM Z .25"),
        ("{{.CreatedAt.After .UpdatedAt}} {{.UpdatedAt.IsZero}}", "true true"),
        ("{{.Spec.UpdateConfig.Delay}} {{.Spec.UpdateConfig.Delay.Minutes}}", "90000000000 1.5"),
    ],
)
def test_a_service_has_gos_types(template, text):
    service = Service(spec={"annotations": {"name": "agent"}, "global": {}, "update": {"delay": {"seconds": 90}}})
    service.meta.created_at.FromMilliseconds(1_000_000_000_250)
    assert rendered(template.replace("C.", f"{CONTAINER}."), "service", responses.service(service)) == text


def test_tasks_and_nodes_have_zero_values():
    task = "[{{.Status.Err}}] {{.Slot}} {{.Status.ContainerStatus.ExitCode}} {{len .NetworksAttachments}}"
    assert rendered(task, "task", responses.task(Task())) == "[] 0 <no value> 0"
    node = "{{.ManagerStatus.Leader}} {{if .ManagerStatus}}manager{{else}}worker{{end}}"
    assert rendered(node, "node", responses.node(Node())) == "false worker"


@pytest.mark.parametrize(("status", "text"), [({}, "false"), ({"container": {}}, "true")])
def test_only_a_task_with_a_container_has_an_exit_code(status, text):
    assert rendered("{{eq .Status.ContainerStatus.ExitCode 0}}", "task", responses.task(Task(status=status))) == text


def test_a_certificates_bytes_stay_in_base64():
    shape = {"Description": {"TLSInfo": {"CertIssuerPublicKey": "/2E="}}}
    assert rendered('{{printf "%s" .Description.TLSInfo.CertIssuerPublicKey}}', "node", shape) == "/2E="


def test_only_printf_decodes_a_configs_data():
    shape = responses.config(Config(spec={"data": b"\xffa"}))
    text = rendered('{{printf "%s" .Spec.Data}} {{.Spec.Data}} {{json .Spec.Data}}', "config", shape)
    assert text.encode(errors="surrogateescape") == b'\xffa /2E= "/2E="'


def check_unchanged(template, plain, typed):
    """Check that each value below `template`, a path, prints the same with and without types."""
    assert (to_text(typed), to_json(typed)) == (to_text(plain), to_json(plain)), template
    if isinstance(plain, dict) and hasattr(typed, "field"):
        for key, value in plain.items():
            check_unchanged(f"{template}.{key}", value, typed.field(key, None))
    elif isinstance(plain, list):
        for value, item in zip(plain, typed, strict=True):
            check_unchanged(template, value, item)


@pytest.mark.slow
@settings(max_examples=20)
@given(messages(ServiceSpec, {}))
def test_types_change_no_value_that_is_present(spec):
    shape = responses.service(Service(spec=spec))
    check_unchanged("", shape, KINDS["service"](shape))
