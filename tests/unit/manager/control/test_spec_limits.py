"""New specs are limited in size and in the work of their templates. Stored ones can always be changed."""

import pytest

from flota.manager.operations.admission import spec_limits
from flota.manager.operations.admission.spec_limits import MAX_SPEC_BYTES
from flota.manager.operations.changes import Group, commit
from flota.manager.operations.services import services
from flota.rpc.errors import InvalidArgument
from flota.specs.services.task_templates import example_task, expand
from flota.v1.control_pb2 import RemoveServiceRequest, UpdateClusterRequest, UpdateServiceRequest
from flota.v1.objects_pb2 import Node, Task
from flota.v1.types_pb2 import Mount
from tests.unit.manager.control.specs import create_service, image, refused, replicas, service_spec, update_service

TOO_LARGE = "the service's spec is too large: …"
TOO_SLOW = "the templates in the …"


def variables(*values):
    def add(spec):
        env = spec.task.container.env
        env.extend([f"V{len(env) + index}={value}" for index, value in enumerate(values)])

    return add


def sources(*texts):
    def add(spec):
        mounts = spec.task.container.mounts
        for text in texts:
            mounts.add(type=Mount.TYPE_VOLUME, source=f"data{len(mounts)}{text}", target=f"/{len(mounts)}")

    return add


def log_pattern(text):
    return lambda spec: spec.task.log_driver.options.update({"env-regex": text})


