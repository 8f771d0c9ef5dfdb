"""Preparing a task's container: templates, secrets and configs, and the health check."""

from collections.abc import Mapping

import pytest

from flota.specs.ids import container_id
from flota.specs.rules.templates import FIELDS, check_template
from flota.specs.services.task_templates import template_data
from flota.templates import Strings
from flota.v1.dispatcher_pb2 import AssignmentChange
from flota.v1.objects_pb2 import Config, Secret, Task
from flota.v1.types_pb2 import FileTarget, HealthConfig, Mount
from flota.worker.images.config import ImageConfig
from flota.worker.runtime.container import BadContainer, ContainerError, PlacedFile
from flota.worker.tasks.preparing import _order, decide, prepare
from flota.worker.tasks.readiness.health import Check
from flota.worker.tasks.template import as_it_runs, expanded, render_payload
from tests.unit.worker.node import FakeImage, Node, task
from tests.unit.worker.payloads import NODE, payloads
from tests.unit.worker.tasks.support import task_with


def service() -> Task:
    made = task()
    made.service_annotations.labels["tier"] = "front"
    return made


@pytest.mark.parametrize(
    ("template", "text"),
    [
        ("{{.Service.ID}} {{.Service.Name}} {{.Service.Labels.tier}}", "s1 web front"),
        ('{{index .Service.Labels "tier"}}{{index .Service.Labels "nope"}}', "front"),
        (
            "{{.Node.ID}} {{.Node.Hostname}} {{.Node.Platform.OS}}/{{.Node.Platform.Architecture}}",
            "n1 host-one linux/x86_64",
        ),
        ('{{.Node.Labels.zone}}{{index .Node.Labels "nope"}}', "east"),
        ("{{.Task.Slot}} {{.Task.Name}}", f"3 web.3.{task().id}"),
        ('{{if eq .Task.Slot "3"}}third{{end}}', "third"),
        ("{{ not closed", None),
        ("no template }}", "no template }}"),
        (r"back\nslash {{.Task.Slot}}", r"back\nslash 3"),
    ],
)
def test_templates_in_the_environment(template: str, text: str | None) -> None:
    one = service()
    one.spec.container.env.append(f"A={template}")
    if text is None:
        with pytest.raises(BadContainer, match="in environment variable A: unclosed"):
            expanded(one, NODE)
    else:
        assert expanded(one, NODE).spec.container.env == [f"A={text}"]
        # The assigned task is not modified.
        assert one.spec.container.env == [f"A={template}"]
        # Managers must accept every template that workers can expand.
        check_template("", "environment variable A", template)


def test_managers_and_workers_know_the_same_template_fields() -> None:
    def names(fields: Mapping[str, object]) -> dict[str, object]:
        # Label maps accept any key.
        return {
            name: names(each) if isinstance(each, Mapping) and not isinstance(each, Strings) else None
            for name, each in fields.items()
        }

    assert names(template_data(service(), NODE)) == names(FIELDS)


def test_the_slot_of_a_global_service_task_is_its_node() -> None:
    one = service()
    one.slot = 0
    one.spec.container.hostname = "{{.Service.Name}}-{{.Task.Slot}}"
    assert expanded(one, NODE).spec.container.hostname == "web-n1"


def test_the_default_hostname_is_the_container_id() -> None:
    assert expanded(service(), NODE).spec.container.hostname == container_id(task().id)[:12]


def test_templates_in_mounts() -> None:
    one = service()
    mount = one.spec.container.mounts.add(type=Mount.TYPE_VOLUME, source="data-{{.Task.Slot}}", target="/{{.Node.ID}}")
    mount.volume_labels["of"] = "{{.Service.Name}}"
    mount.volume_driver.options["o"] = "uid={{.Task.Slot}}"
    (made,) = expanded(one, NODE).spec.container.mounts
    assert (made.source, made.target, dict(made.volume_labels)) == ("data-3", "/n1", {"of": "web"})
    assert dict(made.volume_driver.options) == {"o": "uid=3"}


def fail(what: str, text: str) -> str:
    raise AssertionError(f"{what} is no template")


def test_secrets_and_configs_get_their_target_path_owner_and_mode() -> None:
    one = service()
    container = one.spec.container
    container.secrets.add(secret_id="secret1", secret_name="name1")
    container.secrets.add(secret_id="secret2", file=FileTarget(name="/abs", uid="1", gid="2", mode=0o600))
    container.configs.add(config_id="config1", config_name="name3", file=FileTarget(name="sub/conf"))
    assert payloads(secret1=b"1", secret2=b"2", config1=b"3").files(one, fail) == (
        PlacedFile("/run/secrets/name1", b"1", 0, 0, 0o444),
        PlacedFile("/abs", b"2", 1, 2, 0o600),
        PlacedFile("/sub/conf", b"3", 0, 0, 0o444),
    )


def test_a_secret_that_has_not_arrived_is_a_temporary_error() -> None:
    one = service()
    one.spec.container.secrets.add(secret_id="secret9", secret_name="password")
    with pytest.raises(ContainerError, match="secret password has not arrived") as caught:
        payloads().files(one, fail)
    assert not isinstance(caught.value, BadContainer)


