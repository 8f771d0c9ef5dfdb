"""Reports failed or paused service updates and deploys from git."""

from flota.manager.clocks.clock import seconds
from flota.manager.problems.model import CRITICAL, WARNING, Code, Findings, Subject, View, each_service, whole_swarm
from flota.specs.access.ownership import STACK
from flota.specs.messages.command_lines import shell_words
from flota.specs.messages.diagnostics import Diagnostic, joined, offer, read_field
from flota.specs.rollout.updates import is_paused, is_rolled_back, is_rolling_back, is_under_way, ways_out
from flota.specs.stacks import stack_releases
from flota.specs.stacks.git_sync import short
from flota.specs.stacks.stack_releases import sync_remedy
from flota.v1.objects_pb2 import Service
from flota.v1.stack_pb2 import Release

UPDATE_FAILED = Code(
    "update-failed",
    "deploy",
    WARNING,
    meaning="The last update of a service has failed, and was paused or rolled back. A rollback by hand does not "
    "count as a failure. The problem clears when a later update completes.",
    remedy="[Resume it, or roll it back](../guides/rollback.md).",
    short_id=True,
)
UPDATE_PAUSED = Code(
    "update-paused",
    "deploy",
    WARNING,
    meaning="A user has paused an update, so the service may run two versions.",
    delay=60,
)
COMMIT_FAILED = Code(
    "commit-failed",
    "deploy",
    WARNING,
    meaning="The newest commit of a stack that follows a repository could not be built or deployed.",
    short_id=True,
)
COMMIT_PARTIAL = Code(
    "commit-partial",
    "deploy",
    WARNING,
    meaning="A commit has left services [rolled back](git.md#after-a-rollback), so the stack runs versions from "
    "several commits.",
    remedy="Run `flota stack sync STACK`. To keep the old version, revert its change in the repository.",
)
RELEASE_HELD = Code(
    "release-held",
    "deploy",
    WARNING,
    meaning="The release of a commit is [held](stack-releases.md#verdict) until a user promotes or aborts it, or "
    "pushes another commit.",
    short_id=True,
)
ROLLBACK_FAILED = Code(
    "rollback-failed",
    "deploy",
    CRITICAL,
    meaning="A release of a stack has failed, and so has its rollback. The problem clears when a later deploy or "
    "commit completes.",
    short_id=True,
)
VARIABLE_UNSET = Code(
    "variable-unset",
    "deploy",
    WARNING,
    meaning="A stack runs with an empty value for a variable that is not set. The deploy was accepted because the "
    "previous revision had the same fault. A newly unset variable fails a deploy or commit.",
    remedy="Set the variable, or write `${NAME:-}` in the file, and deploy again.",
    short_id=True,
)


@each_service
def updates(view: View, service: Service) -> Findings:
    if not service.HasField("update_status") or service.spec.stopped:
        return
    status, name = service.update_status, service.spec.annotations.name
    if status.failure and _belongs_to_commit(view, service):
        yield UPDATE_FAILED.undecided(service)
    elif status.failure and (outcome := _outcome_of_failure(service)):
        text = f"the update of service {name} {outcome}"
        episode = f"{status.failed_task_id or status.failure[:100]} {outcome}"
        fix = _ways_out(view, service) if is_paused(service) else offer(f"flota service explain {shell_words(name)}")
        yield UPDATE_FAILED.problem(service, text, fix, reason=read_field(status, "failure"), episode=episode)
    elif is_under_way(service):
        yield UPDATE_FAILED.undecided(service)
    elif is_paused(service):
        text = f"the update of service {name} is paused, and stops old tasks when it is resumed"
        yield UPDATE_PAUSED.problem(service, text, _ways_out(view, service))


def releasing_stack(view: View, service: Service) -> str:
    """Return the name of the stack whose unfinished release has changed the service and can be aborted, or ""."""
    stack = view.store.stacks.by_name(Subject.of(service).stack)
    if stack is None or stack_releases.next_state(stack.release.state, stack_releases.Event.ROLL_BACK) is None:
        return ""
    return stack.name if any(member.id == service.id for member in stack.release.members) else ""


def can_go_back(view: View, name: str) -> bool:
    """Whether an abort of the stack's release would roll anything back."""
    stack, services = view.store.stacks.by_name(name), view.store.services.by("stack", name)
    return stack is not None and stack_releases.has_way_back(stack.release, (service.id for service in services))


