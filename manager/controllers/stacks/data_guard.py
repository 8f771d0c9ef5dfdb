"""Refuses a deploy that would orphan a bind mount's data (stacks/orphaned_data.py), prune files, or add a writer."""

import asyncio

from flota.manager.operations.admission.image_volumes import FilesAtRisk, check_may_prune, check_may_scale
from flota.manager.store import Store
from flota.rpc.errors import FailedPrecondition
from flota.stacks import lost_writers
from flota.stacks.model import StackState
from flota.stacks.orphaned_data import orphaned_data
from flota.stacks.plan import DeployPlan
from flota.stacks.records import CONVERGED
from flota.v1.objects_pb2 import Service
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import TaskState


async def check_data_kept(store: Store, plan: DeployPlan, state: StackState, *, is_rollback: bool) -> list[str]:
    """Return warnings about data that the plan would orphan. Raises FailedPrecondition if a remedy exists.

    A rollback is never refused, because it must always be possible.
    """
    for step in () if is_rollback else plan.steps:
        if (step.kind, step.action) == ("service", "remove"):
            try:
                check_may_prune(store, state.services[step.name])
            except FilesAtRisk as error:
                raise FilesAtRisk(f"{error}; nothing of stack {plan.stack} was changed") from None
    tasks = {name: store.tasks.by("service", service.id) for name, service in state.services.items()}
    nodes = list(store.nodes)
    # The history of tasks is short, so rejected tasks alone do not prove that a service never ran.
    has_run = any(one.outcome == CONVERGED for one in store.stack_revisions.by("stack", plan.stack))

    def never_ran(name: str) -> bool:
        states = {task.status.state for task in tasks[name] if task.status.state >= TaskState.TASK_STATE_STARTING}
        return not has_run and states == {TaskState.TASK_STATE_REJECTED}

    def work() -> list[str]:
        if not is_rollback:
            _check_one_writer(plan, state)
        live = {name: service.spec for name, service in state.services.items()}
        after = (live.get(step.name) if step.untouched else step.spec for step in plan.steps)
        wanted = [spec for spec in after if isinstance(spec, ServiceSpec)]
        volumes = {volume.name for node in nodes for volume in node.description.volumes}
        found = list(orphaned_data(plan.stack, wanted, live, volumes, set(filter(never_ran, live))))
        for one in found:
            if one.remedy and not is_rollback:
                raise FailedPrecondition(f"{one.change}: {one.remedy}; nothing of stack {plan.stack} was changed")
        return [one.change for one in found]

    return await asyncio.to_thread(work)


def refusal_to_undo(store: Store, plan: DeployPlan, state: StackState) -> str:
    """Return why a followed stack's drift must stay, as a `stack sync` would be refused too; or ""."""
    try:
        for step in plan.changes:
            if (step.kind, step.action) == ("service", "remove"):
                check_may_prune(store, state.services[step.name])
            elif isinstance(step.spec, ServiceSpec) and step.name in state.services:
                check_may_scale(store, state.services[step.name], step.spec)
    except FilesAtRisk as error:
        return str(error)
    return ""


def _check_one_writer(plan: DeployPlan, state: StackState) -> None:
    """Raise FailedPrecondition if a new service would write to the storage of one that the files have lost."""
    steps = [step for step in plan.steps if step.kind == "service"]
    handled = {step.name for step in steps if step.declared is not None or step.action != "keep"}
    lost = lost_writers.undeclared(state.services.values(), handled)
    for step in steps:
        if step.name in state.services or not isinstance(step.spec, ServiceSpec):
            continue
        if why := lost_writers.refusal(Service(spec=step.spec), lost):
            raise FailedPrecondition(f"service {step.name}: {why}; nothing of stack {plan.stack} was changed")
