"""The output of stack commands for a release that is waiting, held, or rolled back."""

from pathlib import Path

import pytest

from flota.v1.following_pb2 import FollowedStack, FollowSpec, FollowStatus
from flota.v1.stack_pb2 import Release
from tests.unit.cli.conftest import Flota
from tests.unit.cli.daemon import Daemon
from tests.unit.manager.problems.support import found

CONTINUES = "The release continues in the background: flota stack ls shows its state"
STACK = """
x-quick: &quick {{update_config: {{monitor: 200ms}}, rollback_config: {{monitor: 0s}}}}
x-patient: &patient {{update_config: {{monitor: 60s}}, rollback_config: {{monitor: 0s}}}}
services:
  api: {{image: "{api}", deploy: *quick}}
  web: {{image: "{web}", deploy: *{pace}, depends_on: [api]}}
"""


@pytest.fixture
def deploy(flota: Flota, tmp_path: Path):
    def run(api: str, web: str, *flags: str):
        # A crash fails the deploy only within the monitor period, and a busy machine can delay it.
        pace = "patient" if web == "crash" else "quick"
        (tmp_path / "compose.yml").write_text(STACK.format(api=api, web=web, pace=pace))
        return flota("stack", "deploy", "-q", *flags, "-c", str(tmp_path / "compose.yml"), "shop")

    return run


def images(daemon: Daemon) -> list[str]:
    return [daemon.cluster.service(name).spec.task.container.image for name in ("shop_api", "shop_web")]


def test_a_detached_deploy_returns_while_the_leader_keeps_the_order(swarm: Daemon, flota: Flota, deploy) -> None:
    assert deploy("api:1", "web:1", "-d").status == 0
    done = deploy("api:2", "web:2", "-d")
    assert (done.status, done.lines[-1]) == (
        0,
        CONTINUES,
    )
    assert images(swarm) == ["api:2", "web:1"]
    assert flota("stack", "ls", "--format", "{{.State}}").lines == ["deploying"]
    assert "is not held or at a canary" in flota("stack", "promote", "shop").err
    swarm.work()
    swarm.until(lambda: swarm.cluster.store.stacks.by_name("shop").release.state == Release.STATE_DETACHED)
    assert images(swarm) == ["api:2", "web:2"]


def test_a_failed_deploy_is_held_until_it_is_aborted(working: Daemon, flota: Flota, deploy) -> None:
    assert deploy("api:1", "web:1").status == 0
    held = deploy("api:2", "crash")
    assert (held.status, "stops old tasks: flota stack promote shop" in held.err) == (1, True)
    assert flota("stack", "ls", "--format", "{{.State}}").lines == ["held"]
    aborted = flota("stack", "abort", "shop")
    assert (aborted.status, "Rolling back service shop_api" in aborted.lines) == (0, True)
    assert images(working) == ["api:1", "web:1"]
    assert flota("stack", "ls").lines[0].split() == ["NAME", "SERVICES"]
    assert "has no unfinished release" in flota("stack", "abort", "shop").err


@pytest.mark.parametrize(("on_failure", "alarms"), [("hold", 0), ("rollback", 1)])
def test_only_an_automatic_rollback_leaves_an_alarm(working: Daemon, flota: Flota, deploy, on_failure, alarms) -> None:
    assert deploy("api:1", "web:1").status == 0
    assert deploy("api:1", "crash", "--on-failure", on_failure).status == 1
    if on_failure == "hold":
        assert flota("stack", "abort", "shop").status == 0
    assert images(working) == ["api:1", "web:1"]
    assert len(working.run(found(working.cluster.store, working.cluster.clock.now(), "update-failed"))) == alarms


def test_a_rollback_skips_a_revision_that_failed(working: Daemon, flota: Flota, deploy) -> None:
    assert [deploy("api:1", web).status for web in ("web:1", "crash", "web:3")] == [0, 1, 0]
    done = flota("stack", "rollback", "-q", "shop")
    assert (done.status, "revision 2 is skipped" in done.err) == (0, True)
    assert images(working) == ["api:1", "web:1"]


def test_deploying_a_stack_that_follows_a_repository_causes_a_warning(swarm: Daemon, deploy) -> None:
    spec = FollowSpec(url="git://git.test/shop", branch="main")
    followed = FollowedStack(id="followed", name="shop", spec=spec, status=FollowStatus(suspended=True))
    swarm.run(swarm.cluster.store.update(lambda tx: tx.create(followed)))
    done = deploy("api:1", "web:1", "-d")
    assert (done.status, "stack shop follows branch main of git://git.test/shop" in done.err) == (0, True)
    assert images(swarm) == ["api:1", "web:1"]
