"""Problems of a swarm that `flota recover` has restored."""

from flota.manager.problems.model import CRITICAL, SWARM, Code, Findings, View, whole_swarm
from flota.specs.recovery import awaited_by, is_unfinished

RECOVERY_UNFINISHED = Code(
    "recovery-unfinished",
    "backup",
    CRITICAL,
    meaning="`flota recover` has not reported success: it is running, was interrupted, or has failed. Until it starts "
    "the services, backups, schedules and notifications are suspended.",
    remedy="Run `flota recover` again, without options.",
)


@whole_swarm("cluster", "service", "node")
def unfinished_recovery(view: View) -> Findings:
    cluster = view.store.cluster
    if cluster is None or not cluster.HasField("recovery"):
        return
    recovery = cluster.recovery
    if not is_unfinished(recovery, view.store.services):
        return
    if not recovery.started:
        joined = {one.description.hostname for one in view.store.nodes}
        nodes = sorted({one.awaited_hostname for one in recovery.nodes if not one.replacement_id} - {"", *joined})
        detail = f"it waits for node {', '.join(nodes)}" if nodes else "services and backups have not started"
    elif awaited := awaited_by(view.store.services):
        detail = f"services wait for {awaited[0]}"
    else:
        detail = "it has not confirmed that the services run"
    fix = f"remove the causes that it named; flota recover{' --drill' if recovery.drill else ''}"
    yield RECOVERY_UNFINISHED.problem(SWARM, f"the recovery of the swarm is unfinished: {detail}", fix)
