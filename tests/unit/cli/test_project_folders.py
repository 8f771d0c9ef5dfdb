"""What a deploy without `--ship-files` makes of bind sources: the real command and leader, with two nodes' paths."""

import copy
import re
import subprocess
from pathlib import Path

import pytest

from flota.client.session import Session
from flota.rpc.auth.callers import Caller
from flota.rpc.errors import FailedPrecondition, Unavailable
from flota.specs.access.ownership import STACK
from flota.specs.volumes.volume_labels import DATA_FOLDER
from flota.v1.auth_pb2 import CALLER_USER
from flota.v1.types_pb2 import Mount, NodeAvailability, NodeState
from flota.v1.users_pb2 import User, UserRole
from flota.v1.volume_transfers_pb2 import CheckTaskResponse
from flota.worker.volumes.project_folders import ProjectFolders

ON_W1 = "deploy: {placement: {constraints: [node.hostname==w1]}}"
GLOBAL = "deploy: {mode: global}"
BIND, VOLUME, SHIPPED = Mount.TYPE_BIND, Mount.TYPE_VOLUME, Mount.TYPE_IMAGE


class Site:
    """m1 has this machine's files, and w1 those below `of_w1`."""

    def __init__(self, daemon, flota, top):
        self.daemon, self.flota, self.store = daemon, flota, daemon.cluster.store
        self.project, self.of_w1, self.top = top / "shop", top / "w1", top
        self.silent, self.asked, self.created = set(), [], []
        self.put("conf/site.conf")

    def on(self, hostname, path):
        return Path(path) if hostname == "m1" else self.of_w1 / str(path).lstrip("/")

    def put(self, name, hostname="m1"):
        file = self.on(hostname, self.project / name)
        file.parent.mkdir(parents=True, exist_ok=True)
        file.touch()

    def has(self, hostname, task):
        self.asked.append(hostname)
        if hostname in self.silent:
            raise Unavailable("no session")
        return all(self.on(hostname, mount.source).exists() for mount in task.spec.container.mounts)

    async def check(self, node, task):
        if not self.has(node.description.hostname, task):
            raise FailedPrecondition("there is no such path on this node")
        return CheckTaskResponse()

    async def create(self, node, paths):
        for path in paths:
            ProjectFolders(self.top / "volumes").create(str(self.on(node.description.hostname, path)))
            self.created.append((node.description.hostname, Path(path).name))

    def change(self, hostname, edit):
        node = copy.deepcopy(self.daemon.cluster.node(hostname))
        edit(node)
        self.daemon.run(self.daemon.cluster.put(node))

    def deploy(self, *flags, **services):
        """Each service is its mounts, and then further keys after a semicolon."""
        parts = {name: text.partition(";") for name, text in services.items()}
        lines = (f"  {name}: {{image: busybox, volumes: [{part[0]}], {part[2]}}}\n" for name, part in parts.items())
        (self.project / "compose.yaml").write_text("services:\n" + "".join(lines))
        file = str(self.project / "compose.yaml")
        return self.flota("stack", "deploy", "--resolve-image=never", "-c", file, *(flags or ["-d"]), "shop")

    def kinds(self, *flags, **services):
        done = self.deploy(*flags, **services)
        assert done.status == 0, done.err
        specs = (self.daemon.cluster.service(f"shop_{name}").spec for name in services)
        return [mount.type for spec in specs for mount in spec.task.container.mounts]

    def refusal(self, *flags, **services):
        """Return the message of a deploy that must change nothing."""
        before = list(self.store.services), list(self.created)
        done = self.deploy(*flags, **services)
        assert (done.status, list(self.store.services), self.created) == (1, *before), done.out + done.err
        return done.err

    def remove(self):
        assert self.flota("stack", "rm", "shop").status == 0


def follow(message):
    (command,) = re.findall(r"mkdir -p [^;\n]+", message)
    subprocess.run(command, shell=True, check=True)


@pytest.fixture
def site(swarm, flota, tmp_path, monkeypatch):
    async def ship(session, stack, shipment):
        return f"{shipment.image}@sha256:{'1' * 64}"

    # This daemon builds no images.
    monkeypatch.setattr("flota.terminal.stacks.shipping.ship", ship)
    swarm.run(swarm.cluster.add_node("w1"))
    made = Site(swarm, flota, tmp_path)
    swarm.operations.check_task, swarm.operations.create_folders = made.check, made.create
    return made


