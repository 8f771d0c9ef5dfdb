"""The dashboard's pages and forms, tested without a browser."""

import asyncio
import re
from collections.abc import AsyncIterator
from contextlib import aclosing

import pytest

from flota.cli.arguments.log_options import LogFlags
from flota.client.errors import ClientError
from flota.client.services import change
from flota.dashboard import serving
from flota.dashboard.state.cluster import Tables, Watched
from flota.rpc.errors import NotFound, Unavailable
from flota.specs.rollout.updates import is_paused
from flota.v1.control_pb2 import UpdateNodeRequest
from flota.v1.logs_pb2 import LogContext, LogMessage, LogStream, SubscribeLogsMessage
from flota.v1.types_pb2 import NodeAvailability, NodeRole
from tests.unit.dashboard.conftest import Site
from tests.unit.dashboard.forms import Forms

SHOP = """services:
  web:
    image: web:1
    deploy: {replicas: 2}
configs: {motd: {content: "<b>hello</b>"}}
"""


async def test_all_pages_render_and_unknown_names_are_escaped(site: Site) -> None:
    await site.create("web")
    task = next(iter(site.cluster.tables.tasks))
    await site.shows("/", "Everything runs")
    paths = ("/services", "/services/web", "/services/web/logs", "/services/web/placement", "/nodes", "/nodes/w1",
             f"/tasks/{task}", f"/tasks/{task}/shell", "/resources/networks", "/resources/secrets",
             "/resources/configs", "/resources/volumes", "/resources/backups", "/stacks", "/new-stack",
             "/services/web?range=6h", "/?range=24h", "/nodes/w1?since=1&until=1", "/history")  # fmt: skip
    for path in paths:
        text = await site.get(path)
        assert "</html>" in text
        assert "style=" not in text
        assert "<!--" not in text
    assert "No service is called nope" in await site.get("/services/nope", 404)
    assert "No service is called &lt;b&gt;" in await site.get("/services/%3Cb%3E", 404)


async def test_scale_restart_stop_start(site: Site) -> None:
    await site.create("web")
    assert "web is scaled to 4" in await site.press("/services/web", "Scale", replicas="4")
    await site.until(lambda: site.running("web") == 4)
    assert "a whole number is needed" in await site.post("/services/web/scale", replicas="-1")
    before = set(site.cluster.tables.tasks)
    await site.press("/services/web", "Restart")
    await site.until(lambda: set(site.cluster.tables.tasks) > before)
    assert "web is stopped" in await site.press("/services/web", "Stop")
    await site.until(lambda: site.running("web") == 0)
    assert "Stopped" in await site.get("/services/web")
    page = await site.press("/services/web", "Scale", replicas="3")
    assert ("web is stopped. The change is saved" in page, "is scaled" in page) == (True, False)
    await site.press("/services/web", "Start")
    await site.until(lambda: site.running("web") == 3)


async def test_scaling_to_the_current_count_does_not_resume_a_failed_update(site: Site) -> None:
    await site.create("web")
    await change(site.cluster.session, "web", lambda spec: setattr(spec.task.container, "image", "crash"))
    await site.until(lambda: is_paused(site.daemon.cluster.service("web")))
    paused = site.daemon.cluster.service("web").update_status
    assert "web is scaled to 2" in await site.post("/services/web/scale", replicas="2")
    assert site.daemon.cluster.service("web").update_status == paused


async def test_roll_back_to_a_revision_with_its_differences(site: Site) -> None:
    await site.create("web")
    await site.post("/services/web/scale", replicas="3")
    text = await site.get("/services/web/revisions")
    assert "deploy.replicas" in text
    assert "<del>2</del><ins>3</ins>" in text
    assert "<del>3</del><ins>2</ins>" in text.partition("Go back to 1")[2]
    assert "goes back to revision 1" in await site.press("/services/web/revisions", "Roll back to 1")
    await site.until(lambda: site.running("web") == 2)


