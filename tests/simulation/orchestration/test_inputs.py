"""What an operator can do through each input of what runs with an admin's rights (docs/reference/roles.md)."""

import asyncio
import copy
import re
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from flota.checkout import builds, reading
from flota.checkout.fetching import Checkout
from flota.checkout.output import BuildOutput
from flota.integrations.git import Remote
from flota.manager.access.audit import Audit
from flota.manager.access.owners import caller_of
from flota.manager.access.redaction import shown
from flota.manager.controllers.stacks import lock
from flota.manager.controllers.stacks.admission import Submission
from flota.manager.operations.networks import networks
from flota.manager.operations.secrets import secrets_and_configs
from flota.manager.operations.secrets.secrets_and_configs import CONFIG, SECRET
from flota.manager.operations.services import services
from flota.manager.operations.swarm import git_sync
from flota.rpc.errors import FailedPrecondition, PermissionDenied
from flota.specs.access.ownership import STACK
from flota.specs.versions import ACTIVATED, OBJECT
from flota.stacks.errors import ComposeError
from flota.v1.audit_pb2 import ListAuditRequest
from flota.v1.backups_pb2 import BackupTarget
from flota.v1.following_pb2 import FollowSpec, ReadCommitResponse
from flota.v1.specs_pb2 import ConfigSpec, NetworkSpec, SecretSpec
from flota.v1.stack_pb2 import DeployInput, RunOptions
from flota.v1.types_pb2 import TaskState
from flota.v1.users_pb2 import Owner, User, UserRole
from tests.simulation.orchestration.followed import Followed, Servers, digest, followed
from tests.simulation.orchestration.scheduled import change_cluster
from tests.simulation.scenes import on_virtual_time

ROLES = Path(__file__).parents[3] / "docs/reference/roles.md"
MOUNT = "volumes: ['/srv:/srv']"
SCRIPT = "configs: {script: {external: true, name: shop_script}}"
TESTED = set()


def row(runs, given):
    """Mark a test as that of a row in the manual's table."""
    TESTED.add((runs, given))
    return on_virtual_time


def test_each_row_of_the_manual_has_a_test():
    table = ROLES.read_text().partition("## Inputs")[2]
    assert set(re.findall(r"^\| (.+?) \| (.+?) \|", table, re.MULTILINE)[2:]) == TESTED


def web(keys, more=""):
    return f"services: {{web: {{image: 'app:1', {keys}}}}}\n{more}"


class Repository(Servers):
    """Reads commits with the leader's own code. Only fetching and building are left out."""

    folder: Path

    async def read(self, stack_id, request, head, queue, show):
        self.last_request, answer, output = request, ReadCommitResponse(commit=self.branch), BuildOutput()
        checkout = Checkout(Remote(request.spec.url, b"", "", self.folder), self.folder)
        checkout.top.mkdir(exist_ok=True)
        (checkout.top / "compose.yml").write_text(self.commits[self.branch])
        (checkout.top / "Dockerfile").write_text("FROM scratch\n")
        request.private_folder = str(self.folder / "private")
        try:
            stack, supplied = reading._load(request, checkout, output, answer), set()
            if request.HasField("accepted_variables_file"):
                supplied = reading._compare_with_accepted(stack, request, checkout, output, answer)
            await builds.build_all(stack, checkout, request, output, lambda images: None, supplied)
            answer.stack.CopyFrom(stack.to_message())
        except ComposeError as error:
            answer.error = str(error)
        return answer


class Team(Followed):
    """The admin eve follows the stack shop, and ann is its operator."""

    def __post_init__(self):
        super().__post_init__()
        self.servers = self.operations.registry = Repository()
        self.operations.audit = Audit(self.store, self.clock)

    def lifetime(self, task_id):
        is_command = self.store.tasks.get(task_id).desired_state == TaskState.TASK_STATE_COMPLETE
        return 20 if is_command else None

    def end_of(self, task_id):
        return TaskState.TASK_STATE_COMPLETE

    async def store_file(self, name, data, user="ann", kind=SECRET, stack="shop"):
        """Create a secret or config, or a new version of it."""
        spec = (SecretSpec if kind is SECRET else ConfigSpec)(data=data.encode())
        spec.annotations.name, spec.annotations.labels[STACK] = name, stack
        if kind.table(self.store).by_name(name) is not None:
            number = 2 + len(kind.table(self.store).by("version_of", name))
            spec.annotations.name = f"{name}.{number}"
            spec.annotations.labels.update({OBJECT: name, ACTIVATED: "1"})
        await self.do(secrets_and_configs.create_file, kind, spec, user=user)

    async def follow(self, text, user="eve", **fields):
        self.servers.push(text)
        spec = FollowSpec(url="git://git.test/shop", branch="main", **fields)
        await self.do(git_sync.follow, "shop", spec, user=user)
        await asyncio.sleep(100)

    async def follow_with(self, variables, text, **fields):
        await self.store_file("shop_env", variables, "eve")
        await self.follow(text, variables_secret="shop_env", **fields)
        assert self.state[0] == "synced", self.status

    async def sync(self):
        await self.do(git_sync.sync, "shop", user="ann")
        await asyncio.sleep(100)

    async def by_hand(self, change, user="ann"):
        spec = copy.deepcopy(self.service("shop_web").spec)
        change(spec)
        await self.do(services.update_service, "shop_web", spec, user=user)

    async def records(self, call, **filters):
        self.operations.audit._wake.set()
        running = asyncio.create_task(self.operations.audit.run())
        await asyncio.sleep(5)
        running.cancel()
        answer = await self.operations.audit.ListAudit(ListAuditRequest(**filters), None)
        return [(one.who, list(one.suppliers), bool(one.error)) for one in answer.records if one.call == call]