def test_a_removed_config_is_forgotten() -> None:
    known = payloads(secret1=b"1", config1=b"2")
    gone = [
        AssignmentChange(action=AssignmentChange.ACTION_REMOVE, secret=Secret(id="secret1")),
        AssignmentChange(action=AssignmentChange.ACTION_REMOVE, config=Config(id="config1")),
    ]
    known.apply(gone, complete=False)
    one = service()
    one.spec.container.configs.add(config_id="config1", config_name="c")
    with pytest.raises(ContainerError):
        known.files(one, fail)


def test_a_payload_template_can_use_the_tasks_variables_secrets_and_configs() -> None:
    one = service()
    one.spec.container.env.append("MODE=fast")
    one.spec.container.secrets.add(secret_id="secret1", secret_name="password", file=FileTarget(name="pw"))
    one.spec.container.configs.add(config_id="config1", config_name="other")
    known = payloads(secret1=b"hidden", config1=b"plain")
    text = '{{.Task.Slot}} {{env "MODE"}} {{env "NONE"}}|{{secret "pw"}} {{secret "password"}} {{config "other"}}'
    assert render_payload("config x", text, one, NODE, known) == "3 fast |hidden hidden plain"
    with pytest.raises(BadContainer, match="asks for secret 'nope', which the service does not have"):
        render_payload("config x", '{{secret "nope"}}', one, NODE, known)
    with pytest.raises(BadContainer, match="invalid template in config x: "):
        render_payload("config x", "{{nope}}", one, NODE, known)


def test_the_specs_health_check_inherits_unset_fields_from_the_image() -> None:
    image = HealthConfig(test=["CMD", "image"], retries=7)
    image.interval.FromSeconds(5)
    one = service()
    assert Check.of(decide(one, "i", ImageConfig(healthcheck=image)).healthcheck) == Check(("image",), 5.0, retries=7)
    one.spec.container.healthcheck.test[:] = ["CMD-SHELL", "spec || exit 1"]
    one.spec.container.healthcheck.timeout.FromSeconds(2)
    assert Check.of(decide(one, "i", ImageConfig(healthcheck=image)).healthcheck) == Check(
        ("/bin/sh", "-c", "spec || exit 1"), 5.0, 2.0, retries=7
    )
    assert Check.of(decide(service(), "i", ImageConfig()).healthcheck) is None


@pytest.mark.parametrize("test", [["CMD-SHELL"], ["CMD"], ["curl", "localhost"], ["NONE", "x"]])
def test_a_health_test_without_a_command_is_no_check(test: list[str]) -> None:
    assert Check.of(decide(service(), "i", ImageConfig(healthcheck=HealthConfig(test=test))).healthcheck) is None


def test_as_it_runs_shows_expanded_templates_unless_they_are_invalid() -> None:
    one = service()
    one.spec.container.env.append("A={{.Task.Slot}}")
    assert as_it_runs(one, NODE).spec.container.env[-1] == "A=3"
    one.spec.container.env.append("B={{.Nothing.There}}")
    assert as_it_runs(one, NODE) == one, "nothing runs"


async def test_a_login_goes_only_to_the_registry_of_the_tasks_own_image() -> None:
    node, one, logins = Node(), task(), {}

    async def provide(reference, credentials, service_id):
        logins[reference] = await credentials()
        return FakeImage("sha256:1", node.image)

    node.provide = provide
    container = one.spec.container
    container.image, container.registry_auth = "example.com/app", "login"
    for index, source in enumerate(("example.com/tools", "other.example.com/tools")):
        container.mounts.add(type=Mount.TYPE_IMAGE, source=source, target=f"/{index}")
    await prepare(one, node.parts())
    assert logins == {"example.com/app": "login", "example.com/tools": "login", "other.example.com/tools": ""}


@pytest.mark.parametrize(("command", "logged"), [([], "init serve"), (["other"], "other")])
def test_a_log_collector_gets_the_command_that_runs(command: list[str], logged: str) -> None:
    one = service()
    one.log_driver.name = "gelf"
    one.spec.container.command[:] = command
    assert _order(one, "sha256:1", ImageConfig(entrypoint=("init",), cmd=("serve",)), "host").command == logged


@pytest.mark.parametrize("fields", [{"container": {"uts": "host"}}, {"networks": [{"network_id": "host"}]}])
def test_a_task_in_the_hosts_namespaces_has_its_hostname(fields) -> None:
    assert expanded(task_with(**fields), NODE).spec.container.hostname == "host-one"


@pytest.mark.parametrize(("kind", "name"), [("secret", "password"), ("config", "site")])
async def test_the_error_of_a_template_names_its_secret_or_config(kind: str, name: str) -> None:
    parts, spec = Node().parts(), {"data": b"{{nope}}", "template_driver": "golang"}
    parts.payloads.apply([AssignmentChange(task={}), AssignmentChange(**{kind: {"id": "1", "spec": spec}})], True)
    with pytest.raises(BadContainer, match=f"invalid template in {kind} {name}: "):
        await prepare(task_with({f"{kind}s": [{f"{kind}_id": "1", f"{kind}_name": name}]}), parts)


async def test_a_one_off_task_with_its_own_entrypoint_does_not_report_the_images() -> None:
    parts = Node(ImageConfig(entrypoint=("init",))).parts()
    assert not (await prepare(task_with({"command": ["own"]}, one_off={}), parts)).image_entrypoint
