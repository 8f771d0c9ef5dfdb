"""Display names for the kinds of background work that run with a user's rights, shared by managers and clients."""

from collections.abc import Iterator
from typing import TYPE_CHECKING

from flota.specs.messages.command_lines import shell_words

if TYPE_CHECKING:
    from flota.v1.users_pb2 import RemoveUserResponse

SCHEDULE, FOLLOWED_IMAGE, FOLLOWED_STACK, WEBHOOK = "schedule", "followed image", "followed stack", "webhook"


def described(kind: str, name: str) -> str:
    return f"{kind} {name}" if kind == FOLLOWED_STACK else f"{kind} of service {name}"


def removal_effects(user: str, removal: RemoveUserResponse) -> Iterator[str]:
    """Yield a line for each object that was stopped, removed or left running when the user was removed."""
    for one in removal.delegations:
        if one.kind == WEBHOOK:
            yield f"the {described(one.kind, one.name)} is removed with its owner {user}"
        else:
            yield (
                f"the {described(one.kind, one.name)} stops until it has an owner: "
                f"flota user transfer {shell_words(user)} USER"
            )
    for name in removal.notifiers:
        yield f"notifier {name}, which {user} added, keeps sending; to stop it: flota notify rm {shell_words(name)}"
    for name in removal.tasks:
        yield f"task {name}, which {user} started, keeps running; to stop it: flota task kill {shell_words(name)}"