def _ways_out(view: View, service: Service) -> Diagnostic:
    """Return the commands that the deploy or the update has printed when it paused."""
    stack = releasing_stack(view, service)
    return joined(stack_releases.ways_out(stack, can_go_back=can_go_back(view, stack)) if stack else ways_out(service))


def _outcome_of_failure(service: Service) -> str:
    if is_paused(service):
        return "has failed, and its rollback is paused" if is_rolling_back(service) else "has failed and is paused"
    return "was rolled back" if is_rolling_back(service) or is_rolled_back(service) else ""


def failed_update_id(view: View, service: Service) -> str:
    """Return the problem id for the service's failed update, or "" if none failed or the update was rolled back."""
    if not service.update_status.failure or is_rolled_back(service):
        return ""
    stack = view.store.followed_stacks.by_name(Subject.of(service).stack)
    if stack is not None and _belongs_to_commit(view, service):
        return COMMIT_FAILED.id_of(Subject("stack", stack.name, stack.id))
    return UPDATE_FAILED.id_of(service)


def _belongs_to_commit(view: View, service: Service) -> bool:
    """Whether the update is part of a deploy from git. Its failure is then reported once, for the commit."""
    stack = view.store.followed_stacks.by_name(service.spec.annotations.labels.get(STACK, ""))
    if stack is None:
        return False
    return bool(stack.status.run.id) or 0 < seconds(service.update_status.started_at) <= seconds(stack.status.failed_at)


@whole_swarm("stack")
def rollbacks(view: View) -> Findings:
    for stack in view.store.stacks:
        subject = Subject("stack", stack.name, stack.id, stack.name)
        if stack.release.state == Release.STATE_ROLLBACK_FAILED:
            text = f"the rollback of stack {stack.name} has failed"
            reason = read_field(stack.release, "rollback_failure")
            yield ROLLBACK_FAILED.problem(
                subject, text, f"flota stack ps {shell_words(stack.name)}", reason=reason, episode=stack.run_id
            )
        elif stack_releases.is_active(stack.release):
            yield ROLLBACK_FAILED.undecided(subject)


@whole_swarm("followed_stack")
def followed_stacks(view: View) -> Findings:
    for stack in view.store.followed_stacks:
        status, subject = stack.status, Subject("stack", stack.name, stack.id, stack.name)
        if status.failed_commit:
            text = f"commit {short(status.failed_commit)} of stack {stack.name} failed"
            fix = Diagnostic("flota stack ls; push a commit that works")
            yield COMMIT_FAILED.problem(
                subject, text, fix, reason=read_field(status, "failure"), episode=status.failed_commit
            )
        elif status.run.id or status.outdated:
            yield COMMIT_FAILED.undecided(subject)
        if status.run.state == Release.STATE_HELD:
            text = f"the release of stack {stack.name} is held"
            ways = stack_releases.ways_out_of_hold(
                stack.name, status.run, is_followed=True, can_go_back=can_go_back(view, stack.name)
            )
            yield RELEASE_HELD.problem(
                subject, text, joined(ways), reason=read_field(status.run, "reason"), episode=status.run.id
            )
        if status.unset_variables:
            places = ", ".join(f"{name} ({place})" for name, place in sorted(status.unset_variables.items())[:8])
            text = f"stack {stack.name} runs with empty values for variables that are not set: {places}"
            fix = Diagnostic("give them defaults in the file or values with stack follow --env")
            fix += "; to read them now, " + sync_remedy(stack.name)
            yield VARIABLE_UNSET.problem(subject, text, fix, part="variables")


@whole_swarm("followed_stack")
def partial_commits(view: View) -> Findings:
    for stack in view.store.followed_stacks:
        status = stack.status
        old = [name for name in status.left_rolled_back if name in status.rolled_back]
        if not old:
            continue
        names = ", ".join(name if view.store.services.by_name(name) else f"{name} (removed)" for name in old)
        text = f"stack {stack.name} runs commit {short(status.commit)} only in part; still rolled back: {names}"
        fix = "to deploy all of it, " + sync_remedy(stack.name)
        if status.suspended:
            fix = f"flota stack resume {shell_words(stack.name)}; " + fix
        yield COMMIT_PARTIAL.problem(Subject("stack", stack.name, stack.id, stack.name), text, fix)
