"""Reads and describes the status of stacks that follow a git repository."""

from collections.abc import Callable
lazy import asyncio

from flota.client.errors import Missing, NotConverged, Unavailable
from flota.client.text.formatting import since
from flota.specs.findings import Finding
from flota.specs.messages.command_lines import shell_words
from flota.specs.messages.diagnostics import as_lines
from flota.specs.stacks.git_sync import preparation_of, short, state_of, stored_state_of
from flota.specs.stacks.stack_releases import ways_out_of_hold
from flota.v1.following_pb2 import (
    ENV_FILE_VALUES_COMMITTED,
    FollowedStack,
    FollowStatus,
    ListFollowedStacksRequest,
)
lazy from flota.client.reconnect import until_answered
lazy from flota.client.session import Session
lazy from flota.client.stacks.releases import abort_findings

# Seconds between checks of a stack's status.
_POLL_INTERVAL = 0.3


async def followed(session: Session) -> dict[str, FollowedStack]:
    """The stacks that follow a repository, by name."""
    answer = await session.control.ListFollowedStacks(ListFollowedStacksRequest())
    return {stack.name: stack for stack in answer.stacks}


def shown(stack: FollowedStack | None) -> dict[str, str]:
    """Return the table cells: the deployed commit, the state, the last successful poll, and any problem."""
    if stack is None:
        return dict.fromkeys(("Commit", "State", "Looked", "Note"), "")
    status, (state, problem) = stack.status, state_of(stack.status)
    if not problem and (count := len(status.warnings)):
        problem = f"{count} warning{'s' * (count > 1)}: flota stack history {shell_words(stack.name)}"
    polled = since(status.looked_at) if status.HasField("looked_at") else "never"
    return {"Commit": short(status.commit), "State": state, "Looked": polled, "Note": problem}


def in_one_line(stack: FollowedStack) -> str:
    """Summarize the stack's git status in one line, for `service explain`."""
    facts = shown(stack)
    commit = f"commit {facts['Commit']}" if facts["Commit"] else "no commit yet"
    state = ": ".join(filter(None, [facts["State"], facts["Note"]]))
    has_variables = stack.spec.variables or stack.spec.variables_secret
    if has_variables and stack.status.env_file_values == ENV_FILE_VALUES_COMMITTED:
        state += "; `env_file: .env` has only committed values (stack follow --env-file-values)"
    return f"{commit} of branch {stack.spec.branch} of {stack.spec.url}; last look: {facts['Looked'].lower()}; {state}"


def deploy_warning(stack: FollowedStack) -> str:
    """Return the warning for a manual deploy of a stack that follows a repository."""
    name, follows = stack.name, f"stack {stack.name} follows branch {stack.spec.branch} of {stack.spec.url}"
    undone = "this deploy is undone" if stack.spec.undo_drift else "commits overwrite the fields that they change"
    if stack.status.suspended:
        return f"{follows} and is suspended: after `flota stack resume {shell_words(name)}`, {undone}"
    return f"{follows}: {undone}; `flota stack suspend {shell_words(name)}` prevents that"


def _indented(status: FollowStatus) -> list[str]:
    lines = [] if status.error else [f"  {line}" for line in status.build_output]
    return ["The build's last lines:", *lines] if lines else []


async def until_polled(session: Session, asked: FollowedStack, say: Callable[[str], None]) -> None:
    """Wait for the requested poll and any deploy that it starts. Raises NotConverged, Missing, Unavailable."""
    reported_run = awaited = ""
    warned: set[str] = set()

    def warn_of(status: FollowStatus) -> None:
        for warning in (*status.warnings, *map(Finding.from_message, status.notes)):
            if warning not in warned:
                warned.add(warning)
                session.warn(warning)

    while True:
        try:
            stack = (await until_answered(session, lambda: followed(session))).get(asked.name)
        except Unavailable as error:
            raise Unavailable(
                f"the managers have accepted the request and go on with it, but do not answer now ({error}); "
                "flota stack ls will show the outcome"
            ) from None
        if stack is None:
            raise Missing(f"stack {asked.name} no longer follows a repository")
        status = stack.status
        state, problem = stored_state_of(status)
        preparing, activity = preparation_of(status.preparation)
        if preparing == "waiting" and activity != awaited:
            awaited = activity
            say(activity.capitalize())
        if status.run.id and status.run.id != reported_run:
            reported_run = status.run.id
            say(f"Deploying commit {short(status.run.commit)}" if status.run.commit else "Rolling back")
        if status.run.commit:
            warn_of(status)
        if state == "held" and status.answered >= asked.status.asked:
            can_go_back = not await abort_findings(session, asked.name)
            advice = as_lines(ways_out_of_hold(asked.name, status.run, is_followed=True, can_go_back=can_go_back))
            raise NotConverged([f"stack {asked.name} is held: {problem}", *advice])
        if status.suspended and not status.run.id:
            return say(
                f"Stack {asked.name} is suspended: "
                f"`flota stack resume {shell_words(asked.name)}` deploys its newest commit"
            )
        if status.answered >= max(status.asked, asked.status.asked) and not status.run.id:
            if state in ("error", "failed"):
                raise NotConverged([f"stack {asked.name}: {problem}", *_indented(status)])
            warn_of(status)
            exception = f", but {problem}" if problem else ""
            return say(f"Stack {asked.name} runs commit {short(status.commit)}{exception}")
        await asyncio.sleep(_POLL_INTERVAL)
