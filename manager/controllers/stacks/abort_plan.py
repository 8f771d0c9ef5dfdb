"""Plans the abort of a release, by running its rollback in a transaction that is never committed."""

from functools import partial

from flota.manager.access.redaction import shown
from flota.manager.controllers.stacks import release, rollback
from flota.manager.operations import Operation
from flota.manager.store import Transaction, tasks_of
from flota.specs.rollout.lifecycle import runs_or_will_run
from flota.specs.task_states import REPLICAS
from flota.stacks.plan import DeployPlan, Step, plan_update
from flota.v1.stack_pb2 import Release, StackRun


async def plan_abort(op: Operation, name: str) -> DeployPlan:
    """Return what an abort would do to each service of the release. Raises the errors of `release.abort`."""
    tx = await op.trial()
    run = await op.attempt(tx, lambda tx: release.abort(tx, op, name))
    members = rollback.undecided(run.release) if run.release.state == Release.STATE_ROLLING_BACK else []
    steps = [await op.attempt(tx, partial(_try_rollback, op, run, member)) for member in members]
    return DeployPlan(name, tuple(filter(None, steps)))


def _try_rollback(op: Operation, run: StackRun, member: Release.Member, tx: Transaction) -> Step | None:
    before = tx.services.get(member.id)
    tasks = sum(map(runs_or_will_run, tasks_of(tx, member.id, REPLICAS)))
    rollback.roll_back(tx, op, run, member)
    after = tx.services.get(member.id)
    if member.left:
        return Step("service", member.name, "keep").with_note(f"not rolled back: {member.left}")
    if before is None:
        return None if after is None else Step("service", member.name, "create")
    if after is None:
        return Step("service", member.name, "remove", tasks=tasks)
    networks = {one.id: one.spec.annotations.name for one in tx.networks.by("stack", run.stack)}
    return plan_update(shown(before), shown(after).spec, networks, tasks)