async def test_a_button_or_a_webhook_updates_to_the_newest_image(site: Site) -> None:
    site.daemon.agent.registry = {"shop/web:1": "sha256:" + "1" * 64}
    await site.create("web", "shop/web:1")
    assert "web is updated to the newest image" in await site.press("/services/web", "Update image")
    assert "web has the newest image" in await site.press("/services/web", "Update image")
    page = await site.press("/services/web", "Create a webhook")
    address = re.findall(r"curl -X POST (\S+)</code>", page)[0]
    await site.until(lambda: "/hook/remove" in page or site.cluster.tables.configs)
    # A CI job calls the webhook without a session.
    site.client.cookie_jar.clear()
    site.daemon.agent.registry = {"shop/web:1": "sha256:" + "2" * 64}
    async with site.client.post(address) as answer:
        assert await answer.json() == {"updated": True}
    assert site.daemon.cluster.service("web").spec.task.container.image.endswith("2222")
    async with site.client.post(address + "x") as answer:
        assert answer.status == 404


async def test_a_removed_service_leaves_no_webhook(site: Site) -> None:
    await site.create("web")
    await site.press("/services/web", "Create a webhook")
    await site.until(lambda: site.cluster.tables.configs)
    assert "type web to remove it" in await site.post("/services/web/remove", name="")
    await site.post("/services/web/remove", name="web")
    await site.until(lambda: not site.cluster.tables.configs and not site.cluster.tables.services)


async def test_a_stack_is_planned_deployed_rolled_back_and_removed(site: Site) -> None:
    page = await site.post("/plan", name="shop", text=SHOP, new="1")
    assert "The plan: 3 to create" in page
    assert not site.daemon.cluster.store.services.by_name("shop_web")
    await site.post("/deploy", name="shop", text=SHOP)
    await site.until(lambda: site.running("shop_web") == 2)
    assert "Creating service shop_web" in await site.get("/stacks/shop")
    assert "replicas: 2" in await site.get("/stacks/shop/edit")
    page = await site.post("/plan", name="shop", text=SHOP.replace("replicas: 2", "replicas: 1"))
    assert "<del>2</del><ins>1</ins>" in page
    plan = re.findall(r'name="plan" value="(\w+)"', page)[0]
    await site.post("/deploy", name="shop", text=SHOP.replace("replicas: 2", "replicas: 1"), plan=plan)
    await site.until(lambda: site.running("shop_web") == 1)
    assert "goes back to revision 1" in await site.confirm(await site.post("/stacks/shop/rollback", revision="1"))
    await site.until(lambda: site.running("shop_web") == 2)
    assert "type shop to remove it" in await site.post("/stacks/shop/remove", name="sho")
    await site.post("/stacks/shop/remove", name="shop")
    await site.until(lambda: not site.cluster.tables.services)


async def test_a_plan_names_a_network_that_a_service_joins(site: Site) -> None:
    await site.post("/deploy", name="shop", text=SHOP)
    await site.until(lambda: site.running("shop_web") == 2)
    text = SHOP.replace("    deploy", "    networks: [default, inner]\n    deploy") + "networks: {inner: {}}\n"
    page = await site.post("/plan", name="shop", text=text)
    assert re.search(r"<dt>networks.shop_inner</dt>\s*<dd><ins>added", page)


async def test_only_the_plan_that_was_shown_is_deployed(site: Site) -> None:
    def digest(page: str) -> str:
        return page.partition('name="plan" value="')[2].partition('"')[0]

    shown = digest(await site.post("/plan", name="shop", text=SHOP))
    edited = SHOP.replace("replicas: 2", "replicas: 1")
    page = await site.post("/deploy", name="shop", text=edited, plan=shown)
    assert "Nothing was deployed: the plan has changed since it was shown." in page
    assert not site.daemon.cluster.store.services.by_name("shop_web")
    await site.post("/deploy", name="shop", text=edited, plan=digest(page))
    await site.until(lambda: site.running("shop_web") == 1)


async def test_a_refused_plan_has_no_deploy_button(site: Site) -> None:
    assert 'formaction="/deploy"' in await site.post("/plan", name="shop", text=SHOP)
    text = SHOP.replace("    deploy", "    secrets: [key]\n    deploy") + "secrets: {key: {external: true}}\n"
    page = await site.post("/plan", name="shop", text=text)
    assert ("1 refused" in page, 'formaction="/deploy"' in page) == (True, False)


