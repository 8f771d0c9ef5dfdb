"""The service page, its statistics, and the forms for secrets and configs."""

import asyncio
import re

import pytest

from flota.client import services
from flota.dashboard.services import service_details
from flota.dashboard.state.view_models import view_service
from flota.reverse_proxy.model import Target
from flota.reverse_proxy.traffic import route_counters
from flota.specs.task_states import RELEASE_SLOT, RUN_SLOTS
from flota.v1.control_pb2 import GetConfigRequest
from flota.v1.objects_pb2 import Service, Task
from flota.v1.releases_pb2 import CanaryConfig, Gate
from flota.v1.routes_pb2 import HttpRoute
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.tasks_pb2 import RouteStats
from flota.v1.types_pb2 import TaskState
from tests.unit.cli.stacks import QUICK
from tests.unit.dashboard.conftest import Site


def test_the_reverse_proxy_counts_requests_by_route() -> None:
    route = HttpRoute(host="a.test", path="/api")
    header = "# pxname,hrsp_1xx,hrsp_2xx,hrsp_3xx,hrsp_4xx,hrsp_5xx,hrsp_other,rtime\n"
    text = f"{header}{Target('', route, {}).backend},0,7,0,1,2,0,30\nnobody,0,0,0,9,0,0,0\n"
    expected = RouteStats(service_id="s", route="a.test/api", requests=10, errors=2, latency_seconds=0.03)
    assert route_counters(text, [Target("web", route, {}, "s")]) == [expected]


def test_last_crash_returns_the_newest_crash_with_its_signal() -> None:
    def task(name: str, at: int, code: int) -> Task:
        status = {"state": TaskState.TASK_STATE_FAILED, "timestamp": {"seconds": at}, "container": {"exit_code": code}}
        return Task(id=name, status=status)

    crash = service_details.last_crash([task("a", 10, 1), task("b", 20, 137)], 0)
    assert (crash.task_id, crash.status, crash.count_of_failed) == ("b", "exit code 137 (SIGKILL)", 2)
    assert service_details.last_crash([task("a", 10, 1)], 15) is None
    ended = Task(status={"state": TaskState.TASK_STATE_COMPLETE, "timestamp": {"seconds": 10}})
    assert service_details.last_crash([ended], 0) is None
    assert service_details.last_crash([ended], 0, should_run=True).status == "exit code 0"
    ended.slot = RELEASE_SLOT
    assert service_details.last_crash([ended], 0, should_run=True) is None
    ended.status.state = TaskState.TASK_STATE_FAILED
    assert service_details.last_crash([ended], 0, should_run=True) is not None


@pytest.mark.parametrize("state", ["RUNNING", "COMPLETE", "FAILED"])
def test_a_one_off_task_is_neither_a_replica_nor_a_crash(state: str) -> None:
    service = Service(id="s", spec={"annotations": {"name": "web"}, "replicated": {"replicas": 1}})
    task = Task(id="t", service_id="s", slot=RUN_SLOTS + 1, desired_state="TASK_STATE_COMPLETE")
    task.status.state, task.status.message = f"TASK_STATE_{state}", "ended"
    task.status.timestamp.GetCurrentTime()
    view = view_service(service, [task], {}, 0)
    assert (view.words, view.has_crashed) == ("0 of 1 running", False)
    assert service_details.last_crash([task], 0, should_run=True) is None


async def test_the_page_has_the_spec_and_a_canary(site: Site) -> None:
    await site.create("web")
    changed = Service()
    changed.CopyFrom(next(iter(site.cluster.tables.services.values())))
    container = changed.spec.task.container
    container.env.extend(["MODE=fast", "DB=postgres://a:b@db/x"])
    container.mounts.add(source="/etc/web", target="/data", read_only=True)
    changed.spec.task.resources.limits.nano_cpus = 500_000_000
    changed.spec.canary.steps.add(percent=10)
    counts = {"canary": {"requests": 200, "errors": 5}, "baseline": {"requests": 1800, "seconds": 36}}
    changed.gate.CopyFrom(Gate(stage=Gate.STAGE_CANARY, percent=10, **counts))
    site.cluster.tables.put("service", changed)
    page = await site.get("/services/web")
    for text in ("<dd>fast", "show</summary>postgres", "0.5 CPU", "read-only", "5 (2.5 %)", "20 ms", "/web/abort"):
        assert text in page
    assert "<script>alert" not in page


