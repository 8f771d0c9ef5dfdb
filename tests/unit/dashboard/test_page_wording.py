"""Messages name the page's controls, and ports are links."""

import html
import re
from pathlib import Path

import pytest

from flota.client.errors import NotConverged
from flota.dashboard import page_wording
from flota.dashboard.page_wording import for_page
from flota.dashboard.rendering.actions import Job
from flota.dashboard.services.addresses import ports_of
from flota.dashboard.state.cluster import Tables
from flota.manager.control.maintenance import stop_first
from flota.specs.messages.diagnostics import Diagnostic, mention, offer
from flota.specs.rollout.port_hints import WAIT_FOR_PORTS
from flota.specs.stacks.stack_releases import ways_out
from flota.v1.objects_pb2 import Node, Service, Task
from tests.unit.cli.stacks import QUICK
from tests.unit.dashboard.conftest import Site

ROOT = Path(__file__).parents[3]


async def test_a_plan_names_the_checkbox_that_is_on_its_page(site: Site) -> None:
    await site.deploy(QUICK + "services: {web: {<<: *quick, image: web}, db: {<<: *quick, image: db}}")
    text = QUICK + "services: {web: {<<: *quick, image: web, command: rm --prune}}"
    page = html.unescape(await site.post("/plan", name="shop", text=text))
    (label,) = re.findall("the checkbox “(.*?)” removes it", page)
    assert f'value="1"> {label}</label>' in page
    assert "--prune removes" not in page
    assert re.search("<ins>.*--prune", page), "the user's own text stays"


async def test_a_refusal_names_a_button(site: Site) -> None:
    assert "use “Invite” to add a user" in await site.post("/users", name="ann")


def test_a_command_with_a_button_becomes_that_button() -> None:
    assert [for_page(way).partition(": ")[2] for way in ways_out("shop", can_go_back=True)] == [
        "press “Promote” on the stack's page",
        "press “Abort” on the stack's page",
    ]
    assert for_page(stop_first("db")) == "first press “Stop” on the service's page"
    assert str(stop_first("db")) == "first run `flota service stop db`"
    assert for_page(offer("flota volume move data w1", "run `{}`")) == "run “flota volume move data w1”"


@pytest.mark.parametrize(
    ("stored", "shown"),
    [
        ("so only `flota secret rm` removes it", "so only “flota secret rm” removes it"),
        ("--prune removes it", "--prune removes it"),
        ("first run `flota service stop db`", "first run “flota service stop db”"),
        ("`flota volume promote --node w1 db` goes on", "“flota volume promote --node w1 db” goes on"),
        ("or: flota service update --lost-after 15s db", "or: flota service update --lost-after 15s db"),
    ],
)
def test_a_text_without_a_record_keeps_its_flags_and_commands(stored: str, shown: str) -> None:
    assert for_page(stored) == shown


async def test_a_refusal_quotes_the_users_value_unchanged(site: Site) -> None:
    text = "services: {web: {image: web, stop_grace_period: flota stack abort shop}}"
    assert "invalid value 'flota stack abort shop'" in html.unescape(await site.post("/plan", name="shop", text=text))


@pytest.mark.parametrize("own", [repr("`a` --wait-for-ports"), repr("it's `a`"), repr("'\" `a`")])
def test_only_the_words_around_a_quoted_value_change(own: str) -> None:
    reworded = for_page(f"the node's {own}: " + WAIT_FOR_PORTS + " is the task's `b`")
    assert reworded == f"the node's {own}: x-flota.wait_for_ports is the task's “b”"


@pytest.mark.parametrize(
    ("step", "typed", "shown"),
    [
        (mention("secret rm"), "`flota secret rm`", "the secret's button “Remove”"),
        (mention("volume promote", "a b"), "`flota volume promote 'a b'`", "the volume's button “Promote a copy”"),
        (mention("volume ls"), "`flota volume ls`", "the list of volumes"),
        (mention("network rm"), "`flota network rm`", "“flota network rm”"),
    ],
)
def test_a_mentioned_command_becomes_the_name_of_its_control(step: Diagnostic, typed: str, shown: str) -> None:
    assert (str(step), for_page(step)) == (typed, shown)


