"""The table of consumers: a rotated secret or config reaches each of them, and no older value returns unannounced.

Commands and the dashboard rotate. A row reads its value where it leaves the leader: in a service's references, in what
a reverse proxy receives, or in git's credentials.
"""

import asyncio
import copy
import json
import re
import shlex
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache

import pytest

from flota.manager.dispatcher.networks.reverse_proxies import ReverseProxies
from flota.manager.operations.admission.routes import catalog_of
from flota.manager.operations.swarm.git_sync import secret_data
from flota.rpc.auth.callers import current_caller
from flota.specs.access.ownership import BACKUP_SECRET
from flota.specs.routing.resolving import resolve
from flota.specs.routing.reverse_proxy import CERTIFICATE, MIDDLEWARES, PAGE, PURPOSE, USERS
from flota.specs.services.secret_variables import find_secret
from flota.specs.versions import ACTIVATED
from flota.stacks import records
from flota.v1.backups_pb2 import BackupTarget
from flota.v1.following_pb2 import FollowedStack
from flota.v1.objects_pb2 import Node
from flota.v1.problems_pb2 import Problem
from tests.certificates import certificate_for
from tests.unit.cli.stacks import UNCHANGED, deploy, write
from tests.unit.dashboard.conftest import open_site
from tests.unit.manager.problems.support import found

pytestmark = pytest.mark.slow


def mounted(daemon, service="shop_web"):
    container = daemon.cluster.service(service).spec.task.container
    if container.configs:
        return daemon.cluster.store.configs.get(container.configs[0].config_id).spec.data
    # A variable or template that names the object finds its version.
    return daemon.cluster.store.secrets.get(container.secrets[find_secret(container, "shop_key")].secret_id).spec.data


def route(daemon):
    return resolve(daemon.cluster.service("shop_web"), catalog_of(daemon.cluster.store))[0]


def password(daemon):
    return next(step.password for step in route(daemon).resolution.steps if step.HasField("password"))


def users(daemon):
    return daemon.cluster.store.secrets.by_name(password(daemon).users_secret).spec.data


def page(daemon):
    return daemon.cluster.store.configs.by_name(route(daemon).error_page).spec.data


def middleware(daemon):
    return middleware_file(password(daemon).users[0].partition(":")[0]).encode()


def served_certificates(daemon):
    held = set()
    proxies = ReverseProxies(lambda _, key: held.add(key), lambda _, key: held.remove(key))
    proxies.set_node(Node(id="n"), able=True)
    proxies.set_service("web", has_routes=True)
    for secret in daemon.cluster.store.secrets:
        proxies.set_object(("secret", secret.id), secret, removed=False)
    return b"".join(daemon.cluster.store.secrets.get(id).spec.data for _, id in held)


def git_credentials(daemon):
    async def read():
        with daemon.operations.begin(current_caller()) as op:
            return secret_data(await op.trial(), op, "shop_key")

    return daemon.run(read())


def user_list(value):
    return f"{value}:$5$salt$Gcm6FsVtF/Qa77ZKD.iwsJlCVPY0XSMgLJL0Hnww/c1"


def middleware_file(value):
    return json.dumps({"http": {"middlewares": {"in": {"basicAuth": {"users": [user_list(value)]}}}}})


@cache
def certificate(value):
    return certificate_for(
        "b.test" if value == "other host" else "a.test", days=(-1, 90 if value == "old" else 30)
    ).decode()


def routed(options=""):
    return {"x-flota": {"routes": [f"a.test,port=80{options}"]}}


def labelled(middleware, *more):
    router = "traefik.http.routers.a"
    labels = ["traefik.enable=true", f"{router}.rule=Host(`a.test`)", f"{router}.middlewares={middleware}", *more]
    return {"deploy": {"labels": [*labels, "traefik.http.services.a.loadbalancer.server.port=80"]}}


@dataclass(frozen=True)
class Consumer:
    section: str
    service: dict
    read: Callable
    purpose: str = ""
    content: Callable[[str], str] = str


USERS_FILE = labelled("in", "traefik.http.middlewares.in.basicauth.usersfile=/run/secrets/key")
CONSUMERS = {
    "mount": Consumer("secrets", {"secrets": ["key"]}, mounted),
    "config": Consumer("configs", {"configs": ["key"]}, mounted),
    "template": Consumer("secrets", {"secrets": ["key"], "environment": {"A": '{{secret "shop_key"}}'}}, mounted),
    "users": Consumer("secrets", routed(",users=shop_key"), users, USERS, user_list),
    "users file": Consumer("secrets", USERS_FILE, users, USERS, user_list),
    "error page": Consumer("configs", routed(",error-page=shop_key"), page, PAGE),
    "git source": Consumer("secrets", {}, git_credentials),
    # The dashboard does not rotate these.
    "middleware": Consumer("configs", labelled("in@file"), middleware, MIDDLEWARES, middleware_file),
    "certificate": Consumer("secrets", routed(), served_certificates, CERTIFICATE, certificate),
}