@pytest.mark.parametrize(("verb", "said"), [("promote", "update of web begins"), ("abort", "keeps its old version")])
async def test_promote_and_abort_apply_only_to_the_canary_that_was_shown(site: Site, verb: str, said: str) -> None:
    async def shown(image: str) -> str:
        def update(spec: ServiceSpec) -> None:
            spec.task.container.image = image
            spec.canary.CopyFrom(CanaryConfig(steps=[{"percent": 50}]))
            del spec.routes[:]
            spec.routes.add(host="web.example.com")

        new = await services.change(site.cluster.session, "web", update)
        await site.until(lambda: site.cluster.tables.services[new.id].spec.task.container.image == image)
        return re.findall(r'name="attempt" value="(\d+)"', await site.get("/services/web"))[0]

    await site.create("web")
    first = await shown("web:2")
    await shown("web:3")
    assert "web has another canary by now" in await site.post(f"/services/web/{verb}", attempt=first)
    page = await site.press("/services/web", f"{verb.capitalize()} the canary")
    if verb == "abort":
        assert "<del>web:3</del>" in page
        page = await site.confirm(page)
    assert said in page


async def test_a_secret_of_the_previous_spec_is_in_use_during_a_canary(site: Site) -> None:
    def drop_the_secret(spec: ServiceSpec) -> None:
        del spec.task.container.secrets[:]
        spec.canary.steps.add(percent=50)
        spec.routes.add(host="web.example.com")

    await site.deploy(
        QUICK + "services: {web: {<<: *quick, image: web, secrets: [key]}}\nsecrets: {key: {content: abc}}"
    )
    await services.change(site.cluster.session, "shop_web", drop_the_secret)
    await site.until(lambda: any(service.gate.stage for service in site.cluster.tables.services.values()))
    page = await site.get("/resources/secrets")
    assert ('href="/services/shop_web"' in page, "/remove" in page, "/rotate" in page) == (True, False, False)


@pytest.mark.parametrize("kind", ["secrets", "configs"])
async def test_a_rotation_updates_the_services_and_keeps_the_file_name(site: Site, kind: str) -> None:
    word, session = kind.removesuffix("s"), site.cluster.session
    await site.create("web")
    assert "the content is empty" in await site.post(f"/resources/{kind}", name="key")
    assert "key is created" in await site.post(f"/resources/{kind}", name="key", content="first")
    await site.until(lambda: getattr(site.cluster.tables, kind))
    [old] = getattr(site.cluster.tables, kind)

    def use(spec: ServiceSpec) -> None:
        getattr(spec.task.container, kind).add(**{f"{word}_id": old, f"{word}_name": "key", "file": {"name": "key"}})

    def used():
        return getattr(next(iter(site.cluster.tables.services.values())).spec.task.container, kind)

    await services.change(session, "web", use)
    await site.until(used)
    page = await site.post(f"/resources/{kind}/{old}/rotate", content="second\r\nline")
    assert "key.2 is created, and the update of web has begun" in page
    await site.until(lambda: getattr(used()[0], f"{word}_id") != old)
    assert (getattr(used()[0], f"{word}_name"), used()[0].file.name) == ("key.2", "key")
    assert "it is replaced by key.2" in await site.post(f"/resources/{kind}/{old}/rotate", content="third")
    if kind == "configs":
        stored = await session.control.GetConfig(GetConfigRequest(config_id=used()[0].config_id))
        assert stored.config.spec.data == b"second\nline"


async def test_a_secret_that_a_label_names_is_neither_rotated_nor_offered_for_removal(site: Site) -> None:
    await site.create("web")
    await site.post("/resources/secrets", name="staff", content="first")
    labels = {"traefik.http.middlewares.in.basicauth.usersfile": "/run/secrets/staff"}
    await services.change(site.cluster.session, "web", lambda spec: spec.annotations.labels.update(labels))
    tables = site.cluster.tables
    await site.until(lambda: tables.secrets and any(one.spec.annotations.labels for one in tables.services.values()))
    [secret] = tables.secrets
    assert f"{secret}/r" not in await site.get("/resources/secrets")
    assert "named in a label of web" in await site.post(f"/resources/secrets/{secret}/rotate", content="second")
    assert len(tables.secrets) == 1


async def test_logging_out_closes_open_event_streams(site: Site) -> None:
    async with asyncio.timeout(30), site.client.ws_connect(site.url("/nodes")) as socket:
        await socket.receive_json()
        await site.post("/leave")
        async for _ in socket:
            pass


async def test_table_cells_have_labels_for_the_mobile_layout(site: Site) -> None:
    await site.create("web")
    for path in ("/services", "/services/web", "/nodes", "/nodes/w1", "/resources/networks", "/audit"):
        for head, body in re.findall(r'class="rows".*?<thead>(.*?)</thead>(.*?)</tr>', await site.get(path), re.S):
            labels = re.findall(r"<th(?: [^>]*)?>(?:<a [^>]*>)?([^<]+)<", head)[1:]
            assert re.findall(r'data-label="([^"]+)"', body) == labels, path