@pytest.fixture
def team(tmp_path, monkeypatch):
    async def build(session, stack, one, options, checkout, output):
        Repository.limits = options.confined_to, list(options.image_stacks)
        return f"{builds.namespace_of(stack)}{one.service}:latest@{digest(repr(one.arguments))}"

    monkeypatch.setattr(builds, "_build", build)
    monkeypatch.setattr(builds, "_digest", lambda one, *more: repr(one))
    monkeypatch.setattr(Repository, "folder", tmp_path, raising=False)
    monkeypatch.setattr(Repository, "limits", None, raising=False)

    @asynccontextmanager
    async def begin():
        async with followed(kind=Team, nodes=1) as world:
            eve = User(name="eve", role=UserRole.USER_ROLE_ADMIN, serial="1")
            ann = User(name="ann", role=UserRole.USER_ROLE_OPERATOR, serial="1", stacks=["shop"])
            for user in (eve, ann):
                await change_cluster(world, lambda cluster, user=user: cluster.users[user.name].CopyFrom(user))
            for stack in ("shop", "bank"):
                await world.store_file(f"{stack}_key", "key", "eve", stack=stack)
            yield world

    return begin


@pytest.mark.parametrize(
    ("text", "accepted", "hers", "why"),
    [
        (web("volumes: ['${X}:/srv']"), "X=/srv", "X=/etc", "has a bind mount, so a change of mounts"),
        (web("volumes: ['${X}:/srv']"), "X=/srv", "Y=1\nX=/etc", "has a bind mount, so a change of mounts"),
        (web("volumes: ['${X:-/}:/srv']"), "X=/srv", "Y=1", "has a bind mount, so a change of mounts"),
        (web(f"command: '${{X}}', {MOUNT}"), "X=serve", "X=sh", "so a change of args"),
        (web(f"env_file: .env, {MOUNT}"), "X=1", "X=1\nLD_PRELOAD=a.so", "so a change of env"),
        (web("cap_add: ['${X}']"), "X=CHOWN", "X=SYS_ADMIN", "so a change of capability_add"),
        (web("ports: ['${X}:80']"), "X=8080", "X=22", "port 22/tcp"),
        (web(f"build: {{context: ., args: {{A: $X}}}}, {MOUNT}"), "X=1", "X=2", "so a change of"),
        (
            web("secrets: [a]", "secrets: {a: {external: true, name: $X}}"),
            "X=shop_key",
            "X=bank_key",
            "the secret bank_key is of the stack bank",
        ),
        (web(f"configs: [a], {MOUNT}", "configs: {a: {content: $X}}"), "X=1", "X=2", "so a change of configs"),
        (
            web("secrets: [a]", "secrets: {a: {environment: Y, labels: {flota.shared-with: $X}}}"),
            "X=blog\nY=1",
            "X=bank\nY=1",
            "the label flota.shared-with",
        ),
        (
            web("networks: [a]", "networks: {a: {name: $X}}"),
            "X=shop_a",
            "X=bank_default",
            "the name bank_default is of the stack bank",
        ),
    ],
)
@row("followed stack", "`--env-secret`")
async def test_her_variables_get_nothing_that_she_may_not_have(team, text, accepted, hers, why):
    async with team() as world:
        bank = NetworkSpec(annotations={"name": "bank_back", "labels": {STACK: "bank"}})
        await world.do(networks.create_network, bank)
        await world.follow_with(accepted, text)
        before = world.service("shop_web").spec
        await world.store_file("shop_env", hers)
        await world.sync()
        assert "the variables in secret shop_env are from ann" in world.status.failure
        assert why in world.status.failure
        assert world.service("shop_web").spec == before
        assert (await world.records("ApplyStack"))[-1] == ("user eve", ["ann"], True)


@pytest.mark.parametrize("user", ["ann", "eve"])
@on_virtual_time
async def test_her_variables_do_not_show_which_paths_a_node_has(team, user):
    async with team() as world:
        await world.follow_with("X=/srv", web("volumes: ['${X}:/srv']"))
        asked = []

        async def check(node, task):
            asked.extend(mount.source for mount in task.spec.container.mounts)
            raise FailedPrecondition("there is no such path on this node")

        world.operations.check_task = check
        await world.store_file("shop_env", "X=/home/eve", user)
        await world.sync()
        assert ("are from ann" if user == "ann" else "mkdir -p /home/eve") in world.status.failure
        assert ("/home/eve" in asked) == (user == "eve")