class Scene:
    """The stack shop, which owns `shop_key` and has one consumer of it."""

    def __init__(self, daemon, flota, folder, consumer):
        self.daemon = daemon
        self.flota = flota
        self.folder = folder
        self.consumer = consumer
        self.table = getattr(daemon.cluster.store, consumer.section)

    def deploy(self, value):
        labels = {PURPOSE: self.consumer.purpose} if self.consumer.purpose else {}
        return self._deploy("shop", {"content": self.consumer.content(value).replace("$", "$$"), "labels": labels})

    def deploy_external(self, stack, name="shop_key", flags=()):
        return self._deploy(stack, {"external": True, "name": name}, flags)

    def _deploy(self, stack, key, flags=()):
        tree = {"services": {"web": {"image": "web", **self.consumer.service}}, self.consumer.section: {"key": key}}
        done = deploy(self.flota, write(self.folder, json.dumps(tree)), "-d", *flags, name=stack)
        assert done.status == 0, done
        return done

    def rotate_in_dashboard(self, value, version="shop_key"):
        async def press():
            path = f"/resources/{self.consumer.section}/{self.table.by_name(version).id}/rotate"
            async with open_site(self.daemon) as site:
                return await site.post(path, content=self.consumer.content(value))

        page = asyncio.run(press())
        assert " is created" in page
        return page

    def has(self, value):
        return self.consumer.read(self.daemon) == self.consumer.content(value).encode()

    def problems(self):
        listed = self.daemon.run(found(self.daemon.cluster.store, self.daemon.cluster.clock.now()))
        return [problem for problem in listed if problem.code == "version-outdated"]

    def forget_activations(self):
        """Store the versions as release 0.6.0 did."""
        for obj in map(copy.deepcopy, list(self.table)):
            obj.spec.annotations.labels.pop(ACTIVATED, None)
            self.daemon.run(self.daemon.cluster.put(obj))


@pytest.fixture
def scene(request, swarm, flota, tmp_path):
    name = getattr(request, "param", "mount")
    made = Scene(swarm, flota, tmp_path, CONSUMERS[name])
    made.deploy("old")
    if name == "git source":
        swarm.run(swarm.cluster.put(FollowedStack(id="f", name="wiki", spec={"git_secret": "shop_key"})))
    assert made.has("old")
    return made


@pytest.mark.parametrize("scene", CONSUMERS, indirect=True)
def test_a_deploy_rotates_and_a_rollback_restores(scene):
    assert "older value" not in scene.deploy("new").err
    assert (scene.has("new"), scene.problems()) == (True, [])
    assert scene.deploy("new").lines[-1] == UNCHANGED

    assert "shop_key goes back to an older value" in scene.flota("stack", "rollback", "-d", "shop").err
    assert (scene.has("old"), scene.problems()) == (True, [])

    assert "older value" not in scene.deploy("new").err
    kind = scene.consumer.section.removesuffix("s")
    assert "is in use" in scene.flota(kind, "rm", "shop_key.2").err
    assert scene.flota(kind, "rm", "shop_key").status == 0
    assert scene.has("new")


@pytest.mark.parametrize("scene", list(CONSUMERS)[:-2], indirect=True)
def test_only_a_file_with_the_older_value_undoes_a_rotation_in_the_dashboard(scene):
    scene.rotate_in_dashboard("new")
    assert scene.has("new")
    scene.deploy_external("shop")
    assert scene.has("new")
    assert "shop_key goes back to an older value" in scene.deploy("old").err
    assert scene.has("old")


def test_the_value_of_a_removed_version_does_not_return_unannounced(scene):
    scene.deploy("new")
    assert scene.flota("secret", "rm", "shop_key").status == 0
    assert "removed" not in scene.flota("secret", "inspect", "shop_key.2").out.lower()
    assert "older value" not in scene.deploy("newest").err
    assert "shop_key goes back to an older value" in scene.deploy("old").err


def test_another_stack_is_named_and_follows_at_its_next_deploy_but_never_backwards(scene):
    scene.deploy_external("blog")
    assert "service blog_web still uses secret shop_key" in scene.deploy("new").err
    assert (mounted(scene.daemon, "blog_web"), [one.name for one in scene.problems()]) == (b"old", ["blog_web"])
    scene.deploy_external("blog")
    assert (mounted(scene.daemon, "blog_web"), scene.problems()) == (b"new", [])

    scene.deploy("old")
    assert "keeps secret shop_key.2" in scene.deploy_external("blog").err
    assert mounted(scene.daemon, "blog_web") == b"new"
    assert scene.flota(*scene.problems()[0].fix.split()[1:], "-d").status == 0
    scene.deploy_external("blog")
    assert (mounted(scene.daemon, "blog_web"), scene.problems()) == (b"old", [])