@pytest.fixture
def remote(monkeypatch):
    monkeypatch.setattr(Session, "elsewhere", True)


def test_a_missing_folder_is_created_once_and_is_the_home(site):
    services = {"db": "./data:/data, ./conf:/conf", "reader": "./data:/data:ro"}
    plan = site.deploy("--dry-run", **services)
    assert (plan.status, "creates the folder" in plan.out + plan.err, site.created) == (2, True, [])
    assert "cannot start" not in plan.out + plan.err
    assert (site.kinds(**services), site.created) == ([BIND] * 3, [("m1", "data")])
    assert {(home.service, home.hostname) for home in site.store.bind_homes} == {
        ("shop_db", "m1"),
        ("shop_reader", "m1"),
    }
    (site.project / "data").rmdir()
    assert "Nothing changed" in site.deploy(**services).out
    site.remove()
    assert "has had" in site.refusal(db="./data/part:/data")
    follow(site.refusal(**services))
    assert (site.kinds(**services), len(site.created)) == ([BIND] * 3, 1)


def test_a_path_of_another_node_is_not_created(site):
    site.put("data/rows", "w1")
    # The service must run on w1, which lacks the project.
    assert (site.kinds(db="./data:/data, ./logs:/logs"), site.created) == ([BIND, VOLUME], [])


def test_the_folder_is_created_on_the_services_node_if_that_has_the_project(site):
    site.put("compose.yaml", "w1")
    assert (site.kinds(db=f"./data:/data; {ON_W1}"), site.created) == ([BIND], [("w1", "data")])


@pytest.mark.parametrize("why", ["excluded", "drained", "global", "remote"])
def test_without_the_project_files_are_shipped_and_data_is_a_volume(site, request, why):
    keys = {"excluded": ON_W1, "global": GLOBAL, "remote": ON_W1}.get(why, "")
    if why == "drained":
        site.change("m1", lambda node: setattr(node.spec, "availability", NodeAvailability.NODE_AVAILABILITY_DRAIN))
    if why == "remote":
        site.put("compose.yaml", "w1")
        request.getfixturevalue("remote")
    mounts = f"./data:/data, ./conf:/conf:ro; {keys}"
    assert (site.kinds(db=mounts), site.created) == ([VOLUME, SHIPPED], [])
    site.put("data/.keep", "w1")
    site.put("conf/site.conf", "w1")
    assert "Nothing changed" in site.deploy(db=mounts).out


def test_a_remote_session_keeps_the_paths_that_a_node_has(site, remote):
    assert site.kinds(db="./conf:/conf") == [BIND]


def test_a_writable_folder_is_uploaded_only_when_asked_and_then_again(site):
    mounts = f"./conf:/conf; {ON_W1}"
    assert "add :ro if it is only read, or deploy with --ship-files" in site.refusal(db=mounts)
    assert site.kinds("-d", "--ship-files", db=mounts) == [SHIPPED]
    assert "Nothing changed" in site.deploy(db=mounts).out


def test_a_new_service_shares_a_data_folder_that_is_a_volume(site):
    site.kinds("-d", "--ship-files", db="./data:/data")
    site.put("data/.keep")
    assert site.kinds(db="./data:/data", backup="./data:/in:ro, ./conf:/conf:ro") == [VOLUME, VOLUME, BIND]


def test_the_volume_of_a_removed_stack_is_used(site):
    site.change("w1", lambda node: node.description.volumes.add(name="shop_data"))
    assert (site.kinds(db="./data:/data, ./data/part:/part"), site.created) == ([VOLUME] * 2, [])


@pytest.mark.parametrize(("file", "kind"), [("data/.gitkeep", VOLUME), ("data/rows", BIND)])
def test_an_empty_folder_does_not_hide_the_volume_of_a_removed_stack(site, file, kind):
    site.change("w1", lambda node: node.description.volumes.add(name="shop_data"))
    site.put(file)
    assert site.kinds(db="./data:/data") == [kind]


