"""An action shows its consequences before it changes anything, and then reports what has really happened."""

import asyncio
import copy
import html
import re

import pytest

from flota.cli.main import main
from flota.client.services import change
from flota.dashboard.rendering.actions import JOBS
from flota.dashboard.services.image_updates import take_newest
from flota.v1.control_pb2 import CreateSecretRequest
from flota.v1.stack_pb2 import Release
from flota.v1.types_pb2 import NodeAvailability, NodeRole, NodeState
from flota.v1.users_pb2 import UserRole
from tests.unit.dashboard.conftest import Site
from tests.unit.dashboard.forms import Forms
from tests.unit.dashboard.logins import log_in
from tests.unit.dashboard.registry import digest
from tests.unit.dashboard.routed import routed

__all__ = ["routed"]
pytestmark = pytest.mark.slow

SECRET = "    secrets: [key]\nsecrets: {key: {content: a}}\n"


def file(image: str = f"web:1@{digest(1)}", more: str = "", constraint: str = "node.id != none") -> str:
    return f"""services:
  web:
    image: {image}
    deploy:
      placement: {{constraints: [{constraint}]}}
      restart_policy: {{delay: 1ms}}
      rollback_config: {{monitor: 1ms}}
      update_config: {{monitor: {"1m" if image.startswith("crash") else "1ms"}}}
{more}"""


CRASHING = file(f"crash@{digest(9)}")
ALL_AT_ONCE = file("web:1", "      replicas: 2\n    ports: ['81:80']").replace(
    "update_config: {", "update_config: {parallelism: 0, order: stop-first, "
)


@pytest.fixture
def flota(site: Site, capfd):
    """Run a command, and return its status and its standard error."""

    async def run(command: str) -> tuple[int, str]:
        capfd.readouterr()
        status = await asyncio.to_thread(main, ["-H", site.daemon.host, *command.split()])
        return status, capfd.readouterr().err

    return run


async def finished(site: Site) -> str:
    """Wait for the stack's job, and return the stack's page."""
    await site.server.app[JOBS].of("stack shop").task
    return html.unescape(await site.get("/stacks/shop"))


async def test_a_drain_warns_and_then_asks(site: Site) -> None:
    await site.deploy(file(constraint="node.hostname == w1"))
    assert "data-ask" not in await site.get("/nodes/w1")
    question = await site.press("/nodes/w1", "Drain")
    assert re.search(r"(?s)keep w1 active until one can.*Move all tasks away from w1\?", question)
    assert site.daemon.cluster.node("w1").spec.availability == NodeAvailability.NODE_AVAILABILITY_ACTIVE
    page = await site.confirm(question)
    assert ("w1 is drained" in page, "keep w1 active" in page) == (True, False)
    assert 'class="warning"' not in await site.press("/nodes/w2", "Drain")


async def test_a_confirmation_does_not_cover_a_consequence_that_came_later(site: Site) -> None:
    question = await site.press("/nodes/w1", "Drain")
    await site.deploy(file(constraint="node.hostname == w1"))
    assert "keep w1 active" in await site.confirm(question)
    assert site.daemon.cluster.node("w1").spec.availability == NodeAvailability.NODE_AVAILABILITY_ACTIVE


async def test_a_label_that_a_task_needs_changes_only_after_a_warning(site: Site) -> None:
    assert "w1 has the label zone" in await site.post("/nodes/w1/label", label="zone=a")
    await site.deploy(file(constraint="node.labels.zone == a"))
    for fields in ({"label": "zone=b"}, {"remove": "zone"}):
        question = await site.post("/nodes/w1/label", **fields)
        assert "only w1 matches its placement" in question
        assert site.daemon.cluster.node("w1").spec.annotations.labels["zone"] == "a"
    assert "w1 has no label zone" in await site.confirm(question)


async def test_the_removal_of_a_node_is_refused_or_asked_for(site: Site) -> None:
    assert "not down" in await site.post("/nodes/w1/remove")
    node = copy.deepcopy(site.daemon.cluster.node("w1"))
    node.status.state = NodeState.NODE_STATE_DOWN
    site.daemon.run(site.daemon.cluster.put(node))
    question = await site.post("/nodes/w1/remove")
    assert site.daemon.cluster.store.nodes.get(node.id)
    assert "w1 is removed" in await site.confirm(question)


async def test_a_second_manager_is_a_risk_and_a_third_is_not(site: Site, flota) -> None:
    risk = "two managers: if either fails, nothing can be changed"
    assert "last manager" in await site.press("/nodes/m1", "Demote to worker")
    question = await site.press("/nodes/w1", "Promote to manager")
    assert risk in question
    assert site.daemon.cluster.node("w1").spec.desired_role == NodeRole.NODE_ROLE_WORKER
    await site.confirm(question)
    promoted = site.daemon.cluster.node("w1")
    await site.until(lambda: site.cluster.tables.nodes[promoted.id].spec.desired_role == NodeRole.NODE_ROLE_MANAGER)
    assert 'class="warning"' not in await site.press("/nodes/w2", "Promote to manager")
    assert await flota("node promote w2") == (0, "")
    assert risk in (await flota("node demote w2"))[1]