@pytest.mark.parametrize("mount", [MOUNT, "init: true"])
@pytest.mark.parametrize(
    ("keys", "more"),
    [
        ("environment: {PASSWORD: $PASSWORD}", ""),
        ("env_file: .env", ""),
        ("secrets: [a]", "secrets: {a: {environment: PASSWORD, labels: {flota.shared-with: blog}}}"),
        ("pre_start: [{command: migrate, environment: {PASSWORD: $PASSWORD}}]", ""),
    ],
)
@on_virtual_time
async def test_she_rotates_a_password_also_in_the_deploy_of_an_admins_commit(team, mount, keys, more):
    async with team() as world:
        await world.follow_with("PASSWORD=one\nDIR=/a", web(f"{keys}, {mount}, working_dir: $DIR", more))
        before = world.container()
        await world.store_file("shop_env", "PASSWORD=two\nDIR=/a")
        commit = await world.push(web(f"{keys}, {mount}, working_dir: $DIR/b, cap_add: [NET_ADMIN]", more))
        assert world.state == ("synced", commit), world.status.failure
        after = world.container()
        assert after.dir == "/a/b"
        assert (after.env, after.secrets, after.pre_start) != (before.env, before.secrets, before.pre_start)
        assert await world.records("UpdateService", user="ann") == [("user eve", ["ann"], False)]


@on_virtual_time
async def test_she_removes_and_creates_a_secret_to_rotate_and_scale(team):
    async with team() as world:
        keys = "env_file: .env, volumes: ['$DIR:/srv'], deploy: {replicas: $N}"
        await world.follow_with("PASSWORD=one\nDIR=/srv\nN=1", web(keys))
        await world.do(secrets_and_configs.remove_file, SECRET, "shop_env", True, user="ann")
        await world.store_file("shop_env", "PASSWORD=two\nDIR=/srv\nN=2")
        await change_cluster(world, lambda cluster: cluster.users.pop("ann"))
        await world.do(git_sync.sync, "shop")
        await asyncio.sleep(100)
        assert (world.state[0], len(world.task_ids("web"))) == ("synced", 2), world.status.failure
        stored = world.store.followed_stacks.by_name("shop")
        assert b"one" in stored.replaced_variables.accepted
        assert not shown(stored).HasField("replaced_variables")


@pytest.mark.parametrize("way_on", ["undo", "admin stores", "another secret"])
@on_virtual_time
async def test_a_variable_that_only_a_later_commit_uses_is_refused_until_it_is_accepted(team, way_on):
    async with team() as world:
        await world.follow_with("DIR=/srv", web(""))
        await world.store_file("shop_env", "DIR=/etc")
        await world.sync()
        assert world.state[0] == "synced"
        await world.push(text := web("volumes: ['$DIR:/srv']"))
        assert "are from ann" in world.status.failure
        assert not world.container().mounts
        if way_on == "another secret":
            await world.store_file("shop_own", "DIR=/etc", "eve")
            await world.follow(text, variables_secret="shop_own")
        else:
            await world.store_file("shop_env", *(["DIR=/srv"] if way_on == "undo" else ["DIR=/etc", "eve"]))
            await world.sync()
        assert world.container().mounts[0].source == ("/srv" if way_on == "undo" else "/etc")


@pytest.mark.parametrize("earlier", ["", "eve", "ann"], ids=["first", "again", "after her"])
@on_virtual_time
async def test_following_accepts_her_password_but_not_her_path(team, earlier):
    async with team() as world:
        await world.store_file("shop_env", "DIR=/srv\nPASSWORD=one", "eve")
        if earlier:
            await world.follow(web(""), earlier, variables_secret="shop_env")
        await world.store_file("shop_env", "DIR=/etc\nPASSWORD=two")
        await world.follow(web("volumes: ['${DIR:-/srv}:/srv']"), variables_secret="shop_env")
        assert "are from ann" in world.status.failure
        await world.push(web(f"environment: {{PASSWORD: $PASSWORD}}, {MOUNT}"))
        assert (world.state[0], world.container().env) == ("synced", ["PASSWORD=two"]), world.status.failure


@pytest.mark.parametrize(
    ("former", "owner", "state"),
    [("eve", "eve", "synced"), ("eve", "", "synced"), ("", "eve", "synced"), ("ann", "eve", "failed")],
)
@on_virtual_time
async def test_what_an_admin_has_accepted_in_an_earlier_release_stays_so(team, former, owner, state):
    def accept(tx):
        stack = copy.deepcopy(tx.followed_stacks.by_name("shop"))
        stack.accepted_index = stack.meta.version.index
        tx.update(stack)

    async with team() as world:
        await world.store_file("shop_env", "DIR=/etc")
        await world.follow(web(""), former, variables_secret="shop_env")
        await world.store.update(accept)
        await world.follow(web("volumes: ['${DIR:-/srv}:/srv']"), owner, variables_secret="shop_env")
        assert world.state[0] == state


