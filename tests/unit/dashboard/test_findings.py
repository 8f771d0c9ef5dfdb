"""Every way to make or preview a harmful change shows the same finding. All clients talk to one real control API."""

import asyncio
import copy
import html
import re
from pathlib import Path

import pytest
from aiohttp.test_utils import TestClient, TestServer

from flota.cli.main import main
from flota.client import nodes, services
from flota.client.session import connect
from flota.client.stacks import actions
from flota.client.stacks.reporting import Options
from flota.dashboard.page_wording import for_page
from flota.dashboard.rendering.actions import JOBS
from flota.docker_api.backend import Backend
from flota.docker_api.endpoints.services import ROUTES
from flota.docker_api.server import application
from flota.manager.controllers.git_sync.loop import FollowedStacks
from flota.manager.findings import data, placement
from flota.manager.findings import nodes as node_findings
from flota.specs.docker_api import responses
from flota.specs.findings import Severity
from flota.specs.task_states import is_wanted
from flota.stacks.compose.loading import Source, load
from flota.stacks.translation.stack import translate
from flota.v1.backups_pb2 import BackupTarget
from flota.v1.control_pb2 import UpdateNodeRequest
from flota.v1.objects_pb2 import Service
from flota.v1.types_pb2 import NodeAvailability, NodePressure
from tests.simulation.orchestration.followed import Servers
from tests.unit.dashboard.conftest import Site

pytestmark = pytest.mark.slow

IMAGE = "db:1@sha256:" + "1" * 64


def file(volumes: str = "a:/data", replicas: int = 1, more: str = "") -> str:
    return f"""services:
  db:
    image: {IMAGE}
    volumes: [{volumes}]
    deploy:
      replicas: {replicas}
      placement: {{max_replicas_per_node: 1}}
      update_config: {{monitor: 1ms}}
      rollback_config: {{monitor: 1ms}}
    {more}
volumes: {{a: {{}}, b: {{}}, path: {{driver_opts: {{type: none, o: bind, device: /srv/db}}}}}}
"""


def stack_of(text: str):
    return translate(load([Source("compose.yml", text)], "/none", {}, name="shop"), "shop")


class Clients:
    """Each method returns what its client shows to the user."""

    def __init__(self, site: Site, capfd: pytest.CaptureFixture[str]) -> None:
        self.site, self.daemon, self.capfd = site, site.daemon, capfd
        self.store, self.git = site.daemon.cluster.store, Servers()

    @property
    def previous_revision(self) -> str:
        service = self.daemon.cluster.service("shop_db")
        revisions = self.store.histories.get(service.id).revisions
        return str(max(revision.number for revision in revisions if revision.spec != service.spec))

    async def cli(self, command: str, text: str = "") -> str:
        def run() -> int:
            Path("compose.yml").write_text(text)
            return main(["-H", self.daemon.host, *command.split()])

        self.capfd.readouterr()
        status = await asyncio.to_thread(run)
        shown = self.capfd.readouterr().err
        assert status == 0 or "--dry-run" in command, shown
        return shown

    async def deploy(self, text: str, flags: str = "") -> str:
        return await self.cli(f"stack deploy -q --timeout 30s {flags} -c compose.yml shop", text)

    async def python(self, function, *arguments) -> list:
        shown = []
        async with connect(self.daemon.host, warn=shown.append) as session:
            await function(session, *arguments)
        return shown

    async def page(self, path: str, **fields: str) -> str:
        return html.unescape(await self.site.post(path, **fields))

    async def asked(self, path: str, **fields: str) -> str:
        """Return the page that asks before an action, and confirm it."""
        question = await self.site.post(path, **fields)
        await self.site.confirm(question)
        return html.unescape(question)

    async def editor(self, text: str) -> list[str]:
        (plan,) = re.findall(r'name="plan" value="(\w+)"', await self.page("/plan", name="shop", text=text))
        await self.page("/deploy", name="shop", text=text, plan=plan)
        job = self.site.server.app[JOBS].of("stack shop")
        await self.site.until(lambda: any("Updating" in line for _, line in job.lines) or not job.running)
        return [line for _, line in job.lines]

    async def docker_update(self, spec) -> list[str]:
        body = responses.service(Service(spec=spec))["Spec"]
        backend = Backend(self.daemon.host)
        try:
            async with TestClient(TestServer(application(backend, ROUTES, lambda _: None))) as client:
                while True:
                    version = self.daemon.cluster.service("shop_db").meta.version.index
                    response = await client.post(f"/services/shop_db/update?version={version}", json=body)
                    if "out of sequence" not in await response.text():
                        return (await response.json())["Warnings"]
        finally:
            await backend.close()

    def serve_git(self, text: str) -> None:
        self.git.build_seconds = 0
        self.git.push(text)
        control = self.daemon.control
        control.followed = FollowedStacks(self.daemon.operations, self.git, control.followers, lambda _: False)
        self.daemon.begin_soon(control.followed.run())

    async def commit(self, text: str) -> list[str]:
        self.serve_git(text)
        await self.cli("stack follow -d shop --git git://git.test/shop")
        await asyncio.to_thread(self.daemon.until, lambda: any(run.unattended for run in self.store.stack_runs))
        return list(self.store.followed_stacks.by_name("shop").status.warnings)


