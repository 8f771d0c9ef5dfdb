"""A stack's page: failed deploys, held releases and followed repositories."""

import copy
import re

import pytest

from flota.dashboard.rendering.actions import JOBS
from flota.manager.controllers.git_sync.loop import FollowedStacks
from flota.specs.access.ownership import STACK
from flota.v1.following_pb2 import FollowStackRequest, SyncStackRequest
from flota.v1.logs_pb2 import SubscribeLogsMessage
from flota.v1.stack_pb2 import Release
from tests.simulation.orchestration.followed import Servers
from tests.unit.dashboard.conftest import Site

pytestmark = pytest.mark.slow


def file(image: str, action: str = "pause", options: str = "{}") -> str:
    return f"""services:
  web:
    image: {image}@sha256:{"1" * 64}
    x-flota: {options}
    deploy:
      restart_policy: {{delay: 1ms}}
      rollback_config: {{monitor: 1ms}}
      update_config: {{monitor: {"1m" if image == "crash" else "1ms"}, failure_action: {action}}}
"""


@pytest.mark.parametrize(("is_update", "action"), [(False, "pause"), (True, "pause"), (True, "rollback")])
async def test_a_failed_deploy_shows_its_error_once_and_its_log_as_lines(site: Site, is_update, action):
    if is_update:
        await site.deploy(file("web", action))
    log = SubscribeLogsMessage(messages=[{"data": b"no database\n"}, {"data": b"giving up\n"}])
    site.daemon.logs.answers = [[log], [log]]
    await site.deploy(file("crash", action), fails=True)
    page = await site.shows("/stacks/shop", r"<h1>.*\d problem")
    assert page.count(": ended") == 1
    assert 'aria-label="Problems"' in page
    assert '>  no database</li>\n<li class="">  giving up</li>' in page
    await site.shows("/services/shop_web", '(?s)id="crash".*no database\ngiving up</pre>')


@pytest.mark.parametrize(
    ("button", "image", "state"), [("Abort", "old", "ROLLED_BACK"), ("Promote", "new", "COMPLETED")]
)
async def test_a_held_release_is_aborted_or_promoted(site: Site, button, image, state):
    canary = "{routes: ['gated.test,plain'], canary: '10%:1s'}"
    await site.deploy(file("old", options=canary))
    await site.deploy(file("new", options=canary), fails=True)
    page = await site.press("/stacks/shop", button)
    if button == "Abort":
        await site.confirm(page)
    await site.server.app[JOBS].of("stack shop").task
    assert site.daemon.cluster.service("shop_web").spec.task.container.image.startswith(image)
    assert site.daemon.cluster.store.stacks.by_name("shop").release.state == Release.State.Value(f"STATE_{state}")
    # The leader updates its list of problems, which has such a button too, a moment later.
    await site.shows("/stacks/shop", "(?s)\\A(?!.*/promote)")


async def test_an_abort_shows_what_it_restores_and_removes_before_it_does(site: Site):
    await site.deploy(file("web"))
    await site.deploy(file("crash") + file("cache").removeprefix("services:\n").replace("web:", "cache:"), fails=True)
    store = site.daemon.cluster.store
    question = await site.press("/stacks/shop", "Abort")
    assert re.findall(r'<span class="quiet">(\w+) service</span> (\w+)', question) in (
        [("change", "shop_web"), ("remove", "shop_cache")],
        [("remove", "shop_cache"), ("change", "shop_web")],
    )
    assert re.search("<del>crash.*<ins>web", question)
    assert (store.stacks.by_name("shop").release.state, len(store.services)) == (Release.STATE_HELD, 2)
    assert "abort" not in await site.get("/audit")
    await site.confirm(question)
    await site.server.app[JOBS].of("stack shop").task
    assert [service.spec.task.container.image[:3] for service in store.services] == ["web"]


async def test_the_file_of_a_stack_without_services_is_deployed_again(site: Site):
    text = "# the only one\n" + file("web")
    await site.deploy(text)
    await site.post("/services/shop_web/remove", name="shop_web")
    await site.until(lambda: not site.cluster.tables.services)
    assert 'href="/stacks/shop/edit"' in await site.get("/stacks/shop")
    assert "# the only one" in await site.get("/stacks/shop/edit")
    await site.deploy(text)
    assert site.daemon.cluster.service("shop_web")
    await site.get("/stacks/blog/edit", 404)


async def test_a_followed_stack_is_synced_and_shows_a_failed_commit_beside_the_running_one(site: Site):
    git, control = Servers(), site.daemon.control
    git.build_seconds = 0
    control.followed = FollowedStacks(site.daemon.operations, git, control.followers, lambda _: False)
    site.daemon.begin_soon(control.followed.run())
    good = git.push(file("web"))[:10]
    spec = {"url": "git://git.test/shop", "branch": "main", "every": {"seconds": 3600}}
    await site.cluster.session.control.FollowStack(FollowStackRequest(name="shop", spec=spec))
    await site.shows("/stacks/shop", 'state ok">synced')

    bad = git.push("services: [")[:10]
    assert f"Commit {bad} cannot be deployed" in await site.press("/stacks/shop", "Sync now")
    await site.cluster.session.control.SyncStack(SyncStackRequest(name="shop"))
    await site.shows("/", "1 stack needs attention")
    page = await site.shows("/stacks/shop", f"(?s)<dd>commit {good}.*Commit {bad} failed")
    assert f"commit {bad} of stack shop failed <time" in page
    assert "/edit" not in page
    await site.shows("/stacks", f"Commit {bad} failed")

    repaired = git.push(file("other"))[:10]
    await site.confirm(await site.press("/stacks/shop", "Sync now"))
    await site.shows("/stacks/shop", f'(?s)<dd>commit {repaired}.*state ok">synced')


async def test_a_stack_links_to_its_addresses_volumes_and_secrets(site: Site):
    text = file("web", options="{routes: ['shop.test,plain']}")
    text += "    ports: ['8080:80']\n    secrets: [key]\nsecrets: {key: {content: a}}\n"
    await site.deploy(text)
    node = copy.deepcopy(site.daemon.cluster.node("m1"))
    node.description.volumes.add(name="shop_data", labels={STACK: "shop"})
    node.description.volumes.add(name="blog_data", labels={STACK: "blog"})
    await site.daemon.cluster.put(node)
    page = await site.shows("/stacks/shop", "shop_data")
    links = re.findall(r'<a href="([^"]+)"', page.partition('id="objects"')[2].partition("</div>")[0])
    assert links == [
        "http://shop.test",
        "http://10.0.0.1:8080/",
        "/services/shop_web",
        "/resources/volumes?q=shop_data",
        "/resources/secrets?q=shop_key",
    ]
    assert ">shop_data</th>" in await site.get(links[3])