@pytest.mark.parametrize(("keys", "is_deployed"), [("secrets: [a]", True), ("secrets: [a], env_file: .env", False)])
@on_virtual_time
async def test_a_commit_may_require_a_password_that_she_has_added(team, keys, is_deployed):
    async with team() as world:
        await world.follow_with("A=1", web(MOUNT))
        await world.store_file("shop_env", "A=1\nNEW=password")
        await world.push(web(f"{MOUNT}, command: new, {keys}", "secrets: {a: {environment: NEW}}"))
        assert world.state[0] == ("synced" if is_deployed else "failed"), "env_file would add her variable"


@on_virtual_time
async def test_any_change_counts_as_hers_if_the_commit_cannot_be_read_without_her_variables(team):
    async with team() as world:
        await world.follow_with("A=1", web(""))
        await world.store_file("shop_env", "CPUS=2")
        await world.push(web(f"{MOUNT}, deploy: {{resources: {{limits: {{cpus: '${{CPUS:?}}'}}}}}}"))
        assert "are from ann, and user ann is operator: a bind mount" in world.status.failure


def with_proxy(keys, image):
    return f"services: {{web: {{image: 'app:1', {keys}}}, proxy: {{image: '{image}', {MOUNT}}}}}"


@pytest.mark.parametrize(
    ("variable", "keys"),
    [
        ("X=8080", "ports: ['${X:?}:80']"),
        ("X=2", "deploy: {replicas: '${X:?}'}"),
        ("X=start-first", "deploy: {update_config: {order: '${X:?}'}}"),
        ("X=true", "read_only: '${X:?}'"),
    ],
)
@on_virtual_time
async def test_her_required_value_does_not_stop_commits_to_other_services(team, variable, keys):
    async with team() as world:
        await world.follow_with("A=1", with_proxy("", "proxy:1"))
        await world.store_file("shop_env", variable)
        await world.push(with_proxy(keys, "proxy:2"))
        assert world.state[0] == "synced", world.status.failure
        assert world.service("shop_proxy").spec.task.container.image.startswith("proxy:2")


@pytest.mark.parametrize(
    "services",
    [
        "web: {image: 'app:1', ports: ['${PORT:?}:80'], volumes: ['${DIR:-./a}:/srv']}",
        f"base: {{image: 'app:1', ports: ['${{PORT:?}}:80'], profiles: [x]}}, "
        f"web: {{extends: base, {MOUNT}, profiles: !reset []}}",
        "web: {image: 'app:1', environment: {A: '${PORT:?}'}, volumes: ['${DIR:+/etc:}/srv']}",
    ],
    ids=["beside a port", "through extends", "as an alternative"],
)
@on_virtual_time
async def test_her_required_value_gives_her_no_host_access(team, services):
    async with team() as world:
        await world.follow_with("A=1", web(""))
        await world.store_file("shop_env", "PORT=8080\nDIR=/etc")
        await world.push(f"services: {{{services}}}")
        assert "are from ann, and user ann is operator: a bind mount" in world.status.failure


@on_virtual_time
async def test_she_cannot_bring_an_earlier_version_of_the_variables_back(team):
    async with team() as world:
        await world.follow_with("DIR=/srv", web("volumes: ['$DIR:/srv']"))
        await world.store_file("shop_env", "DIR=/etc", "eve")
        await world.store_file("shop_env", "DIR=/srv", "eve")
        await world.do(secrets_and_configs.remove_file, SECRET, "shop_env.3", True, user="ann")
        await world.sync()
        assert "are from ann" in world.status.failure


@on_virtual_time
async def test_removing_the_host_access_by_hand_does_not_put_her_variable_into_the_revision(team):
    async with team() as world:
        await world.follow_with("X=serve", web(f"command: $X, {MOUNT}"))
        await world.by_hand(lambda spec: spec.task.container.ClearField("mounts"))
        await world.store_file("shop_env", "X=sh")
        await world.push(web(f"command: $X, {MOUNT}"))
        assert "are from ann" in world.status.failure


@on_virtual_time
async def test_her_variables_choose_images_and_builds_within_her_limits(team):
    async with team() as world:
        text = "services: {web: {image: 'app:$TAG'}, built: {build: {context: ., args: {A: $TAG}}}}"
        await world.follow_with("TAG=1", text)
        assert (Repository.limits, world.service("shop_web").image_limits) == (("", []), {})
        await world.store_file("shop_env", "TAG=2")
        await world.sync()
        assert world.service("shop_web").image_limits == {f"app:2@{digest('1')}": "shop"}
        assert Repository.limits == ("shop", ["shop"])