def test_a_numbered_name_stays_and_a_plain_name_outlives_its_first_version(scene):
    scene.deploy("new")
    scene.deploy_external("pinned", "shop_key.2")
    scene.deploy("newest")
    assert scene.flota("secret", "rm", "shop_key").status == 0
    scene.deploy_external("pinned", "shop_key.2")
    scene.deploy_external("blog")
    assert scene.flota("service", "create", "-d", "--name", "solo", "--secret", "shop_key", "web").status == 0
    assert [mounted(scene.daemon, name) for name in ("pinned_web", "blog_web", "solo")] == [b"new", *[b"newest"] * 2]
    [problem] = scene.problems()
    assert (problem.name, problem.severity) == ("pinned_web", problem.SEVERITY_ADVICE)


@pytest.mark.parametrize("scene", ["mount", "config"], indirect=True)
def test_a_command_returns_to_the_first_version(scene):
    kind = scene.consumer.section.removesuffix("s")

    def swap(removed, added):
        flags = [f"--{kind}-rm", removed, f"--{kind}-add", f"source={added},target=shop_key"]
        return scene.flota("service", "update", "-d", *flags, "shop_web")

    scene.deploy("new")
    for removed, added, value in (
        ("shop_key", "shop_key", "new"),
        ("shop_key.2", "shop_key", "old"),
        ("shop_key.2", "shop_key", "old"),
        ("shop_key.1", "shop_key", "new"),
        (scene.table.by_name("shop_key.2").id, "shop_key", "old"),
        ("shop_key", "shop_key.2", "new"),
        ("shop_key", "shop_key.1", "old"),
    ):
        assert (swap(removed, added).status, scene.has(value)) == (0, True), (removed, added)
    assert "does not have it" not in swap("shop_key.1", "shop_key.2").err
    assert "no such" in swap("shop_key", "shop_key.2.1").err

    assert scene.flota(kind, "rm", "shop_key").status == 0
    refused = swap("shop_key.2", "shop_key")
    assert (refused.status, "has no first version" in refused.err, scene.has("new")) == (1, True, True)
    assert "no such" in swap("shop_key", "shop_key.1").err


@pytest.mark.parametrize(
    ("scene", "mounts", "value"),
    [
        ("mount", ["target=key"], "old"),
        ("mount", ["target=/run/secrets/key,mode=0444,uid=0"], "old"),
        ("mount", ["target=key,mode=0400"], "new"),
        ("mount", ["target=key,uid=33"], "new"),
        ("mount", ["target=key,gid=33"], "new"),
        ("mount", ["target=key,env=KEY"], "new"),
        ("mount", ["target=key", "target=second"], "new"),
        ("config", ["target=/key"], "old"),
        ("config", ["target=/etc/site"], "new"),
        ("config", ['"target=/etc/a, b"'], "new"),
    ],
    indirect=["scene"],
)
def test_a_command_returns_to_the_first_version_only_if_the_mount_stays_the_same(scene, mounts, value):
    kind = scene.consumer.section.removesuffix("s")
    scene.deploy("new")
    added = [f"--{kind}-add=source=shop_key,{mount}" for mount in mounts]
    done = scene.flota("service", "update", "-d", f"--{kind}-rm", "shop_key.2", *added, "shop_web")
    assert (done.status, scene.has(value)) == (0, True)

    def files():
        container = scene.daemon.cluster.service("shop_web").spec.task.container
        return [each.file for each in getattr(container, f"{kind}s")], list(container.env)

    # The printed flags give the other version, in the same places.
    [flags] = re.findall(r"for the (?:current|first) one, write (.*)", done.err)
    before = files()
    assert scene.flota("service", "update", "-d", *shlex.split(flags), "shop_web").status == 0
    assert (scene.has("new" if value == "old" else "old"), files()) == (True, before)


@pytest.mark.parametrize("scene", ["mount", "config"], indirect=True)
def test_a_file_returns_to_the_first_version_and_stays_on_it(scene):
    scene.deploy("new")
    scene.deploy_external("blog")
    scene.deploy_external("blog", "shop_key.1")
    assert mounted(scene.daemon, "blog_web") == b"old"
    scene.deploy("newest")
    scene.deploy_external("blog", "shop_key.1")
    assert mounted(scene.daemon, "blog_web") == b"old"
    assert [(one.name, one.severity) for one in scene.problems()] == [("blog_web", Problem.SEVERITY_ADVICE)]
    scene.deploy_external("blog")
    assert mounted(scene.daemon, "blog_web") == b"newest"


