"""Rows for the releases of stacks."""

from tests.cluster.problems.frame import row
from tests.cluster.problems.rows.services import STACK, follow, switch

QUIET_CANARY = "x-flota: {routes: ['quiet.test,plain'], canary: '10%:1s'}"


@row("release-held", "services", "quiet", "the release of stack quiet is held.*too few requests", shows="quiet .*held")
def held_release(scene):
    repository = follow(scene, "quiet", 9432, more=QUIET_CANARY)
    repository.commit({"compose.yml": STACK.format(more=f"init: true, {QUIET_CANARY}")})
    scene.run_fix((yield), choose="promote")


@row("release-held", "services", "idle", "the release of stack idle is held", shows="idle .*held")
def held_release_that_is_aborted(scene):
    canary = QUIET_CANARY.replace("quiet", "idle")
    follow(scene, "idle", 9433, more=canary).commit({"compose.yml": STACK.format(more=f"init: true, {canary}")})
    scene.run_fix((yield), choose="abort")


@row("rollback-failed", "services", "doomed", "the rollback of stack doomed has failed", shows="non-zero exit")
def failed_rollback(scene):
    def deploy(version):
        more = f"environment: [V={version}], volumes: ['{on.parent}:/switch:ro']"
        text = STACK.replace("sleep 1d", "sh -c 'test -e /switch/on && exec sleep 1d'").format(more=more)
        scene.flota("stack", "deploy", "--on-failure", "rollback", "-c", "-", "doomed", input=text, check=on.exists())

    on, _ = switch(scene, "doomed")
    on.touch()
    deploy(1)
    on.unlink()
    deploy(2)
    yield
    on.touch()
    deploy(3)