@pytest.fixture
def clients(site: Site, capfd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Clients:
    monkeypatch.chdir(tmp_path)
    cluster = site.daemon.cluster
    site.daemon.run(cluster.put(BackupTarget(id="nas", name="nas", url="/nas")))
    return Clients(site, capfd)


COPIED = "{type: volume, source: a, target: /data, volume: {x-flota: {copies: 2}}}"
BACKED_UP = 'x-flota: {backups: [{to: "nas", schedule: "@daily"}]}'
# The file before and after, the same change as flags, and its finding with the line of the file.
HARMS = {
    "another volume": (file(), file("b:/data"), "--mount-add src=shop_b,dst=/data", "from the volume shop_a to", 4),
    "no node": (file(""), file("", 4), "--replicas 4", "1 of its 4 tasks cannot be placed", 6),
    "backups": (file(more=BACKED_UP), file(), "--backup-rm nas", "the backups of volume shop_a to nas end", 4),
    "copies": (file(COPIED), file(), "--mount-add src=shop_a,dst=/data", "volume shop_a is no longer copied", 4),
}


@pytest.mark.parametrize(("before", "after", "flags", "text", "line"), HARMS.values(), ids=HARMS)
async def test_every_way_shows_the_same_finding(clients: Clients, before, after, flags, text, line) -> None:
    # A new volume with a backup plan would wait for its target.
    await clients.deploy(before.replace(BACKED_UP, ""))
    assert "Warning" not in await clients.deploy(before)
    stack = stack_of(after)
    _, planned = await actions.plan(clients.site.cluster.session, stack)
    (finding,) = (finding for finding in planned if text in finding)
    assert (finding.file, finding.line, finding.service) == ("compose.yml", line, "shop_db")
    assert finding.severity >= Severity.WARNING
    assert finding.remedy
    plain = finding.but(file="", service="")

    assert f"Warning: {finding}\n" in await clients.deploy(after, "--dry-run")
    assert f"Warning: {plain}\n" in await clients.cli(f"service update --dry-run {flags} shop_db")
    assert f":{line}: service shop_db: {for_page(plain)}" in await clients.page("/plan", name="shop", text=after)

    ways = {
        "deploy": lambda: clients.deploy(after, "-d"),
        "stack rollback": lambda: clients.cli(f"stack rollback -d --to {len(clients.store.stack_revisions) - 1} shop"),
        "update": lambda: clients.cli(f"service update -d {flags} shop_db"),
        "Python deploy": lambda: clients.python(actions.deploy, stack, Options(detach=True)),
        "Python update": lambda: clients.python(
            services.change, "shop_db", lambda spec: spec.CopyFrom(*stack.services)
        ),
        "editor": lambda: clients.editor(after),
        "rollback": lambda: clients.cli(f"service rollback -d --to {clients.previous_revision} shop_db"),
        "dashboard rollback": lambda: clients.asked("/services/shop_db/rollback", revision=clients.previous_revision),
    }
    # Docker's clients cannot remove the fields that only flota has.
    if "x-flota" not in before:
        ways["Docker"] = lambda: clients.docker_update(*stack.services)
    if flags.startswith("--replicas"):
        ways["scale"] = lambda: clients.cli("service scale -d shop_db=4")
        ways["dashboard scale"] = lambda: clients.asked("/services/shop_db/scale", replicas="4")
    for name, way in ways.items():
        shown = await way()
        expected = for_page(plain) if name.startswith(("editor", "dashboard")) else plain
        assert "".join(shown).count(expected) == 1, (name, shown)
        await clients.deploy(before)
    assert finding in await clients.commit(after)


async def test_every_way_to_drain_names_the_data_that_stays(clients: Clients) -> None:
    await clients.cli("node update --availability pause m1")
    await clients.deploy(file("path:/data"))
    # This lets the task start without its data.
    await clients.cli("service update -d --lost-after 15s shop_db")
    # No node can take the task, so that it stays for the next way.
    (node,) = (task.node_id for task in clients.store.tasks)
    for other in {other.id for other in clients.store.nodes} - {node}:
        assert not await clients.cli(f"node update --availability pause {other}")
    path, command = f"/nodes/{node}/availability", f"node update --availability drain {node}"
    findings = (await clients.cli(f"{command} --dry-run")).splitlines()[:2]
    assert findings[1].startswith("Warning: service shop_db: volume shop_path does not move: unless /srv/db is shared")
    assert findings[0].startswith("Warning: no other node can take task shop_db.1")
    shown = [await clients.page(path, availability="drain")]
    assert clients.store.nodes.get(node).spec.availability == NodeAvailability.NODE_AVAILABILITY_ACTIVE

    def drain(spec) -> None:
        spec.availability = NodeAvailability.NODE_AVAILABILITY_DRAIN

    for way in (
        lambda: clients.asked(path, availability="drain"),
        lambda: clients.cli(command),
        lambda: clients.python(nodes.change, node, drain),
    ):
        shown.append("".join(await way()))
        await clients.cli(f"node update --availability active {node}")
        await clients.cli("service update -q --force shop_db")
    for text in shown:
        assert all(finding.removeprefix("Warning: ") in text for finding in findings), text
    assert findings[0].partition("shop_db: ")[2] in await clients.cli(
        f"service update --dry-run --constraint-add node.id!={node} shop_db"
    )
    assert "volume shop_path does not move" in await clients.cli(f"node rm --force {node}")


async def test_every_way_to_remove_a_service_says_that_its_backups_end(clients: Clients) -> None:
    for way in (
        lambda: clients.cli("service rm shop_db"),
        lambda: clients.python(services.remove, "shop_db"),
        lambda: clients.asked("/services/shop_db/remove", name="shop_db"),
        lambda: clients.cli("stack rm shop"),
        lambda: clients.deploy(file("").replace("  db:", "  web:"), "--prune"),
    ):
        await clients.deploy(file(more=BACKED_UP), "-d")
        assert "the backups of volume shop_a to nas end" in "".join(await way())


async def test_a_sync_keeps_backups_that_were_added_by_hand_and_undoes_scaling(clients) -> None:
    clients.serve_git(file().replace("      replicas: 1\n", "").replace("a:/data", "a:/data:ro"))
    assert not await clients.cli("stack follow shop --git git://git.test/shop")
    await clients.cli("service update -d --replicas 2 --backup-add to=nas,schedule=@daily,keep-daily=7 shop_db")
    plans = list(clients.daemon.cluster.service("shop_db").spec.backups)
    assert "backups" not in await clients.cli("stack sync shop")
    spec = clients.daemon.cluster.service("shop_db").spec
    assert (list(spec.backups), spec.replicated.replicas) == (plans, 1)


@pytest.mark.parametrize(
    ("flags", "remedy", "fix"),
    [
        ("--replicas 5 --reserve-cpu 1.5", "scale it to 3", "--replicas 3"),
        ("--replicas 4 -p mode=host,published=81,target=80", "scale it to 3", "--replicas 3"),
        ("--reserve-memory 1t --constraint node.role==worker", "lower reservations", "--reserve-memory 1g"),
        (
            "--constraint node.role==worker --constraint node.labels.a==b",
            "the constraint node.labels.a==b",
            "--constraint-rm node.labels.a==b",
        ),
    ],
)
async def test_the_remedy_for_pending_tasks_makes_them_run(clients: Clients, flags, remedy, fix) -> None:
    assert remedy in await clients.cli(f"service create -d --name web --update-monitor 1ms {flags} {IMAGE}")
    assert not await clients.cli(f"service update -q {fix} web")


async def test_a_deploy_shows_no_hint_a_note_once_and_a_warning_always(clients: Clients) -> None:
    assert not await clients.deploy(file(more="expose: [80]") + "networks: {default: {driver: bridge}}")
    text = file(more="container_name: a..b\n    depends_on: [nobody]")
    warning, note = (await clients.deploy(text, "--dry-run")).splitlines()
    assert warning.startswith("Warning: compose.yml:11: services.db.depends_on")
    assert note.startswith("Note: compose.yml:10: services.db.container_name")
    assert (await clients.deploy(text)).splitlines() == [warning, note]
    assert (await clients.deploy(f"# moved\n{text}")).splitlines() == [warning.replace(":11:", ":12:")]
    assert "Note: compose.yml:8: service shop_db: it is down" in await clients.deploy(file(more="user: a"))
    assert not await clients.deploy(file(more="user: b"))


async def test_a_preview_names_a_dropped_mount_an_outage_and_a_new_network_that_is_too_small(clients: Clients) -> None:
    await clients.deploy(file())
    text = file("", 9, "ports: ['81:80']").replace(
        "update_config: {", "update_config: {parallelism: 0, order: stop-first, "
    )
    shown = await clients.deploy(
        text + "networks: {default: {name: n, ipam: {config: [subnet: 10.9.0.0/29]}}}", "--dry-run"
    )
    assert "shop_a is no longer mounted" in shown
    assert "all 9 tasks stop before their replacements start" in shown
    assert "network n has 5 of 5 addresses" in shown


async def test_a_preview_names_storage_that_another_mount_replaces(clients: Clients) -> None:
    await clients.deploy(file())
    for mount in ("/srv/db:/data", "{type: tmpfs, target: /data}"):
        assert "shop_a is no longer mounted" in await clients.deploy(file(mount), "--dry-run")
    assert "no longer mounted" not in await clients.deploy(file("b:/data"), "--dry-run")


async def test_a_node_with_a_full_disk_takes_only_replacement_tasks(clients: Clients) -> None:
    await clients.cli(f"service create -q --name web --update-monitor 1ms --constraint node.hostname==m1 {IMAGE}")
    node = copy.deepcopy(clients.daemon.cluster.node("m1"))
    node.description.pressures.append(NodePressure.NODE_PRESSURE_DISK)
    clients.daemon.run(clients.daemon.cluster.put(node))
    assert "cannot be placed" in await clients.cli(f"service create -d --constraint node.hostname==m1 {IMAGE}")
    assert "cannot be placed" not in await clients.cli("service update --dry-run --publish-add 81:80 web")


async def test_a_scaling_counts_the_tasks_on_paused_nodes_and_a_follower_needs_its_service(clients: Clients) -> None:
    await clients.deploy(file("", 3))
    for node in list(clients.store.nodes)[:2]:
        await clients.cli(f"node update --availability pause {node.id}")
    assert "1 of its 4 tasks" in await clients.cli("service update --dry-run --replicas 4 shop_db")
    assert not await clients.cli("service scale -q shop_db=2")
    await clients.cli("service scale -q shop_db=1")
    (task,) = (task for task in clients.store.tasks if is_wanted(task))
    for node in clients.store.nodes:
        await clients.cli(f"node update --availability {'pause' if node.id == task.node_id else 'active'} {node.id}")
    assert "affinity" in await clients.cli(f"service create -d --constraint service.shop_db==same-node {IMAGE}")


async def test_a_defect_in_a_check_does_not_fail_the_change(clients: Clients, monkeypatch) -> None:
    await clients.cli("node update --availability pause m1")
    monkeypatch.delattr(placement, "without_node")
    monkeypatch.delattr(data, "left_behind")
    assert "could not check" in await clients.deploy(file("", 2))
    assert "could not check" in await clients.cli("service update -d --label-add a=b shop_db")
    first, second = (task.node_id for task in clients.store.tasks)
    assert "could not check" in await clients.cli(f"node update --availability drain {first}")
    assert "could not check" in await clients.cli(f"node rm --force {second}")


async def test_a_report_of_the_node_during_the_check_does_not_outdate_its_update(clients: Clients, monkeypatch) -> None:
    cluster, check = clients.daemon.cluster, node_findings.of_update

    async def report_and_check(*arguments):
        await cluster.put(copy.deepcopy(cluster.node("m1")))
        return await check(*arguments)

    monkeypatch.setattr(node_findings, "of_update", report_and_check)
    node = cluster.node("m1")
    request = UpdateNodeRequest(node_id=node.id, version=node.meta.version, spec=node.spec)
    request.spec.availability = NodeAvailability.NODE_AVAILABILITY_DRAIN
    assert (await clients.site.cluster.session.control.UpdateNode(request)).node.spec == request.spec


async def test_a_dotenv_file_is_no_finding_of_lint(clients: Clients, tmp_path: Path) -> None:
    (tmp_path / ".env").write_text("WHO=ann")
    for command in ("lint", "config"):
        assert not await clients.cli(f"stack {command} -c compose.yml", "services: {a: {image: 'a:1', user: $WHO}}")


async def test_the_editor_refuses_a_dropped_volume_with_a_remedy_in_the_file(clients: Clients) -> None:
    async def volumes_with_files(node_id, names):
        return names

    await clients.deploy(file())
    clients.daemon.operations.volumes_with_files = volumes_with_files
    refused = await clients.page("/plan", name="shop", text=file(""))
    assert all(words in refused for words in ("without the data of volume shop_a", "volumes: [/data]"))
    assert "without it, press “Remove”" in await clients.page("/plan", name="shop", text=file("/srv/db:/data"))
    assert 'name="plan"' in await clients.page("/plan", name="shop", text=file("/data"))