def test_a_prune_keeps_the_stacks_own_first_version_that_its_file_names(scene):
    scene.deploy("new")
    scene.deploy_external("shop", "shop_key.1", flags=["--prune"])
    assert scene.has("old")


def test_an_object_whose_name_ends_in_1_is_not_a_first_version(scene):
    (scene.folder / "value").write_text("other")
    assert scene.flota("secret", "create", "shop_key.1", str(scene.folder / "value")).status == 0
    scene.deploy_external("blog", "shop_key.1")
    [reference] = scene.daemon.cluster.service("blog_web").spec.task.container.secrets
    assert reference.secret_name == "shop_key.1"


def test_the_dashboard_leaves_a_numbered_name_and_names_its_service(scene):
    scene.deploy("new")
    scene.deploy_external("pinned", "shop_key.2")
    scene.deploy_external("blog")
    assert "still used by service pinned_web" in scene.rotate_in_dashboard("newest", "shop_key.2")
    assert [mounted(scene.daemon, name) for name in ("pinned_web", "blog_web")] == [b"new", b"newest"]


def test_a_version_is_kept_for_the_revision_of_another_stack(scene, monkeypatch):
    monkeypatch.setattr(records, "KEPT", 1)
    scene.deploy_external("blog")
    scene.deploy("new")
    assert scene.flota("service", "rm", "blog_web").status == 0
    scene.deploy("newest")
    scene.daemon.until(lambda: scene.table.by_name("shop_key.2") is None)
    assert scene.table.by_name("shop_key") is not None


@pytest.mark.parametrize("scene", ["certificate"], indirect=True)
def test_a_route_that_the_new_certificate_lacks_is_named(scene):
    assert "no longer served" not in scene.deploy("new").err
    assert "no other covers route a.test" in scene.deploy("other host").err


def test_a_backup_target_keeps_its_password_and_the_new_version_is_hidden_too(scene):
    secret = copy.deepcopy(scene.table.by_name("shop_key"))
    secret.spec.annotations.labels[BACKUP_SECRET] = "true"
    for obj in (secret, BackupTarget(id="nas", name="nas", password_secret="shop_key")):
        scene.daemon.run(scene.daemon.cluster.put(obj))
    scene.deploy("old")
    assert "flota backup target update --password-secret shop_key.2 nas" in scene.deploy("new").err
    assert "backup target nas still uses" in scene.problems()[0].text
    assert "in use by backup target nas" in scene.flota("secret", "rm", "shop_key").err
    assert all(BACKUP_SECRET in version.spec.annotations.labels for version in scene.table)


@pytest.mark.parametrize("scene", ["users file"], indirect=True)
def test_a_route_that_an_earlier_release_left_behind_is_listed_until_the_next_deploy(scene):
    scene.deploy("new")
    scene.forget_activations()
    assert (scene.has("old"), [one.name for one in scene.problems()]) == (True, ["shop_web"])
    scene.deploy("new")
    assert (scene.has("new"), scene.problems()) == (True, [])


def test_the_rollback_of_an_earlier_release_holds(scene):
    scene.deploy("new")
    scene.deploy("old")
    scene.forget_activations()
    scene.deploy_external("blog")
    assert (mounted(scene.daemon, "blog_web"), scene.problems()) == (b"old", [])
    assert scene.deploy("old").lines[-1] == UNCHANGED


@pytest.mark.parametrize("scene", ["template"], indirect=True)
def test_a_windows_line_ending_in_a_variable_is_reported(scene):
    assert "carriage return" in scene.deploy("new\r\n").err
    assert "carriage return" not in scene.deploy("new\n").err


def test_removing_a_secret_that_the_service_lacks_is_reported(scene):
    scene.deploy("new")
    for name, warns in (("shop_key.3", True), ("shop_key", False), ("shop_key.2", True)):
        done = scene.flota("service", "update", "-d", "--secret-rm", name, "shop_web")
        assert (done.status, "does not have it" in done.err) == (0, warns)


@pytest.mark.parametrize(("mode", "warns"), [("400", True), ("0400", False), ("'400'", False), ("420", False)])
def test_a_decimal_mode_that_resembles_octal_is_reported(swarm, flota, tmp_path, mode, warns):
    text = "{services: {web: {image: web, configs: [{source: a, mode: MODE}]}}, configs: {a: {content: b}}}"
    done = deploy(flota, write(tmp_path, text.replace("MODE", mode)), "-d")
    assert (done.status, "is decimal" in done.err) == (0, warns)