@pytest.mark.parametrize("exists", [True, False])
@pytest.mark.parametrize(("labels", "kind"), [({}, BIND), ({DATA_FOLDER: "./data"}, VOLUME)])
def test_a_volume_that_the_file_has_declared_does_not_replace_a_folder_of_its_name(site, exists, labels, kind):
    site.change("w1", lambda node: node.description.volumes.add(name="shop_data", labels={STACK: "shop"} | labels))
    if exists:
        (site.project / "data").mkdir()
    assert site.kinds(db="./data:/data") == [kind]


@pytest.mark.parametrize(("hostname", "kind"), [("w1", SHIPPED), ("m1", BIND)])
def test_files_are_shipped_if_the_node_with_the_volume_lacks_them(site, hostname, kind):
    site.change(hostname, lambda node: node.description.volumes.add(name="shop_data"))
    assert site.kinds(db="./data:/data, ./conf:/conf:ro", web="./conf:/conf:ro") == [VOLUME, kind, BIND]


def test_a_third_nodes_folder_is_not_replaced_for_a_volume(site, remote):
    site.change("m1", lambda node: node.description.volumes.add(name="shop_data"))
    site.put("uploads/photo", "w1")
    assert "has its volumes on another node" in site.refusal(db="./data:/data, ./uploads:/uploads")


def test_a_folder_that_a_service_has_had_goes_before_a_volume(site):
    site.kinds(db="./data:/data")
    site.remove()
    site.change("w1", lambda node: node.description.volumes.add(name="shop_data"))
    assert site.kinds(db="./data:/data") == [BIND]


@pytest.mark.parametrize("mount", ["./keys:/keys:ro", "./keys/id:/id", ".:/app:ro"])
def test_a_private_file_is_uploaded_only_when_asked_and_then_again(site, mount):
    site.put("keys/id")
    site.project.chmod(0o755)
    (site.project / "keys/id").chmod(0o600)
    assert "./keys/id is private (mode 0600)" in site.refusal(db=f"'{mount}'; {ON_W1}")
    assert site.kinds("-d", "--ship-files", db=f"'{mount}'; {ON_W1}") == [SHIPPED]
    assert "Nothing changed" in site.deploy(db=f"'{mount}'; {ON_W1}").out


def test_a_private_file_is_mounted_on_its_node_and_shipped_from_a_private_project(site):
    (site.project / "conf/site.conf").chmod(0o600)
    assert site.kinds(db="./conf:/conf:ro") == [BIND]
    site.project.chmod(0o700)
    assert site.kinds(other=f"./conf:/conf:ro; {ON_W1}") == [SHIPPED]


def test_services_that_cannot_share_a_folder_are_refused(site):
    assert "would not share" in site.refusal(db="./conf:/conf", reader=f"./conf:/conf:ro; {ON_W1}")
    assert site.kinds(db="./conf:/conf:ro", reader=f"./conf:/conf:ro; {ON_W1}") == [BIND, SHIPPED]


def test_a_project_that_has_moved_gets_no_empty_folder(site):
    site.kinds(db="./data:/data")
    site.project = site.top / "moved"
    site.project.mkdir()
    message = site.refusal(db="./data:/data")
    assert "would change from" in message
    follow(message)
    assert site.kinds(db="./data:/data") == [BIND]


@pytest.mark.parametrize("remedy", ["move", "remove"])
def test_the_placeholder_of_a_new_clone_does_not_replace_data(site, remedy):
    site.kinds(db="./data:/data")
    site.project = site.top / "clone"
    site.put("data/.gitkeep")
    (command,) = re.findall(r"flota (service rm \w+)", site.refusal(db="./data:/data"))
    if remedy == "move":
        site.put("data/rows")
    else:
        assert site.flota(*command.split()).status == 0
    assert site.kinds(db="./data:/data") == [BIND]


@pytest.mark.parametrize(
    "mount",
    ["./app.conf:/a", "./link/data:/a", "{type: bind, source: ./a, target: /a, bind: {create_host_path: false}}"],
)
def test_what_is_no_new_folder_is_refused(site, mount):
    (site.project / "link").symlink_to(site.top / "unmounted")
    message = site.refusal(db=f"./data:/data, {mount}")
    assert ("does not exist on m1" in message, "mkdir" in message) == (True, False)


