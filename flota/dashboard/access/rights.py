"""Decides which controls the pages show to a user. Authorization is up to the managers (manager/access/)."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass

from flota.rpc.auth.rights import role_word
from flota.specs.stacks.stack_names import allows, covers, is_prefix
from flota.v1.users_pb2 import UserRole


@dataclass(frozen=True)
class Rights:
    """A role, and the stacks that an operator is limited to (empty means all). The default has root's rights."""

    role: UserRole.ValueType = UserRole.USER_ROLE_ADMIN
    stacks: tuple[str, ...] = ()

    @property
    def admin(self) -> bool:
        """Whether the user is an admin, who manages nodes and users and may read the audit log."""
        return self.role >= UserRole.USER_ROLE_ADMIN

    @property
    def operate(self) -> bool:
        """Whether the user may change anything."""
        return self.role >= UserRole.USER_ROLE_OPERATOR

    def change(self, stack: str) -> bool:
        """Whether the user may change the objects of `stack`. An empty name means objects outside any stack."""
        return self.operate and allows(self.stacks, stack)

    def read_logs(self, stack: str) -> bool:
        """Whether the user may read the logs of `stack`. An empty name means tasks outside any stack."""
        return allows(self.stacks, stack)

    def owns(self, stack: str) -> bool:
        """Whether the user is limited to stacks, and this is one of them."""
        return covers(self.stacks, stack)

    @property
    def has_prefix(self) -> bool:
        return any(map(is_prefix, self.stacks))

    def own_stacks(self, existing: Iterable[str]) -> list[str]:
        """Return the stacks that the user has by name, and those of `existing` that the user has by a prefix."""
        return sorted(filter(self.owns, {*self.stacks, *existing}))

    def own_first[T](self, items: Iterable[T], stack_of: Callable[[T], str]) -> list[T]:
        """Sort the objects of the user's stacks first, keeping the order otherwise."""
        return sorted(items, key=lambda item: not self.owns(stack_of(item)))

    def __str__(self) -> str:
        return role_word(self.role) + (f" of {', '.join(self.stacks)}" if self.stacks else "")
