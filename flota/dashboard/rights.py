"""What pages offer to a user. It authorizes nothing: the managers check each call (manager/access/)."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import TypeVar

from flota.rpc.auth.rights import role_word
from flota.v1.users_pb2 import UserRole

T = TypeVar("T")


@dataclass(frozen=True)
class Rights:
    """A role, and an operator's stacks (none = all). The default is root's."""

    role: UserRole.ValueType = UserRole.USER_ROLE_ADMIN
    stacks: tuple[str, ...] = ()

    @property
    def admin(self) -> bool:
        """Nodes, users, the audit log."""
        return self.role >= UserRole.USER_ROLE_ADMIN

    @property
    def operate(self) -> bool:
        """Whether the user may change anything."""
        return self.role >= UserRole.USER_ROLE_OPERATOR

    def change(self, stack: str) -> bool:
        """Objects of this stack; empty stands for those of no stack."""
        return self.operate and (not self.stacks or stack in self.stacks)

    def own_first(self, things: Iterable[T], stack_of: Callable[[T], str]) -> list[T]:
        """Those of the user's stacks first; otherwise in their order."""
        return sorted(things, key=lambda thing: stack_of(thing) not in self.stacks)

    def __str__(self) -> str:
        return role_word(self.role) + (f" of {', '.join(self.stacks)}" if self.stacks else "")