@pytest.mark.parametrize("path", ["/plan", "/deploy"])
async def test_the_edited_file_is_kept_when_the_managers_fail(
    site: Site, monkeypatch: pytest.MonkeyPatch, path: str
) -> None:
    async def fail(*_: object, **__: object) -> None:
        raise ClientError("the leader is gone")

    monkeypatch.setattr("flota.client.stacks.actions.plan", fail)
    page = await site.post(path, name="shop", text=f"{SHOP}# my work", plan="shown")
    assert ("The leader is gone" in page, "# my work" in page) == (True, True)


async def test_a_stack_from_the_editor_cannot_read_local_files_or_variables(site: Site) -> None:
    text = SHOP + "secrets: {a: {file: /etc/hostname}, b: {environment: HOME}}\n"
    assert "cannot read /etc/hostname" in await site.post("/plan", name="shop", text=text)
    text = SHOP + "secrets: {b: {environment: HOME}}\n"
    assert "HOME" in (page := await site.post("/plan", name="shop", text=text))
    assert "The plan" not in page
    assert "compose.yml:3" in await site.post("/plan", name="shop", text="services:\n  web:\n    imag: x\n")


async def test_nodes_are_drained_labelled_promoted_and_added(site: Site) -> None:
    assert "w1 is drained" in await site.confirm(await site.press("/nodes/w1", "Drain"))
    assert site.daemon.cluster.node("w1").spec.availability == NodeAvailability.NODE_AVAILABILITY_DRAIN
    assert "Nothing runs here" in await site.get("/nodes/w1")
    await site.press("/nodes/w1", "Activate")
    assert site.daemon.cluster.node("w1").spec.availability == NodeAvailability.NODE_AVAILABILITY_ACTIVE
    await site.press("/nodes/w1", "Add", label="zone=a")
    assert site.daemon.cluster.node("w1").spec.annotations.labels["zone"] == "a"
    assert "KEY" in await site.post("/nodes/w1/label", label="=")
    await site.confirm(await site.press("/nodes/w1", "Promote to manager"))
    assert site.daemon.cluster.node("w1").spec.desired_role == NodeRole.NODE_ROLE_MANAGER
    action, fields = Forms(await site.get("/nodes/m1")).by_button["Demote to worker"]
    assert (action.endswith("/role"), fields["role"]) == (True, "worker")
    assert "SWMTKN" not in await site.get("/nodes")
    assert "flota swarm join --token SWMTKN-1-" in await site.press("/nodes", "Add a worker")


async def test_the_placement_page_counts_the_eligible_nodes(site: Site) -> None:
    await site.create("web")
    stored = site.daemon.cluster.node("w2")
    stored.spec.availability = NodeAvailability.NODE_AVAILABILITY_PAUSE
    request = UpdateNodeRequest(node_id=stored.id, version=stored.meta.version, spec=stored.spec)
    await site.cluster.session.control.UpdateNode(request)
    text = await site.get("/services/web/placement")
    assert "2 of 3 nodes would take it" in text


async def test_logs_are_text_and_can_be_searched(site: Site) -> None:
    await site.create("web")
    task = next(each for each in site.cluster.tables.tasks.values())
    context = LogContext(service_id=task.service_id, task_id=task.id, node_id=task.node_id)
    lines = [b"\x1b[31m<b>red</b>\x1b[0m\n"]
    messages = [LogMessage(context=context, stream=LogStream.LOG_STREAM_STDOUT, data=line) for line in lines]
    site.daemon.logs.answers = [[SubscribeLogsMessage(messages=messages)]]
    async with aclosing(log_events(site, f"service={task.service_id}&q=RED")) as events:
        told = await anext(events)
    assert [line[4] for line in told["lines"]] == ["<b>red</b>"]
    asked = site.daemon.logs.requests[0]
    assert (asked.options.text, asked.options.archived, asked.selector.service_name) == ("RED", True, "web")
    assert asked.options.ignore_case


async def log_events(site: Site, query: str) -> AsyncIterator[dict]:
    async with asyncio.timeout(30), aclosing(site.events(f"/lines?{query}")) as events:
        async for _, data in events:
            yield data


