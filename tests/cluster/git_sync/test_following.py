"""Stacks that follow a real git server, and services that follow a real registry."""

from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from flota.lab import Lab, busybox
from flota.v1.control_pb2 import GetServiceRequest
from flota.v1.types_pb2 import UpdateStatus
from tests.cluster.git_sync.repository import Repository
from tests.cluster.git_sync.shop import COMPOSE, FIRST, Shop
from tests.cluster.images.registry import Registry
from tests.cluster.swarm import LabSwarm
from tests.cluster.waiting import wait_until
from tests.unit.worker.images.making import MadeImage, tar

pytestmark = [pytest.mark.timeout(600), pytest.mark.needs("git")]


def check_builds_on_the_worker(shop: Shop) -> None:
    """Check that builds run on the worker with a memory limit and the manager's base image.

    A newer commit must cancel a running build.
    """
    (base := shop.folder / "base").mkdir()
    (base / "Dockerfile").write_text("FROM busybox:latest\nENV BASE=m1\n")
    shop.flota("image", "build", "--tag", "base:1", str(base))

    def hangs() -> bool:
        return not shop.swarm.lab.nodes["w1"].exec(["pgrep", "-xf", "sleep 4321"], check=False).returncode

    hanging = shop.repository.commit({"app/Dockerfile": 'FROM busybox:latest\nRUN ["sleep", "4321"]\n'})
    wait_until(hangs, "the build runs on w1")
    listed = shop.flota("stack", "ls", "--format", "{{.State}}: {{.Note}}")
    assert listed == f"pending: commit {hanging} is being built on w1\n"
    limit = "cat /sys/fs/cgroup/memory.max || cat /sys/fs/cgroup/memory/memory.limit_in_bytes"
    failure = shop.fails(shop.repository.commit({"app/Dockerfile": f"FROM base:1\nRUN {limit}; exit 137\n"}))
    assert f"its memory limit is {int(shop.status().build_output[-1]) >> 20}MiB" in failure
    assert not hangs()
    shop.runs(shop.repository.commit({"app/Dockerfile": FIRST["app/Dockerfile"]}))


def check_image_is_kept_from_another_stack(shop: Shop) -> None:
    image = shop.swarm.tasks("shop_built", "m1")[0].spec.container.image
    id = image.rpartition("@")[2]
    wait_until(lambda: id in shop.flota("image", "ls", "-q", "--no-trunc"), "m1 has a copy", step=0.5)
    assert shop.flota("image", "inspect", "--format", "{{json .UsedBy}}", id) == '["service shop_built"]\n'
    with pytest.raises(Exception, match="in use by service shop_built"):
        shop.flota("image", "rm", id)

    shop.flota("user", "create", "eve", str(shop.folder / "eve"), "--role", "operator", "--stack", "blog")
    as_eve = partial(shop.as_operator, user="eve")
    create = ("service", "create", "-d", "--restart-condition=none", "--constraint=node.role==manager", "--name=look")
    assert "was built for the stack shop" in as_eve(*create, image).stderr
    # Only a node can resolve an id prefix, so the service is created and its task is rejected.
    assert as_eve(*create, "--no-resolve-image", id[7:19], "cat", "/page").returncode == 0
    errors = ("service", "ps", "--no-trunc", "--format", "{{.Error}}", "look")
    wait_until(lambda: "was built for the stack shop" in shop.flota(*errors), "the task is rejected")

    compose = "services: {web: {build: ., deploy: {replicas: 0}}}"
    dockerfile = f"FROM scratch\nCOPY --from=other@{id} /page /\n"
    Repository(shop.folder / "served/blog").commit({"compose.yml": compose, "Dockerfile": dockerfile})
    follow = ("stack", "follow", "blog", "--git", shop.url.removesuffix("shop") + "blog")
    assert "was built for the stack shop" in as_eve(*follow).stderr
    shop.flota("stack", "suspend", "shop")
    shop.flota("service", "update", "-d", "--label-add", "flota.shared-with=blog", "shop_built")
    assert (synced := as_eve("stack", "sync", "blog")).returncode == 0, synced
    shop.flota("service", "update", "-d", "--label-rm", "flota.shared-with", "shop_built")
    shop.flota("stack", "resume", "shop")
    shop.flota("stack", "rm", "blog")