@pytest.mark.parametrize("flag", ["git_secret", "age_secret", "registry_secret"])
@row("followed stack", "`--git-secret`, `--age-secret`, `--registry-secret`")
async def test_she_replaces_a_credential_and_the_audit_log_names_her(team, flag):
    async with team() as world:
        await world.follow(web(MOUNT), **{flag: "shop_key"})
        await world.store_file("shop_key", "hers")
        commit = await world.push(web(f"{MOUNT}, command: new"))
        assert world.state == ("synced", commit)
        assert await world.records("ApplyStack") == [("user eve", [], False), ("user eve", ["ann"], False)]


@row("followed stack", "`--webhook-secret`")
async def test_a_webhook_of_the_repository_only_polls(team):
    async with team() as world:
        await world.follow(web(MOUNT), webhook_secret="shop_key")
        await world.store_file("shop_key", "hers")
        await world.by_hand(lambda spec: setattr(spec.replicated, "replicas", 2))
        polls = world.servers.polls
        world.followed.poll_soon(world.store.followed_stacks.by_name("shop"))
        await asyncio.sleep(2)
        assert (world.servers.polls, world.service("shop_web").spec.replicated.replicas) == (polls + 1, 2)


@row("followed stack", "external secrets")
async def test_she_rotates_an_external_secret_of_a_service_with_host_access(team):
    async with team() as world:
        await world.follow(web(f"secrets: [a], {MOUNT}", "secrets: {a: {external: true, name: shop_key}}"))
        await world.store_file("shop_key", "new")
        await world.sync()
        assert world.container().secrets[0].secret_name == "shop_key.2"
        assert await world.records("UpdateService") == [("user eve", ["ann"], False)]


@pytest.mark.parametrize(
    ("keys", "user", "gets_it"), [(MOUNT, "ann", False), (MOUNT, "eve", True), ("init: true", "ann", True)]
)
@row("followed stack", "external configs")
async def test_her_config_reaches_only_services_without_host_access(team, keys, user, gets_it):
    async with team() as world:
        await world.store_file("shop_script", "one", "eve", CONFIG)
        await world.follow(web(f"configs: [script], {keys}", SCRIPT))
        await world.store_file("shop_script", "two", user, CONFIG)
        await world.sync()
        assert world.container().configs[0].config_name == ("shop_script.2" if gets_it else "shop_script")
        assert ("config shop_script.2 is from ann" in world.status.failure) != gets_it
        if user == "ann":
            await world.push(web(f"configs: [script], {MOUNT}", SCRIPT))
            assert "config shop_script.2 is from ann" in world.status.failure


@pytest.mark.parametrize(
    ("keys", "user", "gets_it"), [(MOUNT, "ann", False), (MOUNT, "eve", True), ("init: true", "ann", True)]
)
@pytest.mark.parametrize("name", ["web", "added"])
@on_virtual_time
async def test_her_rotation_of_a_commits_config_reaches_only_services_without_host_access(
    team, name, keys, user, gets_it
):
    def commit(**more):
        services = {"web": "init: true"} | more
        listed = ", ".join(f"{one}: {{image: 'app:1', configs: [script], {own}}}" for one, own in services.items())
        return f"services: {{{listed}}}\nconfigs: {{script: {{content: committed}}}}"

    def scripts():
        tasks = world.store.tasks.by("service", service.id) if (service := world.store.services.by_name(own)) else ()
        running = (task.spec.container for task in tasks if task.status.state == TaskState.TASK_STATE_RUNNING)
        return {(world.store.configs.get(one.configs[0].config_id).spec.data, bool(one.mounts)) for one in running}

    def use_rotated(spec):
        [reference] = spec.task.container.configs
        reference.config_name, reference.config_id = "shop_script.2", world.store.configs.by_name("shop_script.2").id

    own = f"shop_{name}"
    async with team() as world:
        await world.follow(commit())
        await world.store_file("shop_script", "rotated", user, CONFIG)
        await world.by_hand(use_rotated, user)
        await asyncio.sleep(200)
        await world.do(secrets_and_configs.remove_file, CONFIG, "shop_script", user=user)
        await world.push(commit(**{name: keys}))
        assert ((b"rotated", keys == MOUNT) in scripts()) == gets_it
        assert ("config shop_script.2 is from ann" in world.status.failure) != gets_it
        await world.sync()
        assert scripts() == {(b"committed", keys == MOUNT)}


@on_virtual_time
async def test_undoing_drift_does_not_create_a_service_with_her_config(team):
    async with team() as world:
        await world.store_file("shop_script", "one", "eve", CONFIG)
        await world.follow(web(f"configs: [script], {MOUNT}", SCRIPT), undo_drift=True)
        await world.do(git_sync.suspend, "shop", True, user="ann")
        await world.do(services.remove_service, "shop_web", user="ann")
        await asyncio.sleep(30)
        await world.do(secrets_and_configs.remove_file, CONFIG, "shop_script", user="ann")
        await world.store_file("shop_script", "hers", "ann", CONFIG)
        await world.do(git_sync.suspend, "shop", False, user="ann")
        await asyncio.sleep(100)
        assert "config shop_script is from ann" in world.status.failure
        assert world.store.services.by_name("shop_web") is None