@pytest.mark.parametrize(("path", "fields"), [("role", {"role": "viewer"}), ("remove", {})])
async def test_admins_are_asked_before_they_lock_themselves_out(routed: Site, path: str, fields) -> None:
    await log_in(routed, "ada", "admin")
    assert "no other user is an admin" in await routed.post(f"/users/ada/{path}", **fields)
    assert routed.daemon.cluster.store.cluster.users["ada"].role == UserRole.USER_ROLE_ADMIN
    await log_in(routed, "ben", "admin")
    question = await routed.post(f"/users/ben/{path}", **fields)
    assert ("another admin can" in question, "no other user" in question) == (True, False)
    assert "ada is " in await routed.post(f"/users/ada/{path}", **fields)


async def test_a_rollback_names_the_image_that_goes_back(site: Site, flota) -> None:
    site.daemon.agent.registry = {"web:1": digest(1)}
    await site.deploy(file("web:1"))
    site.daemon.agent.registry = {"web:1": digest(2)}
    await take_newest(site.cluster.session, "shop_web", by_webhook=True)
    await site.until(lambda: site.daemon.cluster.service("shop_web").update_status.completed_at.seconds)
    await site.deploy(CRASHING, fails=True)
    question = await site.press("/stacks/shop", "Roll back")
    assert re.search(r"goes back from crash\S+ to web:1@\S*1111\S*, not to web:1@\S*2222", question)
    assert f"<ins>web:1@{digest(1)}</ins>" in question
    assert site.daemon.cluster.service("shop_web").spec.task.container.image.startswith("crash")
    for flags in ("--dry-run", "-d"):
        assert re.search(r"to web:1@\S*1111\S*, not to web:1@\S*2222", (await flota(f"stack rollback {flags} shop"))[1])
    assert "no longer those that you have confirmed" in await site.confirm(question)


async def test_a_rollback_that_keeps_the_image_names_none(site: Site) -> None:
    await site.deploy(file())
    await site.deploy(file(more="    user: a"))
    question = await site.press("/stacks/shop", "Roll back")
    assert ("<del>a</del>" in question, "image" in question.partition("<main")[2]) == (True, False)


async def test_a_plan_shows_the_changed_part_of_a_long_command(site: Site) -> None:
    script = "    command:\n      - |\n" + "".join(f"        echo step {number}\n" for number in range(60))
    await site.deploy(file(more=f"{script}        exec old\n"))
    page = await site.post("/plan", name="shop", text=file(more=f"{script}        exec new\n"))
    assert re.search("<del>….*exec old.*</del><ins>….*exec new.*</ins>", page)


async def test_a_plan_claims_no_order_of_replacement(site: Site) -> None:
    await site.deploy(ALL_AT_ONCE)
    assert "2 tasks replaced<" in await site.post("/plan", name="shop", text=ALL_AT_ONCE + "\n    user: a")


async def test_scaling_asks_only_if_it_has_a_warning(site: Site) -> None:
    await site.deploy(file().replace("placement: {", "placement: {max_replicas_per_node: 1, "))
    assert "is scaled to 2" in await site.post("/services/shop_web/scale", replicas="2")
    assert "cannot be placed" in await site.post("/services/shop_web/scale", replicas="4")
    assert site.daemon.cluster.service("shop_web").spec.replicated.replicas == 2


@pytest.mark.parametrize("button", ["Restart", "Update image"])
async def test_an_update_that_stops_all_tasks_at_once_asks_first(site: Site, button: str) -> None:
    site.daemon.agent.registry = {"web:1": digest(1)}
    await site.deploy(ALL_AT_ONCE)
    site.daemon.agent.registry = {"web:1": digest(2)}
    before = site.daemon.cluster.service("shop_web").spec
    question = await site.press("/services/shop_web", button)
    assert "all 2 tasks stop before their replacements start" in question
    assert site.daemon.cluster.service("shop_web").spec == before
    await site.confirm(question)
    assert site.daemon.cluster.service("shop_web").spec != before


@pytest.mark.parametrize("is_shared", [True, False])
async def test_the_removal_of_a_stack_fails_as_the_command_does(site: Site, flota, is_shared: bool) -> None:
    await site.deploy(file(more=SECRET))
    await site.create("other", replicas=0)
    used = site.daemon.cluster.service("shop_web").spec.task

    def use(spec) -> None:
        spec.task.container.secrets.extend(used.container.secrets)
        spec.task.networks.add(target=used.networks[0].target)

    if not is_shared:
        await site.press("/stacks/shop", "Remove", name="shop")
        page = await finished(site)
        assert (">Done<" in page, "failed" in page) == (True, False)
        await site.shows("/stacks", "No stack yet")
        return
    await change(site.cluster.session, "other", use)
    question = await site.press("/stacks/shop", "Remove", name="shop")
    assert "secret shop_key cannot be removed: it is in use by other" in question
    assert "network shop_default cannot be removed" in question
    assert "The removal of stack shop has begun" in await site.confirm(question)
    page = await finished(site)
    status, errors = await flota("stack rm shop")
    failures = re.findall("ailed to remove .*", errors)
    assert (status, len(failures), ">Done<" in page) == (1, 2, False)
    assert all(failure in page for failure in failures), page