def of_size(size):
    return variables(*["x" * 50_000] * (size // 50_000), "x" * (size % 50_000))


def stop(spec):
    spec.stopped = True


async def stored_earlier(cluster, monkeypatch, change):
    """Create a service as a release without the limits did."""
    with monkeypatch.context() as patch:
        patch.setattr(spec_limits, "MAX_SPEC_BYTES", 1 << 30)
        patch.setattr(spec_limits, "_is_within_limit", lambda *_: True)
        patch.setattr(spec_limits, "pattern_refusal", lambda *_: "")
        patch.setattr(services, "record_template_limits", lambda *_: None)
        return await create_service(cluster, "web", change)


async def test_a_spec_is_refused_if_it_is_created_or_grows_past_the_limit(cluster):
    with refused(InvalidArgument, TOO_LARGE):
        await create_service(cluster, "web", of_size(MAX_SPEC_BYTES))
    service = await create_service(cluster, "web", of_size(MAX_SPEC_BYTES - 100))
    with refused(InvalidArgument, TOO_LARGE):
        await update_service(cluster, service, of_size(5_000))
    await update_service(cluster, service, replicas(1000))


@pytest.mark.parametrize(
    ("excess", "more", "refusal"),
    [
        (of_size(745_000), of_size(5_000), TOO_LARGE),
        (variables("{{range 999900}}{{end}}"), variables("{{range 999900}}{{end}}"), TOO_SLOW),
        (sources("{{range 5000}}{{end}}"), sources("{{range 5000}}{{end}}"), TOO_SLOW),
        (log_pattern("^(?!SECRET)"), log_pattern("^(?!KEY)"), "invalid env-regex …"),
    ],
    ids=["size", "templates", "names", "pattern"],
)
async def test_a_stored_spec_past_a_limit_can_do_all_but_grow(cluster, monkeypatch, excess, more, refusal):
    service = await stored_earlier(cluster, monkeypatch, excess)
    for change in (variables("a"), replicas(200), image("busybox:a-longer-tag"), stop):
        service = await update_service(cluster, service, change)
    with refused(InvalidArgument, refusal):
        await update_service(cluster, service, more)
    service = await update_service(cluster, service, lambda spec: spec.task.container.ClearField("env"))
    back = UpdateServiceRequest(
        service_id=service.id, version=service.meta.version, rollback=UpdateServiceRequest.ROLLBACK_PREVIOUS
    )
    service = (await cluster.control.UpdateService(back, None)).service
    assert service.spec.task.container.env
    await cluster.control.RemoveService(RemoveServiceRequest(service_id=service.id), None)
    assert not cluster.store.services


async def test_only_a_stored_template_may_exceed_its_steps_through_a_label(cluster, monkeypatch):
    def sources_on_node(service):
        node = Node(spec={"annotations": {"labels": {"note": "x" * 5000}}})
        return [expand(mount.source, example_task(service, 1), node) for mount in service.spec.task.container.mounts]

    by_label = sources("{{range len .Node.Labels.note}}{{end}}")
    assert sources_on_node(await create_service(cluster, "new", by_label)) == [""]
    service = await stored_earlier(cluster, monkeypatch, by_label)
    assert sources_on_node(service) == ["data0"]
    service = await update_service(cluster, service, variables("{{.Task.Slot}}"))
    assert sources_on_node(service) == ["data0"]
    service = await update_service(cluster, service, by_label)
    assert sources_on_node(service) == ["", ""]
    back = UpdateServiceRequest(
        service_id=service.id, version=service.meta.version, rollback=UpdateServiceRequest.ROLLBACK_PREVIOUS
    )
    assert sources_on_node((await cluster.control.UpdateService(back, None)).service) == ["data0"]


async def test_a_new_pattern_of_the_default_log_driver_needs_the_syntax_of_re2(cluster):
    async def set_pattern(text):
        request = UpdateClusterRequest(spec=cluster.store.cluster.spec, version=cluster.store.cluster.meta.version)
        request.spec.default_log_driver.name = "json-file"
        request.spec.default_log_driver.options["env-regex"] = text
        await cluster.control.UpdateCluster(request, None)

    await set_pattern("^KEY")
    with refused(InvalidArgument, "invalid env-regex …"):
        await set_pattern("^(?!KEY)")


async def test_the_tasks_of_the_largest_stored_spec_can_be_replaced(cluster):
    spec = service_spec("web", of_size(745_000)).task
    old, other, new = (Task(id=name, spec=spec) for name in ("old", "other", "new"))
    assert await commit(cluster.store, [Group("web", create=[one]) for one in (old, other)]) == (set(), set())
    replacement = Group("web", create=[new], update=list(cluster.store.tasks))
    assert await commit(cluster.store, [replacement]) == (set(), set())


@pytest.mark.parametrize(
    "templates",
    [
        ["{{range 8000}}{{end}}"] * 3,  # The limit is for all templates together.
        ["{{range 400}}{{range 400}}{{end}}{{end}}"],
        ['{{range len (printf "%9999s" "")}}{{range len (printf "%99s" "")}}{{end}}{{end}}'],
        ['{{range 100}}{{$x := pad "a" 1000000 0}}{{end}}'],  # Few steps, each with much text.
        ['{{$x := "a"}}{{range 23}}{{$x = print $x $x}}{{end}}'],
    ],
)
async def test_templates_that_can_take_long_are_refused(cluster, templates):
    with refused(InvalidArgument, TOO_SLOW):
        await create_service(cluster, "web", variables(*templates))


async def test_the_templates_that_managers_expand_have_a_small_limit(cluster):
    with refused(InvalidArgument, TOO_SLOW):
        await create_service(cluster, "web", sources(*["{{range 400}}{{end}}"] * 3))
    await create_service(cluster, "web", sources(*["-{{.Service.Name}}-{{.Task.Slot}}"] * 50))


async def test_a_log_pattern_needs_the_syntax_of_re2(cluster):
    with refused(InvalidArgument, "invalid env-regex …"):
        await create_service(cluster, "web", log_pattern("^(?!SECRET)"))
    await create_service(cluster, "web", log_pattern("^([A-Z]+_?)+_ID$"))


async def test_many_ordinary_templates_are_accepted(cluster):
    loops = (
        "{{range $key, $value := .Service.Labels}}{{$key}}={{json $value}},{{end}}",
        '{{range split .Node.Labels.zones ","}}{{range split . ":"}}{{upper .}}{{end}}{{end}}',
        '{{range 100}}{{printf "db-%03d," .}}{{end}}',
    )
    plain = ["{{.Service.Name}}-{{.Task.Slot}}"] * 1000
    labels = {f"label{number}": "x" * 500 for number in range(20)}
    await create_service(cluster, "web", variables(*loops, *plain), lambda spec: spec.annotations.labels.update(labels))


@pytest.mark.parametrize(
    "template", ["{{" + "a" * 100_000, "{{ ? " + "a" * 100_000 + "}}", "{{." + "a" * 100_000 + "}}"], ids=len
)
async def test_a_refused_template_is_not_quoted_whole(cluster, template):
    with pytest.raises(InvalidArgument, match="not a valid template") as caught:
        await create_service(cluster, "web", variables(template))
    assert len(str(caught.value)) < 600
