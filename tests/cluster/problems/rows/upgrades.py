"""Rows for the state that earlier releases leave in an upgraded swarm."""

from tests.cluster.git_sync.repository import Repository
from tests.cluster.problems.frame import row
from tests.cluster.problems.rows.services import STACK


@row("protection-volumes", "upgraded", "swarm", "starts on an empty volume.*: db")
def volume_without_a_choice(scene):
    scene.service("db", "--mount", "source=db,target=/data", wait=False)
    yield


@row("protection-tunnels", "upgraded", "swarm", "tunnels are off")
def public_addresses_without_tunnels(scene):
    yield


@row("variable-unset", "upgraded", "legacy", "variables that are not set: UNSET", first="give them defaults")
def stack_that_the_previous_release_followed(scene):
    yield
    compose = STACK.format(more="environment: ['MODE=${UNSET:-quiet}']")
    Repository(scene.folder / "git-legacy/legacy").commit({"compose.yml": compose})