async def test_a_failed_first_deploy_offers_no_rollback(site: Site) -> None:
    await site.deploy(CRASHING, fails=True)
    page = await site.shows("/stacks/shop", "no earlier version to go back to")
    assert "Abort" not in Forms(page).by_button
    # A page that was opened earlier may still lead here.
    question = await site.post("/stacks/shop/abort")
    assert "a failing service keeps failing" in question
    page = await site.confirm(question)
    assert ("nothing was rolled back" in page, ">Done<" in page) == (True, False)
    assert site.daemon.cluster.store.stacks.by_name("shop").release.state == Release.STATE_FAILED


@pytest.mark.parametrize("is_first", [True, False])
async def test_the_command_says_when_an_abort_rolls_nothing_back(site: Site, flota, is_first: bool) -> None:
    if not is_first:
        await site.deploy(file())
    await site.deploy(CRASHING, fails=True)
    assert ("no earlier version" in (await flota("stack abort -d shop"))[1]) == is_first


async def test_a_deploy_keeps_the_rotation_of_an_external_secret_as_the_page_says(site: Site) -> None:
    spec = {"annotations": {"name": "key"}, "data": b"a"}
    id = (await site.cluster.session.control.CreateSecret(CreateSecretRequest(spec=spec))).secret.id
    text = file(more="    secrets: [key]\nsecrets: {key: {external: true}}\n")
    await site.deploy(text)
    assert "goes back" not in await site.shows("/resources/secrets", "Later deploys keep the new version")
    await site.post(f"/resources/secrets/{id}/rotate", content="b")
    await site.deploy(text + "# again\n")
    assert site.daemon.cluster.service("shop_web").spec.task.container.secrets[0].secret_name == "key.2"


async def test_the_rest_of_a_stack_without_services_can_be_removed(site: Site) -> None:
    await site.deploy(file(more=SECRET))
    # As if the stack had been deployed elsewhere.
    site.server.app[JOBS]._jobs.clear()
    assert "Remove this stack" in await site.post("/services/shop_web/remove", name="shop_web")
    await site.shows("/stacks", "(?s)/stacks/shop.*No services")
    await site.press("/stacks/shop", "Remove", name="shop")
    assert ">Done<" in await finished(site)
    assert not list(site.daemon.cluster.store.secrets)
    await site.get("/stacks/unknown", 404)


async def dry_run(site: Site, path: str, headers: dict[str, str] | None = None, **fields: str) -> dict:
    """Send a form as flota.js does, and return the content of its dialog."""
    async with site.client.post(site.url(path), data={"csrf": site.csrf, **fields}, headers=headers) as answer:
        return await answer.json()


@pytest.mark.parametrize(("action", "warnings"), [("restart", 1), ("newest", 1), ("stop", 0)])
async def test_a_button_with_its_own_question_asks_once_and_after_the_warnings(site: Site, action, warnings) -> None:
    site.daemon.agent.registry = {"web:1": digest(1)}
    await site.deploy(ALL_AT_ONCE)
    site.daemon.agent.registry = {"web:1": digest(2)}
    before, path = site.daemon.cluster.service("shop_web").spec, f"/services/shop_web/{action}"
    await site.shows("/services/shop_web", f'action="{path}"[^>]* data-warns')
    dialog = await dry_run(site, f"{path}/check")
    assert ["all 2 tasks stop" in finding for finding in dialog["findings"]] == [True] * warnings
    await dry_run(site, f"{path}/check", confirmed=dialog["confirmed"])
    assert site.daemon.cluster.service("shop_web").spec == before
    assert "all 2 tasks stop" not in await site.post(path, confirmed=dialog["confirmed"])
    assert site.daemon.cluster.service("shop_web").spec != before


async def test_a_rotation_warns_before_it_stores_anything(site: Site) -> None:
    await site.deploy(ALL_AT_ONCE + "\n" + SECRET)
    await site.shows("/resources/secrets", "Rotate shop_key")
    secrets = site.daemon.cluster.store.secrets
    path = f"/resources/secrets/{secrets.by_name('shop_key').id}/rotate"
    dialog = await dry_run(site, path, {"Accept": "text/plain"}, content="hush")
    assert ("all 2 tasks stop" in str(dialog), "hush" in str(dialog), len(list(secrets))) == (True, False, 1)
    form = {"csrf": site.csrf, "content": "hush", "confirmed": dialog["confirmed"]}
    async with site.client.post(site.url(path), data=form, headers={"Accept": "text/plain"}) as answer:
        page = await answer.text()
    assert ("shop_key.2 is created" in page, "all 2 tasks stop" in page) == (True, False)