@on_virtual_time
async def test_following_does_not_accept_her_config(team):
    async with team() as world:
        await world.store_file("shop_script", "hers", "ann", CONFIG)
        await world.follow(web(f"configs: [script], {MOUNT}", SCRIPT))
        assert "config shop_script is from ann" in world.status.failure


@pytest.mark.parametrize(("keys", "more"), [("init: true", SCRIPT), (MOUNT, "configs: {script: {content: hers}}")])
@on_virtual_time
async def test_an_admins_own_deploy_gives_her_config_no_host_access(team, keys, more):
    async with team() as world:
        await world.store_file("shop_script", "hers", "ann", CONFIG)
        stack = Servers.stack_of(web(f"configs: [script], {MOUNT}", SCRIPT))
        with pytest.raises(PermissionDenied, match=r"config shop_script is from ann.*as a `file`"):
            await world.submit("ApplyStack", DeployInput(spec=stack))
        await world.submit("ApplyStack", DeployInput(spec=Servers.stack_of(web(f"configs: [script], {keys}", more))))
        await asyncio.sleep(100)
        assert world.container().configs[0].config_name == "shop_script"


@on_virtual_time
async def test_an_admin_gives_another_stacks_config_to_a_service_without_host_access(team):
    async with team() as world:
        bob = User(name="bob", role=UserRole.USER_ROLE_OPERATOR, serial="1", stacks=["bank"])
        await change_cluster(world, lambda cluster: cluster.users["bob"].CopyFrom(bob))
        await world.store_file("bank_script", "his", "bob", CONFIG, "bank")
        stack = Servers.stack_of(web("configs: [script]", SCRIPT.replace("shop_", "bank_")))
        await world.submit("ApplyStack", DeployInput(spec=stack))
        await asyncio.sleep(100)
        assert world.container().configs[0].config_name == "bank_script"


@on_virtual_time
async def test_an_admins_rollback_warns_of_her_config(team):
    async with team() as world:
        await world.store_file("shop_script", "one", "eve", CONFIG)
        for text in (web(f"configs: [script], {MOUNT}", SCRIPT), web(MOUNT)):
            await world.submit("ApplyStack", DeployInput(spec=Servers.stack_of(text)))
            await asyncio.sleep(100)
        await world.do(secrets_and_configs.remove_file, CONFIG, "shop_script", user="ann")
        await world.store_file("shop_script", "hers", "ann", CONFIG)
        await world.submit("RollbackStack", DeployInput(revision=1))
        events = (event.text for run in world.store.stack_runs for event in run.events)
        assert any("config shop_script, which the operator ann has stored" in text for text in events)


@row("followed stack", "networks and volumes")
async def test_a_network_that_she_creates_for_a_commit_has_no_access_to_the_node(team):
    async with team() as world:
        spec = NetworkSpec(annotations={"name": "shop_lan"}, driver={"name": "macvlan", "options": {"parent": "eth0"}})
        spec.ipam.add(subnet="192.168.7.0/24")
        with pytest.raises(PermissionDenied, match="the driver macvlan"):
            await world.do(networks.create_network, spec, user="ann")
        spec.ClearField("driver")
        network = await world.do(networks.create_network, spec, user="ann")
        await world.follow(web(f"networks: [lan], {MOUNT}", "networks: {lan: {external: true, name: shop_lan}}"))
        assert world.service("shop_web").spec.task.networks[0].target == network.id


def her_changes(spec):
    spec.task.container.args[:] = ["hers"]
    spec.task.container.image = f"app:1@{digest('hers')}"
    spec.release.command[:] = ["hers"]
    spec.replicated.replicas = 2


@pytest.mark.parametrize(
    ("added", "command", "version"), [(MOUNT, "serve", "1"), ("environment: {A: b}", "hers", "hers")]
)
@row("followed stack", "changes by hand")
async def test_only_the_first_host_access_drops_her_changes(team, added, command, version):
    async with team() as world:
        await world.follow(web("command: serve"))
        await world.by_hand(her_changes)
        await asyncio.sleep(100)
        await world.push(web(f"command: serve, {added}"))
        spec = world.service("shop_web").spec
        assert (list(spec.task.container.args), spec.task.container.image) == ([command], f"app:1@{digest(version)}")
        assert (bool(spec.release.command), spec.replicated.replicas) == (command == "hers", 2)
        dropped = [text for text in world.status.warnings if "changes by hand are dropped" in text]
        assert ["command" in text and "(a bind mount)" in text for text in dropped] == [True] * (added == MOUNT)


