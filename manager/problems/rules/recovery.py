"""Problems of a swarm that `flota recover` has restored."""

import shlex

from flota.manager.problems.model import CRITICAL, SWARM, Code, Findings, View, whole_swarm
from flota.specs.recovery import DRILL_HOLD

RECOVERY_UNFINISHED = Code(
    "recovery-unfinished",
    "backup",
    CRITICAL,
    meaning="`flota recover` was interrupted, or could not restore the volume or image of a service. After an "
    "interruption no service runs, and backups, schedules and notifications are suspended.",
    remedy="Run `flota recover` again. It continues, and names what is missing and how to decide about it.",
)


@whole_swarm("cluster", "service")
def unfinished_recovery(view: View) -> Findings:
    cluster = view.store.cluster
    if cluster is None or not cluster.HasField("recovery"):
        return
    recovery = cluster.recovery
    reasons = {one.recovery_hold.reason for one in view.store.services if one.HasField("recovery_hold")}
    awaited = sorted(one for one in reasons if not one.startswith(DRILL_HOLD))
    if recovery.started and not awaited:
        return
    words = ["flota", "recover", *(["--drill"] if recovery.drill else []), "--password-file", "FILE"]
    if (target := view.store.backup_targets.by_name(recovery.target)) is not None:
        words += ["--credentials-file", "CREDENTIALS"] if target.credentials_secret else []
        words += ["--server-keys", "KEYS"] if target.server_keys else []
    detail = f"services wait for {awaited[0]}" if recovery.started else "services and backups have not started"
    command = shlex.join([*words, target.url if target is not None else "URL"])
    yield RECOVERY_UNFINISHED.problem(
        SWARM, f"the recovery of the swarm is unfinished: {detail}", f"remove the causes that it named; {command}"
    )