def test_commits_are_deployed_and_bad_ones_do_no_harm(make_lab: Callable[..., Lab], tmp_path: Path) -> None:
    with LabSwarm(make_lab(1, 1)) as swarm:
        shop = Shop(swarm, tmp_path)
        first = shop.repository.commit(FIRST)
        refused = shop.as_operator("stack", "follow", "shop", "--git", shop.url, "--branch", "nope")
        assert "it has no branch nope" in refused.stderr
        followed = shop.as_operator("stack", "follow", "shop", "--git", shop.url, "--every", "2s", "--undo-drift")
        assert followed.stdout.splitlines()[-1] == f"Stack shop runs commit {first}"
        (note,) = followed.stderr.splitlines()
        assert note.startswith("Note: compose.yml:4: .env sets VERSION")
        assert shop.flota("stack", "ls", "--format", "{{.Name}} {{.Commit}} {{.State}}") == f"shop {first} synced\n"
        assert (shop.variables(), shop.flota("exec", "shop_built", "cat", "/page")) == (["HOME", "VERSION=1"], "one\n")
        assert f"git: commit {first} of branch main of {shop.url}" in shop.flota("service", "explain", "shop_web")
        built = shop.tasks("built")
        check_image_is_kept_from_another_stack(shop)

        shop.runs(shop.repository.commit({".env": "VERSION=2\n"}, "--amend"))
        assert (shop.variables(), shop.tasks("built")) == (["HOME", "VERSION=2"], built)

        assert "non-zero exit" in shop.fails(shop.repository.commit({".env": "VERSION=3\nCOMMAND=false\n"}))
        assert (shop.variables(), shop.tasks("built")) == (["HOME", "VERSION=2"], built)
        web = shop.tasks("web")
        privileged = {
            ".env": "VERSION=2\n",
            "compose.yml": COMPOSE.replace("build: app,", "build: app, privileged: true,"),
        }
        assert "admin" in shop.fails(shop.repository.commit(privileged))
        shop.repository.git("branch", "--move", "main", "other")
        shop.until("the branch is missed", lambda status: "no branch main" in status.error)
        shop.repository.git("branch", "--move", "other", "main")
        shop.runs(shop.repository.commit({"compose.yml": COMPOSE, "app/page": "two\n"}))
        assert (shop.tasks("web"), shop.flota("exec", "shop_built", "cat", "/page")) == (web, "two\n")

        check_builds_on_the_worker(shop)

        shop.flota("service", "scale", "--detach", "shop_web=3")
        wait_until(
            lambda: "shop_web has another deploy.replicas" in shop.flota("events", "--since", "1m", "--until", "0s"),
            "drift",
        )
        shop.until("it is undone", lambda status: not status.drift and len(shop.tasks("web")) == 1)

        assert shop.as_operator("stack", "suspend", "shop").stdout == "Stack shop is suspended\n"
        warned = COMPOSE.replace("[VERSION, HOME]", "[VERSION=$A$B], depends_on: [nobody]")
        last = shop.repository.commit({"compose.yml": warned})
        shop.as_operator("secret", "create", "shop_env", "-", input="A=4\n")
        flags = ("--git", shop.url, "--every", "1s", "--env-secret", "shop_env", "--env", "B=2")
        assert "is suspended" in shop.as_operator("stack", "follow", "shop", *flags).stdout
        resumed = shop.as_operator("stack", "resume", "shop")
        assert (f"runs commit {last}" in resumed.stdout, "nobody" in resumed.stderr) == (True, True), resumed
        assert shop.variables() == ["VERSION=42"]
        assert "nobody" in shop.flota("stack", "history", "--format", "{{.Warnings}}", "shop")
        shop.flota("stack", "rm", "shop")
        assert shop.flota("stack", "ls", "--format", "{{.Name}}") == ""
        wait_until(lambda: not list(swarm.lab.nodes["m1"].disk.glob("flota/checkouts/*")), "the trees are deleted")


@pytest.mark.slow
def test_a_new_digest_is_deployed_and_a_bad_one_is_rolled_back_once(make_lab, tmp_path: Path, monkeypatch) -> None:
    def image(script: str) -> MadeImage:
        return MadeImage([busybox._layer(busybox.executable()), tar([("run", script.encode())])], compression="gzip")

    monkeypatch.setenv("CONTAINERS_REGISTRIES_CONF", str(tmp_path / "registries.conf"))
    lab = make_lab(1, 0)
    registry = Registry(tmp_path / "registry", host=lab.plan.host_address)
    (tmp_path / "registries.conf").write_text(f'[[registry]]\nlocation = "{registry.address}"\ninsecure = true\n')
    registry.start()
    try:
        with LabSwarm(lab) as swarm:

            def has(digest: str, state: int) -> bool:
                found = swarm.control().GetService(GetServiceRequest(service_id="web"), timeout=30).service
                return found.spec.task.container.image.endswith(digest) and found.update_status.state == state

            def asked(method: str) -> int:
                return sum(one.startswith(f"{method} /v2/web/manifests/") for one in registry.requests())

            registry.push(image("sleep 1000"), "web:1")
            flags = ("--name", "web", "--init", "--follow-image-every", "1s", "--update-monitor", "2s")
            lab.nodes["m1"].flota("service", "create", *flags, f"{registry.address}/web:1", "sh", "/run")
            good = registry.push(image("sleep 2000"), "web:1")
            wait_until(lambda: has(good, UpdateStatus.STATE_COMPLETED), "the new image runs", 90)
            registry.push(image("false"), "web:1")
            wait_until(lambda: has(good, UpdateStatus.STATE_ROLLBACK_COMPLETED), "the bad one is rolled back", 90)
            heads, gets = asked("HEAD"), asked("GET")
            wait_until(lambda: asked("HEAD") >= heads + 3, "it looks again")
            assert (asked("GET"), has(good, UpdateStatus.STATE_ROLLBACK_COMPLETED)) == (gets, True)
    finally:
        registry.stop()