@pytest.mark.parametrize(("added", "command"), [("", "hers"), (", '/srv:/srv'", "")])
@row("any deploy", "backup plans that no file has named")
async def test_her_backup_plan_stays_but_its_commands_get_no_host_access(team, added, command):
    async with team() as world:
        await world.store.update(lambda tx: tx.create(BackupTarget(id="nas", name="nas", url="/nas")))
        await world.follow(web("volumes: ['data:/data']", "volumes: {data: }"))
        await world.by_hand(lambda spec: spec.backups.add(to="nas", before="hers"))
        await world.push(web(f"volumes: ['data:/data'{added}]", "volumes: {data: }"))
        await world.sync()
        assert len(world.container().mounts) == 1 + bool(added)
        assert [(plan.to, plan.before) for plan in world.service("shop_web").spec.backups] == [("nas", command)]


@on_virtual_time
async def test_an_admins_change_by_hand_stays_in_a_service_that_has_host_access(team):
    async with team() as world:
        await world.follow(web(MOUNT))
        await world.by_hand(lambda spec: spec.task.container.args.append("eves"), "eve")
        await world.push(web(f"{MOUNT}, cap_add: [NET_ADMIN]"))
        assert (list(world.container().args), len(world.container().capability_add)) == (["eves"], 1)


@pytest.mark.parametrize("during", ["command", "config"])
@on_virtual_time
async def test_what_she_changes_while_a_release_waits_gets_no_host_access(team, during):
    text = "services: {first: {image: 'app:1', %s}, web: {image: 'app:1', depends_on: [first], %s}}\n" + SCRIPT
    async with team() as world:
        await world.store_file("shop_script", "one", "eve", CONFIG)
        await world.follow(text % ("", ""))
        world.servers.push(text % ("x-flota: {release_command: migrate}, user: new", f"configs: [script], {MOUNT}"))
        await world.until(lambda: world.service("shop_first").gate.stage)
        assert not world.container().mounts
        if during == "command":
            await world.by_hand(lambda spec: spec.task.container.args.append("hers"))
        else:
            await world.do(secrets_and_configs.remove_file, CONFIG, "shop_script", user="ann")
            await world.store_file("shop_script", "hers", "ann", CONFIG)
        await asyncio.sleep(200)
        assert (list(world.container().args), bool(world.container().mounts)) == ([], during == "command")


@pytest.mark.parametrize("is_followed", [True, False])
@pytest.mark.parametrize("added", ["volumes: ['/srv/new:/srv']", f"{MOUNT}, user: new"])
@row("any release", "changes by hand while it runs")
async def test_she_removes_the_host_access_while_a_release_waits_and_her_command_does_not_get_it_back(
    team, is_followed, added
):
    text = "services: {first: {image: 'app:1', %s}, web: {image: 'app:1', depends_on: [first], %s}}"

    def her_change(spec):
        spec.task.container.ClearField("mounts")
        spec.task.container.args.append("hers")

    async with team() as world:
        await world.follow(text % ("", MOUNT))
        newer = text % ("x-flota: {release_command: migrate}, user: new", added)
        async with asyncio.TaskGroup() as group:
            if is_followed:
                world.servers.push(newer)
            else:
                group.create_task(world.submit("ApplyStack", DeployInput(spec=Servers.stack_of(newer))))
            await world.until(lambda: world.service("shop_first").gate.stage)
            await world.by_hand(her_change)
            await asyncio.sleep(200)
        has_mount = bool(world.container().mounts)
        assert has_mount == (is_followed and "/srv/new" in added), "a deploy that leaves the mounts alone keeps hers"
        assert list(world.container().args) == ([] if has_mount else ["hers"])
        events = [event.text for run in world.store.stack_runs for event in run.events]
        assert any("are dropped" in text and "args" in text for text in events) == has_mount


@pytest.mark.parametrize(("user", "is_kept"), [("eve", True), ("ann", False)])
@on_virtual_time
async def test_a_deploy_that_adds_host_access_keeps_what_an_admin_changes_while_it_waits(team, user, is_kept):
    text = "services: {first: {image: 'app:1', %s}, web: {image: 'app:1', depends_on: [first], %s}}"
    async with team() as world:
        await world.submit("ApplyStack", DeployInput(spec=Servers.stack_of(text % ("", ""))))
        await asyncio.sleep(100)
        newer = text % ("x-flota: {release_command: migrate}, user: new", MOUNT)
        async with asyncio.TaskGroup() as group:
            group.create_task(world.submit("ApplyStack", DeployInput(spec=Servers.stack_of(newer))))
            await world.until(lambda: world.service("shop_first").gate.stage)
            await world.by_hand(lambda spec: spec.task.container.env.append("POOL=20"), user)
            await asyncio.sleep(200)
        assert world.container().mounts
        assert ("POOL=20" in world.container().env) == is_kept