async def test_the_page_its_download_and_the_command_search_alike(site: Site) -> None:
    for text in ("ärger", "error"):
        site.daemon.logs.answers = [[SubscribeLogsMessage(warnings=["first answer"])], []]
        async with aclosing(log_events(site, f"name=gone&q={text}")) as events:
            await anext(events)
        await site.get(f"/lines/download?name=gone&q={text}")
        command = LogFlags(grep=(text,), ignore_case=True).request()
        for asked in (request.options for request in site.daemon.logs.requests[-2:]):
            assert (asked.text, asked.search, asked.ignore_case) == (command.text, command.search, True)
            assert (asked.archived, asked.HasField("tail"), bool(asked.text)) == (True, False, text.isascii())


async def test_the_log_page_learns_that_a_search_is_over_and_that_a_node_has_returned(site: Site) -> None:
    lost = SubscribeLogsMessage(warnings=["w1 is down"], progress={"warnings": ["w1 is down"]})
    returned = SubscribeLogsMessage(progress={"caught_up": True})
    for answers, expected in (([lost], (False, ["w1 is down"])), ([lost, returned], (True, []))):
        site.daemon.logs.answers = [answers]
        async with aclosing(log_events(site, "name=gone&q=nothing")) as events:
            await anext(told async for told in events if (told["caughtUp"], told["notes"]) == expected)


@pytest.mark.parametrize(("count", "length", "reached_tail", "cut"), [(100, 4007, 100, 7), (99, 4000, 0, 0)])
async def test_the_log_page_learns_what_is_left_out(site: Site, count, length, reached_tail, cut) -> None:
    texts = ["\x1b[1mä" * length, *["short"] * (count - 1)]
    lines = [LogMessage(context=LogContext(task_id="t1"), data=f"{text}\n".encode()) for text in texts]
    site.daemon.logs.answers = [[SubscribeLogsMessage(messages=lines)]]
    async with aclosing(log_events(site, "name=gone")) as events:
        told = await anext(events)
    assert (told["lines"][0][4:], told["reachedTail"]) == (["ä" * 4000, cut], reached_tail)


@pytest.mark.parametrize(
    ("later", "lines", "previews"),
    [
        ({"data": b"Loading..", "preview": True}, [], ["Loading.."]),
        ({"data": b"Loading. done\n"}, ["Loading. done"], []),
        ({"data": b"Loading. failed", "is_last": True}, ["Loading. failed"], []),
        ({"data": b"the first part of a long line"}, [], ["Loading."]),
    ],
)
async def test_the_log_page_shows_a_line_without_a_newline_once(site: Site, later, lines, previews) -> None:
    parts = ({"data": b"Loading.", "preview": True}, later)
    messages = [LogMessage(context=LogContext(task_id="t1"), **part) for part in parts]
    site.daemon.logs.answers = [[SubscribeLogsMessage(messages=messages)]]
    async with aclosing(log_events(site, "name=gone")) as events:
        told = await anext(events)
    assert [[row[4] for row in told[kind]] for kind in ("lines", "previews")] == [lines, previews]
    assert site.daemon.logs.requests[0].options.previews


async def test_logs_of_a_removed_service_are_found_by_name(site: Site) -> None:
    assert 'value="gone"' in await site.get("/logs?name=gone")
    line = LogMessage(context=LogContext(task_id="t1", service_name="gone", slot=2), data=b"cause\n")
    site.daemon.logs.answers = [[SubscribeLogsMessage(messages=[line], warnings=["node w1 is down"])]]
    async with aclosing(log_events(site, "name=gone")) as events:
        told = await anext(events)
    assert (told["lines"][0][1], told["lines"][0][4], told["notes"]) == ("gone.2", "cause", ["node w1 is down"])
    assert site.daemon.logs.requests[0].selector.stack == "gone"