def test_nothing_is_created_while_a_node_does_not_answer(site):
    site.silent.add("w1")
    assert "on w1: try again" in site.refusal(db="./data:/data")
    assert site.kinds(db="./conf:/conf") == [BIND]


def test_only_a_node_that_has_had_the_folder_counts_while_it_is_down(site):
    site.put("compose.yaml", "w1")
    site.kinds(db=f"./data:/data; {ON_W1}")
    site.remove()
    site.change("w1", lambda node: setattr(node.status, "state", NodeState.NODE_STATE_DOWN))
    assert site.kinds(db="./data:/data", other="./new:/new") == [BIND] * 2
    assert site.created == [("w1", "data"), ("m1", "new")]


def become_operator(site, monkeypatch):
    role, cluster = UserRole.USER_ROLE_OPERATOR, copy.deepcopy(site.store.cluster)
    cluster.users["ben"].CopyFrom(User(name="ben", serial="1", role=role, stacks=["shop"]))
    site.daemon.run(site.daemon.cluster.put(cluster))
    ben = Caller(CALLER_USER, user="ben", serial="1", user_role=role, stacks=frozenset(["shop"]))
    monkeypatch.setattr("flota.rpc.interceptor.LOCAL", ben)


def test_an_operator_gets_a_volume_and_learns_no_path(site, remote, monkeypatch):
    become_operator(site, monkeypatch)
    assert "a bind mount" in site.refusal("-q", db=f"{site.top}/nas:/nas")
    assert (site.kinds(db="./data:/data"), site.asked, site.created) == ([VOLUME], [], [])


@pytest.mark.parametrize("is_removed", [False, True])
def test_an_operator_gets_no_volume_in_place_of_a_nodes_folder(site, request, monkeypatch, is_removed):
    if is_removed:
        site.kinds(db="./data:/data")
        site.remove()
    else:
        site.kinds(db="./conf:/conf:ro")
    become_operator(site, monkeypatch)
    request.getfixturevalue("remote")
    services = {"db": "./data:/data"} if is_removed else {"db": "./conf:/conf:ro", "web": "./conf:/conf:ro"}
    assert "a bind mount" in site.refusal("-q", **services)


def test_missing_absolute_sources_are_refused_with_one_command(site):
    nas = site.top / "nas"
    services = {"db": f"{nas}/a:/a, ./data:/data", "web": f"'{nas}/b c:/b', {nas}/app.conf:/c, {nas}/app.sock:/d"}
    message = site.refusal("-q", **services)
    assert f"{nas}/app.conf" in message
    follow(message)
    assert sorted(path.name for path in nas.iterdir()) == ["a", "b c"]
    assert "mkdir" not in site.refusal("-q", **services)
    # A detached deploy only warns, and the mount is then no longer new.
    assert "does not exist" in site.deploy(**services).err
    assert site.deploy("--dry-run", **services).status == 0


@pytest.mark.parametrize("hostname", ["w1", "m1"])
def test_an_absolute_source_must_be_on_the_node_with_the_volume(site, hostname):
    site.change(hostname, lambda node: node.description.volumes.add(name="shop_data"))
    done = site.deploy("--dry-run", db=f"./data:/data, {site.project}/conf:/conf:ro")
    assert (done.status, "refused" in done.out, "run on w1: mkdir" in done.out) == (2, *[hostname == "w1"] * 2)


@pytest.mark.parametrize(
    "how", ["create_host_path", "another service", "no replicas", "stopped", "silent node", "on w1"]
)
def test_an_absolute_source_that_may_appear_is_accepted(site, how):
    path = f"{site.project}/conf/made"
    services = {"db": f"{path}:/a"}
    match how:
        case "create_host_path":
            services["init"] = f"{{type: bind, source: {path}, target: /a, bind: {{create_host_path: true}}}}"
        case "another service":
            services["init"] = f"{site.project}/conf:/conf"
        case "no replicas":
            services["db"] += "; deploy: {replicas: 0}"
        case "stopped":
            services["db"] += "; x-flota: {stopped: true}"
        case "silent node":
            site.silent.add("w1")
        case "on w1":
            site.put("conf/made/file", "w1")
    done = site.deploy("--dry-run", **services)
    assert (done.status, "no node that may run" in done.out + done.err) == (2, False), done.out + done.err