@pytest.mark.parametrize(
    ("keys", "user", "command"), [(MOUNT, "ann", ""), (MOUNT, "eve", "hers"), ("init: true", "ann", "hers")]
)
@on_virtual_time
async def test_a_rollback_that_restores_host_access_drops_her_release_command(team, keys, user, command):
    text = "services: {web: {image: 'app:1', %s}, last: {image: 'app:1', %s}}"
    async with team() as world:
        await world.follow(text % (keys, ""))
        world.lifetime = lambda task_id: 20 if world.store.tasks.get(task_id).spec.container.user == "fails" else None
        world.end_of = lambda task_id: TaskState.TASK_STATE_FAILED
        world.servers.push(text % ("user: new", "user: fails, deploy: {update_config: {monitor: 60s}}"))
        await world.until(lambda: world.container().user)
        await world.by_hand(lambda spec: spec.release.command.append("hers"), user)
        await asyncio.sleep(300)
        spec = world.service("shop_web").spec
        assert (spec.task.container.user, "".join(spec.release.command)) == ("", command)


@pytest.mark.parametrize(
    ("stacks", "variables", "is_deployed"),
    [
        (["bank"], "X=sh\nPASSWORD=1", False),
        (["bank"], "X=serve\nPASSWORD=2", True),
        (["bank", "shop"], "X=sh\nPASSWORD=1", True),
    ],
)
@row("followed stack", "`--env-secret` of another stack")
async def test_variables_of_another_stack_give_its_operator_no_rights_in_this_one(team, stacks, variables, is_deployed):
    async with team() as world:
        bob = User(name="bob", role=UserRole.USER_ROLE_OPERATOR, serial="1", stacks=stacks)
        await change_cluster(world, lambda cluster: cluster.users["bob"].CopyFrom(bob))
        await world.store_file("bank_env", "X=serve\nPASSWORD=1", "eve", stack="bank")
        await world.follow(web("command: $X, environment: {PASSWORD: $PASSWORD}"), variables_secret="bank_env")
        before = world.container()
        await world.store_file("bank_env", variables, "bob", stack="bank")
        await world.sync()
        assert (world.container() != before) == is_deployed
        assert ("secret bank_env are from bob" in world.status.failure) != is_deployed


@row("followed stack", "flags of `stack follow`")
async def test_she_follows_with_her_own_rights(team):
    async with team() as world:
        await world.follow(web(MOUNT))
        await world.follow(web("volumes: ['/etc:/srv']"), user="ann")
        assert "user ann is operator" in world.status.failure


@row("followed stack", "`stack sync`, `suspend`, `resume`, `promote`")
async def test_she_chooses_when_the_files_are_deployed(team):
    async with team() as world:
        await world.follow(web(MOUNT))
        await world.do(git_sync.suspend, "shop", True, user="ann")
        await world.push(web(f"{MOUNT}, command: new"))
        assert not world.container().args
        await world.do(git_sync.suspend, "shop", False, user="ann")
        await world.do(services.remove_service, "shop_web", user="ann")
        await world.sync()
        assert (list(world.container().args), world.container().mounts[0].source) == (["new"], "/srv")


@row("followed stack", "`stack rollback`, `abort`")
async def test_she_rolls_back_with_her_own_rights(team):
    async with team() as world:
        await world.follow(web(MOUNT))
        await world.push(web(""))
        with world.operations.begin(caller_of(Owner(user="ann", serial="1"))) as op:
            followers = lock.Followers(world.store, world.clock)
            submission = Submission(world.store, op, followers, "RollbackStack", "shop", op.new_id(), RunOptions())
            with pytest.raises(PermissionDenied, match="a bind mount needs the role admin"):
                await submission.deploy(DeployInput(revision=1), "by hand")


@row("followed image", "the service's tag")
async def test_she_owns_a_followed_tag_that_she_has_chosen(team):
    async with team() as world:
        await world.follow(web(""))
        await world.by_hand(lambda spec: spec.follow_image.SetInParent(), "eve")
        await world.by_hand(lambda spec: setattr(spec.task.container, "image", "app:2"))
        assert world.service("shop_web").followed_image.owner.user == "ann"


@row("schedule", "the service's spec")
async def test_she_owns_a_schedule_whose_service_she_has_changed(team):
    async with team() as world:
        await world.follow(web("deploy: {mode: replicated-job}, x-flota: {schedule: '@daily'}"))
        assert world.service("shop_web").schedule_status.owner.user == "eve"
        await world.by_hand(lambda spec: spec.task.container.args.append("hers"))
        assert world.service("shop_web").schedule_status.owner.user == "ann"


@pytest.mark.parametrize(("by_webhook", "limit"), [(True, "shop"), (False, None)])
@row("webhook", "the service's tag")
async def test_an_admins_webhook_keeps_the_limit_of_a_tag_that_she_has_chosen(team, by_webhook, limit):
    async with team() as world:
        await world.follow(web(""))
        await world.by_hand(lambda spec: setattr(spec.task.container, "image", "bank_web:latest"))
        spec = copy.deepcopy(world.service("shop_web").spec)
        spec.task.container.image += f"@{digest('bank')}"
        with world.operations.begin(replace(caller_of(Owner(user="eve", serial="1")), by_webhook=by_webhook)) as op:
            await op.commit(lambda tx: services.update_service(tx, op, "shop_web", spec))
        assert world.service("shop_web").image_limits.get(spec.task.container.image) == limit