async def test_a_downloaded_log_has_whole_lines_and_says_what_is_missing(site: Site) -> None:
    context, long = LogContext(task_id="t1", service_name="gone", slot=2, node_id="n1"), "x" * 20_000
    lines = [LogMessage(context=context, data=data) for data in (b"\x1b[31mred\n", long.encode())]
    interrupted = [SubscribeLogsMessage(messages=lines, warnings=["w1 is down"]), Unavailable("no leader")]
    site.daemon.logs.answers = [interrupted, [NotFound("lost")]]
    async with site.client.get(site.url("/lines/download?name=gone")) as answer:
        assert answer.content_disposition.filename == "gone.log"
        assert (await answer.text()).splitlines() == [
            "1970-01-01T00:00:00Z gone.2@n1 | red",
            f"1970-01-01T00:00:00Z gone.2@n1 | {long}",
            "Warning: w1 is down",
            "Warning: the log is incomplete: lost",
        ]
    options = site.daemon.logs.requests[0].options
    assert (options.follow, options.HasField("tail"), options.archived) == (False, False, True)
    await site.get("/lines/download?name=unknown", 404)
    await site.get("/lines/download", 400)


async def test_the_event_stream_sends_the_page_and_then_updates(site: Site) -> None:
    await site.create("web")
    async with aclosing(site.events("/services/web")) as events:

        async def next_parts() -> dict[str, str]:
            return (await anext(events))[1]

        assert set(await next_parts()) == {""}
        await site.cluster.session.control.UpdateNode(_paused(site))
        await site.post("/services/web/scale", replicas="3")
        async with asyncio.timeout(10):
            while "web.3" not in str(await next_parts()):
                pass


async def test_the_event_stream_does_not_resend_an_unchanged_page(site: Site) -> None:
    await site.create("web")

    async def first_event(path: str) -> tuple:
        page = re.findall(r'data-live="([^"]+)"', await site.get(path))[0]
        async with aclosing(site.events(f"{path}?page={page}")) as events:
            return await anext(events)

    for path in ("/", "/services", "/services/web", "/nodes/w1", "/stacks"):
        async with asyncio.timeout(10):
            # Events of the new tasks may arrive between the page request and the stream request.
            while await first_event(path) != ("live", {}):
                pass


def _paused(site: Site) -> UpdateNodeRequest:
    node = site.daemon.cluster.node("w2")
    return UpdateNodeRequest(node_id=node.id, version=node.meta.version, spec=node.spec)


async def test_pages_wait_for_the_first_cluster_state_or_return_503(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    await site.create("web")
    known, site.cluster.tables = site.cluster.tables, Tables()
    with monkeypatch.context() as patched:
        patched.setattr(serving, "_FIRST_STATE_SECONDS", 0)
        for path in ("/", "/services/web", f"/enter/{site.server.app[serving.VISITORS].new_link()}"):
            assert "The cluster does not answer" in await site.get(path, 503)
    early = asyncio.create_task(site.get("/services/web"))
    await site.get("/assets/none/none", 404)
    site.cluster.tables = known
    site.cluster.touch()
    assert "web.1" in await early


async def test_a_live_page_is_notified_when_the_managers_are_unreachable(site: Site) -> None:
    await site.create("web")
    async with aclosing(site.events("/services/web/placement")) as events:
        await anext(events)
        await asyncio.to_thread(site.daemon.run, site.daemon._server.stop(0))
        await anext(event async for event, _ in events if event == "unanswered")


async def test_pages_show_the_last_known_state_when_the_managers_are_unreachable(site: Site) -> None:
    await site.create("web")
    await asyncio.to_thread(site.daemon.run, site.daemon._server.stop(0))
    await site.until(lambda: site.cluster.stale_reason)
    text = await site.get("/")
    assert "This may be old" in text
    assert "2 tasks of 1 service" in text


async def test_a_reader_of_changes_ends_when_it_is_cancelled_during_a_change() -> None:
    cluster = Watched(None)
    for turns in range(3):
        changes = cluster.changes(60)
        await anext(changes)
        reader = asyncio.ensure_future(anext(changes))
        await asyncio.sleep(0)
        cluster.touch()
        for _ in range(turns):
            await asyncio.sleep(0)
        was_waiting = reader.cancel()
        await asyncio.wait([reader])
        await changes.aclose()
        assert reader.cancelled() == was_waiting