async def test_the_steps_of_a_failed_update_reach_every_page_that_quotes_it(site: Site) -> None:
    file = "services: {web: {image: %s, deploy: {update_config: {monitor: 1s}}}}"
    await site.deploy(file % "web")
    await site.deploy(file % "once", fails=True)
    advice = 'set restart: "no" in its Compose file'
    for path in ("/stacks/shop", "/services/shop_web"):
        page = html.unescape(await site.shows(path, "in its Compose file"))
        assert advice in page
        assert "--restart-condition" not in page, path
        assert "--update-monitor" not in page, path
    (service,) = site.cluster.tables.services.values()
    assert f"{advice}, or --restart-condition none" in service.update_status.failure


def test_a_failed_jobs_log_keeps_what_the_program_has_printed() -> None:
    job, printed = Job(), "run `flota stack sync shop` with --prune"
    job.fail(NotConverged([f"unhealthy: exit code 1: {printed}", ways_out("shop", can_go_back=True)[0]], log=[printed]))
    error, _, logged, advice = (text for _, text in job.lines)
    assert error.endswith(printed)
    assert logged.strip() == printed
    assert "press “Promote”" in advice


def test_every_button_that_a_step_names_is_on_its_page() -> None:
    pages = "".join(path.read_text() for path in (ROOT / "flota/dashboard/templates").glob("*.html"))
    pages += (ROOT / "flota/dashboard/rendering/remedies.py").read_text()
    labels = [label for buttons in page_wording._BUTTONS.values() for label in buttons.values()]
    assert [label for label in labels if f'"{label}' not in pages and f">{label}" not in pages] == []


async def test_a_refused_file_names_keys_and_no_flags(site: Site) -> None:
    text = "services: {web: {image: web, x-flota: {replicas_max: 3}}}"
    page = html.unescape(await site.post("/plan", name="shop", text=text))
    assert "a target is needed too: x-flota.target_cpu or x-flota.target_requests" in page


async def test_a_published_port_is_a_link_on_every_page(site: Site) -> None:
    await site.deploy(QUICK + "services: {web: {<<: *quick, image: web, ports: ['8080:80', '53:53/udp']}}")
    for node in site.cluster.tables.nodes.values():
        node.status.address = "10.0.0.1"
    for path in ("/services", "/services/shop_web", "/stacks/shop"):
        page = await site.shows(path, "53/udp")
        assert re.findall(r'href="(http[^"]+)"[^>]*>([^<]+)', page) == [("http://10.0.0.1:8080/", "*:8080-&gt;80/tcp")]


@pytest.mark.parametrize(
    ("address", "port", "url"),
    [
        ("fd00::1", {}, "http://[fd00::1]:8080/"),
        # The cookie of a local dashboard would go to 127.0.0.1.
        ("127.0.0.1", {}, "http://localhost:8080/"),
        ("10.0.0.1", {"target_port": 443}, "https://10.0.0.1:8080/"),
        ("10.0.0.1", {"host_address": "10.9.9.9"}, "http://10.9.9.9:8080/"),
        ("10.0.0.1", {"interface": "wg0"}, ""),
        ("10.0.0.1", {"publish_mode": "PUBLISH_MODE_HOST"}, "http://10.0.0.2:8080/"),
    ],
)
def test_a_ports_link_leads_to_a_node_that_answers_there(address: str, port: dict, url: str) -> None:
    tables, ports = Tables(), [{"published_port": 8080, "target_port": 80} | port]
    for id, role, state, at in (
        ("m0", "MANAGER", "DOWN", "10.0.0.3"),
        ("w1", "WORKER", "READY", "10.0.0.2"),
        ("m1", "MANAGER", "READY", address),
    ):
        tables.put(
            "node", Node(id=id, role=f"NODE_ROLE_{role}", status={"state": f"NODE_STATE_{state}", "address": at})
        )
    status = {"state": "TASK_STATE_RUNNING", "ports": {"ports": ports}}
    tables.put("task", Task(id="t", service_id="s", node_id="w1", status=status))
    service = Service(id="s", endpoint={"ports": ports}, spec={"endpoint": {"ports": ports}})
    assert [one.url for one in ports_of(service, tables)] == [url]


@pytest.mark.parametrize("is_first", [True, False])
async def test_the_log_of_a_held_release_names_abort_only_if_the_page_has_it(site: Site, is_first: bool) -> None:
    if not is_first:
        await site.deploy(QUICK + "services: {web: {<<: *quick, image: web}}")
    await site.deploy(QUICK + "services: {web: {<<: *quick, image: crash}}", fails=True)
    page = await site.shows("/stacks/shop", ">held<")
    assert ("press “Abort”" in page) == (">Abort</button>" in page.partition('id="release"')[2]) != is_first
