"""The forms that add, test and remove notifiers."""

import pytest

from flota.v1.notifications_pb2 import ListNotifiersRequest
from tests.addresses import free_address
from tests.unit.dashboard.conftest import Site
from tests.unit.dashboard.forms import Forms

PAGE = "/notifications"
pytestmark = pytest.mark.slow


async def topics(site: Site) -> dict[str, list[str]]:
    listed = await site.cluster.session.control.ListNotifiers(ListNotifiersRequest())
    return {one.name: list(one.topics) for one in listed.notifiers}


async def test_a_notifier_is_added_tested_and_removed_without_its_url_on_a_page(site: Site) -> None:
    pages = [await site.press(PAGE, "Add the notifier", name="chat", secret_url=f"json://{free_address()}/hunter2")]
    assert await topics(site) == {"chat": ["all", "deployed"]}
    pages.append(await site.press(PAGE, "Send a test"))
    assert "was not delivered" in pages[-1]
    pages += [await site.get("/audit"), await site.press(PAGE, "Remove")]
    assert await topics(site) == {}
    assert "hunter2" not in "".join(pages)


async def test_the_form_chooses_topics_or_a_heartbeat(site: Site) -> None:
    await site.post(PAGE, name="pager", secret_url=f"json://{free_address()}", on_disk="1", on_node="1")
    await site.press(PAGE, "Add the heartbeat", secret_url=f"http://{free_address()}/ping")
    assert await topics(site) == {"pager": ["node", "disk"], "heartbeat": ["heartbeat"]}


@pytest.mark.parametrize(("typed", "error"), [({}, "at least one topic"), ({"on_disk": "1"}, "URL")])
async def test_a_refused_form_keeps_all_but_the_url(site: Site, typed, error) -> None:
    page = await site.post(PAGE, name="chat", secret_url="hunter2", back=PAGE, **typed)
    assert error in page.partition('id="notes"')[2]
    assert Forms(page).by_button["Add the notifier"][1]["name"] == "chat"
    assert "hunter2" not in page
    assert await topics(site) == {}
